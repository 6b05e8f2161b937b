//! The firewall on real nodes, each with a network of its own: rules written once hold everywhere, the ring lives under each of them, and
//! nothing takes rules away but who is to. A veth pair stands for a guest's card.

use std::{
    io::Read as _,
    process::{Command, Stdio},
    time::Instant,
};

use cluster_tests::{Lab, cli, networks, wait};
use playground::{
    Node,
    shell::{self, Said},
};

/// The cluster's network, which no other test has.
const SUBNET: &str = "10.91.0";
/// Longest wait for a connection. Dropped packets say nothing.
const CONNECT: u64 = 1;

/// Whether the test can run here; says so if not.
fn possible() -> bool {
    let has_nft = Command::new("nft").arg("--version").output().is_ok();
    if !has_nft {
        test_support::skip::not_tested("the firewall needs nftables");
    }
    networks::possible() && has_nft
}

/// Runs a program in the network of a node; it must succeed.
fn at(node: &Node, line: &str) -> String {
    let mut words = line.split(' ');
    let mut command = node.command(words.next().expect("a program"));
    let output = command.args(words).output().expect("the program runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {line}: {said}", node.name());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A process that ends with this value.
struct Running(std::process::Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Accepts connections at these ports of a node, or in a namespace below it.
fn listen(command: &mut Command, ports: &[u16]) -> Running {
    let program = "import socket, sys, select\n\
        all = [socket.create_server(('', int(port))) for port in sys.argv[1:]]\n\
        print('ready', flush=True)\n\
        while True:\n  [one.accept()[0].close() for one in select.select(all, [], [])[0]]\n";
    let ports = ports.iter().map(ToString::to_string);
    command.args(["-c", program]).args(ports).stdout(Stdio::piped());
    let mut child = command.spawn().expect("python3 runs");
    let mut ready = [0; 5];
    child.stdout.as_mut().expect("a pipe").read_exact(&mut ready).expect("it listens");
    Running(child)
}

/// Whether a connection is accepted.
fn connects(command: &mut Command, address: &str, port: u16) -> bool {
    let program =
        format!("import socket; socket.create_connection(('{address}', {port}), {CONNECT}).close()");
    command.args(["-c", &program]).stderr(Stdio::null()).status().expect("python3 runs").success()
}

async fn firewall(node: &Node, arguments: &[&str]) -> Said {
    shell::run_program(node, "pve-firewall", arguments, "").await
}

/// Waits until a node's status contains `text`: its replica may not have another node's write yet.
async fn status_with(node: &Node, text: &str) -> Said {
    wait::until(&format!("{text:?} in the status of {}", node.name()), async || {
        let status = firewall(node, &["status"]).await;
        if status.out.contains(text) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Waits until a node has rules in which this stands.
async fn in_force(node: &Node, what: &str) {
    wait::until(&format!("{what} in the rules of {}", node.name()), async || {
        let rules = node.command("nft").args(["list", "ruleset"]).output().expect("nft runs").stdout;
        let rules = String::from_utf8_lossy(&rules).into_owned();
        if rules.contains(what) { Ok(()) } else { Err(rules) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_of_the_cluster_holds_on_all_nodes_and_nothing_takes_it_away_but_its_file() {
    if !possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1", "hp2", "hp3"], &[SUBNET]).await;
    lab.form().await;
    let nodes = lab.all();
    let ring = networks::ring_id(nodes[0]).await;
    let _servers: Vec<Running> =
        nodes.iter().map(|node| listen(&mut node.command("python3"), &[8080, 8081])).collect();
    // Somebody else's rules, which stay as they are.
    at(nodes[0], "nft add table ip somebody");
    let reaches = |from: &Node, to: &Node, port| {
        connects(&mut from.command("python3"), &to.address().to_string(), port)
    };
    assert!(reaches(nodes[1], nodes[0], 8081), "off by default");

    // Written once. The rule forbids everything else, the cluster's own packets as well.
    let rules = "[OPTIONS]\nenable: 1\npolicy_out: DROP\n[RULES]\nIN ACCEPT -p tcp -dport 8080\nOUT ACCEPT -p tcp -dport 8080:8081\nOUT DROP\nIN DROP\n";
    cli::put(nodes[1], "firewall/cluster.fw", rules).await;
    let written = Instant::now();
    for node in &nodes {
        in_force(node, "firewall/cluster.fw:8").await;
    }
    println!("in force on all nodes {:?} after the write", written.elapsed());
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        assert!(reaches(nodes[from], nodes[to], 8080));
        assert!(!reaches(nodes[from], nodes[to], 8081), "{} is open", nodes[to].name());
    }
    lab.settled(&nodes).await;
    assert_eq!(networks::ring_id(nodes[0]).await, ring, "the ring noticed nothing");
    let status = firewall(nodes[2], &["status"]).await;
    assert!(status.out.starts_with("Status: enabled/running\n") && status.code == Some(0), "{status:?}");
    let simulated = firewall(nodes[2], &["simulate", "--dport", "8081"]).await;
    assert_eq!(simulated.out, "ACTION: DROP\n  node in: DROP by firewall/cluster.fw:8\n");

    // A mistake changes nothing, and is told with its line.
    let invalid = "[OPTIONS]\nenable: 1\n[RULES]\nIN HTPS(ACCEPT)\n";
    let rejected = cli::pipe(nodes[0], invalid, &["cfg", "put", "firewall/cluster.fw"]).await;
    assert!(
        rejected.err.contains("error[FIREWALL_EDIT_INVALID]") && rejected.err.contains("fw:4: "),
        "{rejected:?}"
    );
    cli::put_by_rename(nodes[0], "firewall/cluster.fw", invalid).await;
    let told =
        status_with(nodes[1], "firewall/cluster.fw:4: unknown macro 'HTPS'; did you mean HTTPS?").await;
    assert_eq!(told.code, Some(2));
    assert!(!reaches(nodes[0], nodes[1], 8081) && reaches(nodes[0], nodes[1], 8080));

    // Nor does the end of the daemon, nor a restart with the mistake still there, nor somebody who flushes all rules.
    nodes[1].kill(Some("filterd")).await.expect("it dies");
    assert!(!reaches(nodes[0], nodes[1], 8081));
    status_with(nodes[1], "enabled/running").await;
    assert!(!reaches(nodes[0], nodes[1], 8081) && reaches(nodes[0], nodes[1], 8080));
    at(nodes[2], "nft flush ruleset");
    in_force(nodes[2], "firewall/cluster.fw:8").await;

    // Stopped on one node, off on all: our tables are gone, and nothing else is.
    assert_eq!(firewall(nodes[2], &["stop"]).await.code, Some(0));
    assert!(reaches(nodes[0], nodes[2], 8081) && !reaches(nodes[2], nodes[0], 8081));
    assert_eq!(firewall(nodes[2], &["start"]).await.code, Some(2), "the mistake is still there");
    assert!(!reaches(nodes[0], nodes[2], 8081));
    cli::put(nodes[0], "firewall/cluster.fw", "[OPTIONS]\nenable: 0\n").await;
    for node in &nodes {
        let status = status_with(node, "disabled/running").await;
        assert_eq!(status.out, "Status: disabled/running\n");
    }
    assert_eq!(at(nodes[0], "nft list tables"), "table ip somebody\n");
    assert_eq!(at(nodes[1], "nft list tables"), "");
}

/// A namespace beside a node, plugged into a bridge of that node: a guest, or somebody who calls it.
struct Beside(String);

impl Beside {
    fn plug(node: &Node, port: &str, address: &str, mac: &str) -> Self {
        let name = format!("{}-{port}", at(node, "ip netns identify").trim());
        run(&["netns", "add", &name]);
        let beside = Self(name);
        at(node, &format!("ip link add {port} type veth peer name guest0"));
        // The node's end has the name that guestd gives a card; the other one moves.
        at(node, &format!("ip link set guest0 netns {}", beside.0));
        at(node, &format!("ip link set {port} master vmbr0 up"));
        run(&["-n", &beside.0, "link", "set", "guest0", "address", mac, "up"]);
        run(&["-n", &beside.0, "addr", "add", &format!("{address}/24"), "dev", "guest0"]);
        run(&["-n", &beside.0, "link", "set", "lo", "up"]);
        beside
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0, program]);
        command
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "delete", &self.0]).status();
    }
}

fn run(arguments: &[&str]) {
    let output = Command::new("ip").args(arguments).output().expect("ip runs");
    assert!(output.status.success(), "ip {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_is_filtered_at_its_card_both_ways_and_sends_as_nobody_else() {
    if !possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1"], &["10.92.0"]).await;
    let node = lab.node(1);
    at(node, "ip link add vmbr0 type bridge");
    at(node, "ip link set vmbr0 up");
    let mac = "bc:24:11:00:00:01";
    let guest = Beside::plug(node, "tap100i0", "192.0.2.100", mac);
    let friend = Beside::plug(node, "port1", "192.0.2.1", "02:00:00:00:00:01");
    let _guests = listen(&mut guest.command("python3"), &[80, 81]);
    let _friends = listen(&mut friend.command("python3"), &[80, 25]);
    let in_reaches = |port| connects(&mut friend.command("python3"), "192.0.2.100", port);
    let out_reaches = |port| connects(&mut guest.command("python3"), "192.0.2.1", port);
    assert!(in_reaches(81) && out_reaches(25));

    let card = format!("net0: virtio={},bridge=vmbr0,firewall=1\n", mac.to_uppercase());
    cli::put(node, "nodes/hp1/qemu-server/100.conf", &card).await;
    cli::put(node, "firewall/cluster.fw", "[OPTIONS]\nenable: 1\n").await;
    let rules = "[OPTIONS]\nenable: 1\n[IPSET ipfilter-net0]\n192.0.2.100\n[RULES]\nIN HTTP(ACCEPT)\nOUT SMTP(DROP)\n";
    cli::put(node, "firewall/100.fw", rules).await;
    assert_eq!(firewall(node, &["status"]).await.code, Some(0));

    assert!(in_reaches(80) && !in_reaches(81), "in");
    // Its answers come back although nothing else may come in.
    assert!(out_reaches(80) && !out_reaches(25), "out");
    let simulated = firewall(node, &["simulate", "--to", "vm100", "--dport", "81"]).await;
    assert_eq!(simulated.out, "ACTION: DROP\n  guest 100 net0 in: DROP by policy_in\n");

    // Another address of its own making, and another card's.
    run(&["-n", &guest.0, "addr", "add", "192.0.2.101/24", "dev", "guest0"]);
    let from = |source: &str| {
        let program = format!(
            "import socket; socket.create_connection(('192.0.2.1', 80), {CONNECT}, ('{source}', 0)).close()"
        );
        let mut command = guest.command("python3");
        command.args(["-c", &program]).stderr(Stdio::null()).status().expect("python3 runs").success()
    };
    assert!(from("192.0.2.100") && !from("192.0.2.101"));
    run(&["-n", &guest.0, "link", "set", "guest0", "address", "bc:24:11:00:00:02"]);
    assert!(!from("192.0.2.100"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_shares_the_machines_network_never_touches_its_rules() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    cli::put(node, "firewall/cluster.fw", "[OPTIONS]\nenable: 1\n").await;
    let status = firewall(node, &["status"]).await;
    assert!(
        status.out.contains("shares the host's network namespace") && status.code == Some(2),
        "{status:?}"
    );
    let compiled = firewall(node, &["compile"]).await;
    assert!(compiled.out.contains("cluster ring") && compiled.code == Some(0), "{compiled:?}");
    if networks::possible() && possible() {
        let tables = Command::new("nft").args(["list", "tables"]).output().expect("nft runs").stdout;
        assert!(!String::from_utf8_lossy(&tables).contains("quorate-firewall"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_line_without_an_earlier_version_is_skipped_and_the_rest_applies() {
    if !possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1"], &["10.93.0"]).await;
    let node = lab.node(1);
    at(node, "ip link add vmbr0 up type bridge");
    at(node, "ip address add 192.0.2.254/24 dev vmbr0");
    let guest = Beside::plug(node, "tap100i0", "192.0.2.100", "bc:24:11:00:00:01");
    let client = Beside::plug(node, "port1", "192.0.2.1", "02:00:00:00:00:01");
    let _servers = [guest.command("python3"), node.command("python3")]
        .map(|mut python| listen(&mut python, &[25, 8080]));
    let open = |address| [25, 8080].map(|port| connects(&mut client.command("python3"), address, port));
    assert_eq!([open("192.0.2.100"), open("192.0.2.254")], [[true, true]; 2]);

    let rules = "\u{feff}[OPTIONS]\r\nenable: 1\r\n\r\n[RULES]\r\nIN ACCEPT -dport 8080\r\nIN ACCEPT -p tcp -dport 25\r\n";
    cli::put(
        node,
        "nodes/hp1/qemu-server/100.conf",
        "net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\n",
    )
    .await;
    cli::put_by_rename(node, "firewall/100.fw", rules).await;
    cli::put_by_rename(node, "firewall/cluster.fw", rules).await;

    let (status, compiled) = (firewall(node, &["status"]).await, firewall(node, &["compile"]).await);
    let doctor = cli::pvecm(node, &["doctor"]).await;
    assert_eq!([open("192.0.2.100"), open("192.0.2.254")], [[true, false]; 2]);
    assert_eq!([status.code, compiled.code, doctor.code], [Some(2); 3]);
    assert!(doctor.out.contains("FIREWALL_FILE_INVALID"), "{doctor:?}");
    for file in ["firewall/100.fw", "firewall/cluster.fw"] {
        let report =
            format!("{file}:5: ports require a protocol with ports; add -p tcp or -p udp (line skipped)");
        for output in [&status.out, &compiled.err, &doctor.out] {
            assert!(output.contains(&report) && !output.contains("last valid"), "{output}");
        }
    }
}
