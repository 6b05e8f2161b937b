//! The floating address on nodes in network namespaces, as a client on another host sees it.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use cluster_tests::{
    Lab, cli,
    floating::{self, Client, Monitor, NAME, output},
    networks, pair, wait,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::Value;

/// The ways in which a holder loses the address.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Stop,
    Maintenance,
    Kill,
    Partition,
    HungDaemon,
    HungStore,
}

const FAULTS: [Fault; 6] =
    [Fault::Stop, Fault::Maintenance, Fault::Kill, Fault::Partition, Fault::HungDaemon, Fault::HungStore];

impl Fault {
    fn daemon(self) -> &'static str {
        if matches!(self, Self::HungStore) { "configd" } else { "clusterd" }
    }

    async fn strike(self, lab: &Lab, node: &Node) {
        match self {
            Self::Stop => node.stop().await.unwrap(),
            Self::Maintenance => drop(cli::done(node, &["maintenance", "enable", node.name()]).await),
            Self::Kill => node.kill(None).await.unwrap(),
            Self::Partition => {
                let others: Vec<&str> =
                    lab.all().into_iter().map(Node::name).filter(|name| *name != node.name()).collect();
                lab.playground()
                    .partition(&format!("{}/{}", others.join(","), node.name()).parse().unwrap())
                    .unwrap();
            }
            Self::HungDaemon | Self::HungStore => {
                kill(Pid::from_raw(node.pid(self.daemon()).unwrap()), Signal::SIGSTOP).unwrap()
            }
        }
    }

    async fn repair(self, lab: &Lab, node: &Node) {
        match self {
            Self::Stop | Self::Kill => node.start().await.unwrap(),
            Self::Maintenance => drop(cli::done(node, &["maintenance", "disable", node.name()]).await),
            Self::Partition => lab.playground().heal().unwrap(),
            // The supervisor may have replaced it.
            Self::HungDaemon | Self::HungStore => {
                _ = node.pid(self.daemon()).map(|pid| kill(Pid::from_raw(pid), Signal::SIGCONT))
            }
        }
        all_are_fit(lab).await;
    }
}

async fn show(node: &Node) -> Value {
    serde_json::from_str(&cli::pvecm(node, &["floating-address", "show", "-o", "json"]).await.out)
        .unwrap_or_default()
}

/// Waits until `at` shows the node `name` with this state, and with a reason that contains `reason`.
async fn shows(at: &Node, name: &str, state: &str, reason: &str) {
    wait::until(&format!("{name} as {state}"), async || {
        let shown = show(at).await;
        let row = shown["nodes"].as_array().into_iter().flatten().find(|row| row["name"] == name);
        let fits =
            row.is_some_and(|row| row["state"] == state && row["reason"].as_str().unwrap().contains(reason));
        if fits { Ok(()) } else { Err(shown) }
    })
    .await;
}

async fn all_are_fit(lab: &Lab) {
    let members = lab.all().iter().filter(|node| node.name() != "qnetd").count();
    wait::until("a holder, and all others ready to take over", async || {
        let shown = show(lab.node(1)).await;
        let count = |key: &str, value: &str| {
            shown["nodes"].as_array().into_iter().flatten().filter(|row| row[key] == value).count()
        };
        let counts = (count("state", "holder"), count("reason", "it is quorate and healthy"));
        if counts == (1, members - 1) { Ok(()) } else { Err(shown) }
    })
    .await;
}

/// Waits until the client's neighbour table has another node's MAC for both addresses. The client sends nothing meanwhile.
async fn is_announced(lab: &Lab, client: &Client, old: &Node) {
    let others = lab.all().into_iter().filter(|node| node.name() != old.name());
    let links: String =
        others.map(|node| output(node.command("ip").args(["link", "show", "eth0"]))).collect();
    for address in client.addresses.map(|address| address.to_string()) {
        wait::until("an announcement", async || {
            let entry = output(lab.playground().client_command("ip").args(["neighbour", "show", &address]));
            let mac = entry.split_whitespace().skip_while(|word| *word != "lladdr").nth(1);
            if mac.is_some_and(|mac| links.contains(mac)) { Ok(()) } else { Err(entry.clone()) }
        })
        .await;
    }
}

async fn rejected(node: &Node, arguments: &[&str], reason: &str, cause: &str) {
    let said = cli::pvecm(node, arguments).await;
    assert!(
        said.code == Some(255) && said.err.contains(reason) && said.err.contains(cause),
        "{arguments:?}: {said:?}"
    );
}

#[tokio::test]
async fn one_login_follows_the_address_through_every_fault_and_two_nodes_never_have_it() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::nodes_apart(3).await;
    let (first, playground) = (lab.node(1), lab.playground());
    floating::connect(playground);
    let monitor = Monitor::start(playground);
    rejected(first, &["floating-address", "set", "192.168.30.100/24"], "NOT_IN_CLUSTER", "").await;
    cli::done(first, &["create", "lab"]).await;
    lab.join(lab.node(2)).await;
    lab.settled(&[first, lab.node(2)]).await;
    for (address, reason, cause) in [
        ("192.168.30.0/24", "INVALID", "network or broadcast"),
        ("192.168.30.2/24", "IN_USE", "node 'hp2'"),
        ("fd00::1/64", "IN_USE", "node 'hp1'"),
        ("192.168.30.200/24", "IN_USE", "another host"),
        ("fd00::c8/64", "IN_USE", "another host"),
        ("192.0.2.100/24", "NO_INTERFACE", "hp2: it has no interface in 192.0.2.0/24"),
    ] {
        rejected(first, &["floating-address", "set", address], &format!("FLOATING_ADDRESS_{reason}"), cause)
            .await;
    }
    let client = Client::set_up(playground).await;
    // This node gets the address into its certificate after its join.
    lab.join(lab.node(3)).await;
    all_are_fit(&lab).await;
    for node in lab.all() {
        let resolve = format!("{NAME}:8006:{}", node.address());
        let host = format!("{NAME}:8006");
        wait::until("an answer by name", async || {
            client.call_host(&host, "version", &["--resolve", &resolve]).await
        })
        .await;
    }

    let holder = client.holder(None).await;
    for (peer, floating) in floating::host(playground, 200).into_iter().zip(client.addresses) {
        let route = output(holder.command("ip").args(["route", "get", &peer.to_string()]));
        assert!(route.contains(" src ") && !route.contains(&format!("src {floating} ")), "{route}");
    }
    rejected(holder, &["readdress", "192.168.30.100", "--dry-run"], "ADDRESS_NOT_LOCAL", "").await;

    for fault in FAULTS {
        let old = client.holder(None).await;
        fault.strike(&lab, old).await;
        if matches!(fault, Fault::Stop | Fault::Kill) {
            is_announced(&lab, &client, old).await;
        }
        let new = client.holder(Some(old)).await;
        match fault {
            Fault::Maintenance => shows(new, old.name(), "last-resort", "maintenance").await,
            Fault::HungDaemon | Fault::HungStore => {}
            _ => shows(new, old.name(), "ineligible", "offline").await,
        }
        // A change needs the login's CSRF token.
        let comment = ["-X", "PUT", "-d", &format!("comment={fault:?}")];
        wait::until("a write", async || {
            client.call(client.addresses[1], "access/users/floating@pve", &comment).await
        })
        .await;
        fault.repair(&lab, old).await;
    }

    // A damaged file changes nothing, and can be replaced with the address that is held.
    cli::put(first, "floating-address.json", "{").await;
    assert!(show(first).await["problem"].as_str().unwrap().contains("floating-address.json is invalid"));
    client.holder(None).await;
    cli::done(first, &["floating-address", "set", "192.168.30.100/24", "fd00::64/64"]).await;

    // No node can serve an interface without an IPv6 address, and doctor says so.
    cli::put(first, "floating-address.json", r#"{"ipv6": "fd00::64/64", "interface": "eth1"}"#).await;
    shows(first, "hp2", "ineligible", "eth1 has no IPv6 address").await;
    wait::until("doctor to report it", async || {
        let out = cli::pvecm(first, &["doctor"]).await.out;
        if out.contains("no node holds the floating address") { Ok(()) } else { Err(out) }
    })
    .await;
    cli::done(first, &["floating-address", "remove"]).await;
    assert_eq!(show(first).await["addresses"], Value::Array(Vec::new()));
    wait::until("no holder", async || if monitor.holders().is_empty() { Ok(()) } else { Err("a holder") })
        .await;
    monitor.assert_never_two();
}

#[tokio::test]
async fn with_two_node_only_an_override_lets_a_node_take_over_from_an_absent_holder() {
    if !networks::possible() {
        return;
    }
    let lab = pair::with_two_node().await;
    floating::connect(lab.playground());
    let monitor = Monitor::start(lab.playground());
    let client = Client::set_up(lab.playground()).await;
    all_are_fit(&lab).await;
    let said = cli::pvecm(
        lab.node(1),
        &["floating-address", "set", "192.168.30.100/24", "fd00::64/64", "--dns-name", NAME],
    )
    .await;
    assert!(said.code == Some(0) && said.err.contains("pvecm expected 1"), "{said:?}");
    let index = |node: &Node| usize::from(node.name() == "hp2");
    let holders_are = async |expected: &[usize]| {
        wait::until("the holders", async || (monitor.holders() == expected).then_some(()).ok_or("others"))
            .await;
    };

    // An orderly stop needs no override.
    let other = client.holder(None).await;
    other.stop().await.unwrap();
    let holder = client.holder(Some(other)).await;
    other.start().await.unwrap();
    all_are_fit(&lab).await;

    // No network connects the nodes, and both are quorate.
    let sides = format!("{}/{}", holder.name(), other.name());
    lab.playground().partition(&sides.parse().unwrap()).unwrap();
    shows(other, other.name(), "ineligible", "pvecm expected 1").await;
    shows(holder, holder.name(), "holder", "").await;
    let shown = show(other).await;
    assert!(shown["problem"].to_string().contains("two_node") && shown["failover_ms"].is_null(), "{shown}");
    monitor.assert_never_two();

    // A wrong override gives a second holder, which yields when the clients' network returns.
    cli::done(other, &["expected", "1"]).await;
    holders_are(&[0, 1]).await;
    lab.playground().reconnect(0).unwrap();
    holders_are(&[index(holder)]).await;
    shows(other, other.name(), "ineligible", "another host").await;

    // The override is right once the holder is dead. The new holder's second NIC answers its probes, and is no rival.
    lab.playground().add_nic(index(other)).unwrap();
    let yields = || {
        let log = std::fs::read_to_string(other.log("clusterd")).unwrap();
        log.lines().filter(|line| line.contains("gave up") && line.contains("another host")).count()
    };
    let before = yields();
    holder.kill(None).await.unwrap();
    client.holder(Some(holder)).await;
    // Several probes must pass without an effect.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!((before > 0, yields()), (true, before));
}

/// Also prints the two-node figures of docs/reference/figures.md.
#[tokio::test]
#[ignore = "waits for the timeouts of the QNetd server"]
async fn long_the_address_moves_between_two_nodes_with_a_qdevice_or_two_node() {
    assert!(networks::possible());
    let (lab, qnetd) = pair::with_qdevice().await;
    measure(&lab, &[Fault::Stop, Fault::Maintenance, Fault::Kill, Fault::Partition], 2).await;
    drop((lab, qnetd));
    measure(&pair::with_two_node().await, &[Fault::Stop, Fault::Maintenance], 2).await;
}

/// Moves the address through each fault, `runs` times, and prints how long that took.
async fn measure(lab: &Lab, faults: &[Fault], runs: usize) -> Client {
    floating::connect(lab.playground());
    let monitor = Monitor::start(lab.playground());
    let client = Client::set_up(lab.playground()).await;
    all_are_fit(lab).await;
    for fault in faults.iter().flat_map(|fault| std::iter::repeat_n(fault, runs)) {
        let (old, start) = (client.holder(None).await, Instant::now());
        let (_, answered) = tokio::join!(fault.strike(lab, old), async {
            client.holder(Some(old)).await;
            start.elapsed()
        });
        fault.repair(lab, old).await;
        println!("{fault:?}: answered after {answered:.2?}; holders {:.2?}", monitor.changes_since(start));
    }
    monitor.assert_never_two();
    client
}

/// Prints the figures of docs/reference/figures.md.
#[tokio::test]
#[ignore = "a measurement of several minutes"]
async fn long_time_until_the_address_has_moved() {
    assert!(networks::possible());
    let lab = Lab::cluster_apart(3).await;
    let client = measure(&lab, &FAULTS, 5).await;
    // An orderly move resets idle connections. This needs a kernel with `CONFIG_INET_DIAG_DESTROY`.
    let old = client.holder(None).await;
    let idle = client.addresses.map(|address| {
        let mut bash = tokio::process::Command::from(lab.playground().client_command("bash"));
        bash.args(["-c", &format!("exec 3<>/dev/tcp/{address}/8006; read -r -t 30 <&3")]);
        bash.stderr(Stdio::piped()).spawn().unwrap()
    });
    client.holder(None).await;
    Fault::Maintenance.strike(&lab, old).await;
    for bash in idle {
        let said = String::from_utf8(bash.wait_with_output().await.unwrap().stderr).unwrap();
        assert!(said.contains("reset"), "{said}");
    }
}
