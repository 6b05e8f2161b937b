//! The cluster's networks, changed while it runs: as pvecm(1) describes it, on nodes with separate networks,
//! and with `pvecm link`.

use std::{fs, path::Path, process::Stdio};

use cluster_tests::{
    Lab, cli, mount,
    networks::{self, ring_id, runs_over},
    wait,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};

/// The example in pvecm(1) with other addresses, and the one with a second ring.
const OTHER_ADDRESSES: &str = include_str!("../../../../services/lib/corosync-conf/tests/data/seed-148.conf");
const TWO_RINGS: &str = include_str!("../../../../services/lib/corosync-conf/tests/data/seed-165.conf");
/// The one before, with host names.
const HOST_NAMES: &str = include_str!("../../../../services/lib/corosync-conf/tests/data/seed-140.conf");

/// Makes a cluster: the first node with the first of these commands, the others with what follows their address.
async fn form(lab: &Lab, create: &str, add: &[&str]) {
    let nodes = lab.all();
    cli::done(nodes[0], &create.split(' ').collect::<Vec<_>>()).await;
    for (node, options) in nodes[1..].iter().zip(add) {
        let (member, token) = (nodes[0].address().to_string(), cli::token(nodes[0]).await);
        let arguments = ["add", &member, "--token", &token];
        cli::done(node, &[&arguments[..], &options.split(' ').collect::<Vec<_>>()].concat()).await;
    }
    lab.settled(&nodes).await;
}

/// Applies an example from pvecm(1) by the procedure given there: a copy, an editor, a backup, and `mv`. The
/// cluster has come to a higher version meanwhile, and a name never changes.
async fn activate(lab: &Lab, at: &Path, example: &str, version: u64) {
    let value = |text: &str, key: &str| {
        text.lines()
            .find_map(|line| line.trim().strip_prefix(key))
            .expect("every file has it")
            .trim()
            .to_owned()
    };
    mount::shell(at, "cp corosync.conf corosync.conf.new");
    let present = fs::read_to_string(at.join("corosync.conf.new")).expect("the copy");
    let text = ["config_version:", "cluster_name:"].iter().fold(example.to_owned(), |text, key| {
        let own = if *key == "config_version:" { version.to_string() } else { value(&present, key) };
        text.replace(&format!("{key} {}", value(example, key)), &format!("{key} {own}"))
    });
    mount::overwrite(&at.join("corosync.conf.new"), text.as_bytes()).expect("an editor writes it");
    mount::shell(at, "cp corosync.conf corosync.conf.bak; mv corosync.conf.new corosync.conf");
    for node in lab.all() {
        wait::until(&format!("the file on {}", node.name()), async || {
            let local = fs::read_to_string(node.root().corosync_conf()).map_err(|error| error.to_string())?;
            if local == text { Ok(()) } else { Err(local) }
        })
        .await;
    }
}

/// The members still write, and all of them see it.
async fn writes(lab: &Lab, path: &str) {
    let nodes = lab.all();
    cli::put(nodes[0], path, "still here\n").await;
    for node in nodes {
        assert_eq!(cli::done(node, &["cfg", "get", path, "--linearizable"]).await, "still here\n");
    }
}

/// How many times nodes have lost their quorum.
fn losses(lab: &Lab) -> usize {
    let log = |node: &Node| fs::read_to_string(node.log("quorumd")).expect("there is a log");
    lab.all().into_iter().map(|node| log(node).matches("quorum lost").count()).sum()
}

/// `systemctl restart corosync`, on one node after the other.
async fn restart_one_by_one(lab: &Lab) {
    for node in lab.all() {
        node.kill(Some("membershipd")).await.expect("it runs");
        lab.settled(&lab.all()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_moves_to_another_network_as_the_document_walks_through_it() {
    if !networks::possible() || !mount::possible() {
        return;
    }
    let lab = Lab::in_networks(&["uno", "due", "tre"], &["192.168.30", "10.10.10"]).await;
    form(&lab, "create thomas", &["--votes 1", "--votes 1"]).await;
    let at = mount::inside(lab.node(1)).await;
    activate(&lab, &at, HOST_NAMES, 50).await;
    runs_over(lab.node(1), &["192.168.30"], 2).await;

    activate(&lab, &at, OTHER_ADDRESSES, 51).await;

    for node in lab.all() {
        runs_over(node, &["10.10.10"], 2).await;
    }
    restart_one_by_one(&lab).await;
    lab.playground().cut(0).expect("the old network");
    writes(&lab, "without-the-old-network").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_second_ring_the_loss_of_either_network_leaves_the_cluster_quorate() {
    if !networks::possible() || !mount::possible() {
        return;
    }
    let lab = Lab::in_networks(&["pvecm1", "pvecm2"], &["192.168.30", "10.10.10", "10.10.20"]).await;
    // The command in pvecm(1) for a separate cluster network.
    form(&lab, "create test --ring0_addr 10.10.10.1 --bindnet0_addr 10.10.10.0", &["-ring0_addr 10.10.10.2"])
        .await;
    runs_over(lab.node(1), &["10.10.10"], 1).await;
    let at = mount::inside(lab.node(1)).await;

    activate(&lab, &at, TWO_RINGS, 50).await;

    for node in lab.all() {
        runs_over(node, &["10.10.10", "10.10.20"], 1).await;
    }
    let before = losses(&lab);
    for network in [1, 2] {
        lab.playground().cut(network).expect("a network");
        writes(&lab, &format!("without-network-{network}")).await;
        lab.playground().heal().expect("a network");
        runs_over(lab.node(1), &["10.10.10", "10.10.20"], 1).await;
    }
    assert_eq!(losses(&lab), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_created_with_two_rings_by_the_documents_command() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1", "hp2"], &["192.168.30", "10.10.10", "10.10.20"]).await;
    let create = "create CLUSTERNAME -bindnet0_addr 10.10.10.1 -ring0_addr 10.10.10.1 -bindnet1_addr 10.10.20.1 -ring1_addr 10.10.20.1";
    form(&lab, create, &["-ring0_addr 10.10.10.2 -ring1_addr 10.10.20.2"]).await;
    runs_over(lab.node(2), &["10.10.10", "10.10.20"], 1).await;
    assert!(cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await.contains("link_mode: passive"));
    lab.playground().cut(1).expect("a network");
    writes(&lab, "without-the-first-ring").await;
}

/// `NODE=ADDRESS` of every node in a network.
fn addresses(lab: &Lab, network: u8) -> Vec<String> {
    let address = |node: &&Node| format!("{}={}", node.name(), node.address_in(network));
    lab.all().iter().map(address).collect()
}

fn subnet(lab: &Lab, network: u8) -> String {
    let address = lab.node(1).address_in(network).to_string();
    address.strip_suffix(".1").expect("the first node has the number 1").to_owned()
}

async fn link(lab: &Lab, words: &[&str], addresses: &[String], more: &[&str]) -> playground::shell::Said {
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    cli::pvecm(lab.node(1), &[&["link"][..], words, &addresses, more].concat()).await
}

/// Starts `pvecm link set 0` on the first node, and returns when it announces the first of its three steps.
async fn begin_move(lab: &Lab, network: u8) -> Child {
    let mut command = Command::from(lab.node(1).command("pvecm"));
    command.args(["link", "set", "0"]).args(addresses(lab, network));
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("pvecm starts");
    let line =
        BufReader::new(child.stderr.as_mut().expect("a pipe")).lines().next_line().await.expect("readable");
    assert!(line.as_ref().is_some_and(|line| line.starts_with("step: link")), "{line:?}");
    child
}

#[tokio::test(flavor = "multi_thread")]
async fn links_come_move_and_go_with_one_command_each_and_the_ring_never_notices() {
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [0, 1, 2].map(|network| subnet(&lab, network));
    let before = ring_id(lab.node(1)).await;
    let ends_well = |said: playground::shell::Said| assert_eq!(said.code, Some(0), "{said:?}");

    let dry = link(&lab, &["add"], &addresses(&lab, 1), &["--dry-run"]).await;
    assert!(dry.code == Some(0) && dry.out.contains("link 1 is added"), "{dry:?}");
    runs_over(lab.node(1), &[&first], 2).await;

    ends_well(link(&lab, &["add"], &addresses(&lab, 1), &[]).await);
    runs_over(lab.node(2), &[&first, &second], 2).await;
    // The command follows its change across a crash of clusterd.
    let command = begin_move(&lab, 2).await;
    lab.node(1).kill(Some("clusterd")).await.unwrap();
    let output = command.wait_with_output().await.unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"all nodes use"), "{output:?}");
    runs_over(lab.node(2), &[&third, &second], 2).await;
    ends_well(link(&lab, &["remove", "1"], &[], &[]).await);
    runs_over(lab.node(2), &[&third], 2).await;
    // The only link moves too, and the change finishes without the command that started it.
    begin_move(&lab, 0).await.kill().await.unwrap();
    runs_over(lab.node(3), &[&first], 2).await;
    let procedures = cli::done(lab.node(1), &["procedure", "list"]).await;
    let newest = procedures.lines().nth(1).and_then(|line| line.split(' ').next()).expect("a procedure");
    let watched = cli::pvecm(lab.node(2), &["procedure", "watch", newest, "--at", "hp1"]).await;
    assert!(watched.code == Some(0) && watched.err.contains("step: link 1 is removed"), "{watched:?}");

    // Ctrl-C rolls back.
    let command = begin_move(&lab, 1).await;
    let pid = Pid::from_raw(command.id().expect("it runs").cast_signed());
    kill(pid, Signal::SIGINT).unwrap();
    let output = command.wait_with_output().await.unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("error[PROCEDURE_CANCELLED]"), "{output:?}");
    runs_over(lab.node(3), &[&first], 2).await;
    assert_eq!(ring_id(lab.node(1)).await, before);

    let list = cli::done(lab.node(3), &["link", "list"]).await;
    assert!(list.lines().count() == 2 && list.contains(&lab.node(2).address().to_string()), "{list}");

    // The first link goes like any other.
    ends_well(link(&lab, &["add"], &addresses(&lab, 1), &[]).await);
    ends_well(link(&lab, &["remove", "0"], &[], &[]).await);
    let conf = cli::done(lab.node(3), &["cfg", "get", "corosync.conf"]).await;
    assert!(conf.contains("ring1_addr") && !conf.contains("ring0_addr"), "{conf}");
    assert_eq!(ring_id(lab.node(1)).await, before);

    // A change that was reported as done has passed its trial of 10 s, so the loss of a node no longer undoes it.
    lab.node(3).kill(None).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(11)).await;
    assert_eq!(cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await, conf);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_a_node_does_not_have_is_refused_before_anything_changes() {
    let lab = Lab::cluster(2).await;
    let mut wanted = addresses(&lab, 1);
    wanted[1] = "hp2=198.51.100.2".to_owned();
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;

    for more in [&["--dry-run"][..], &[]] {
        let said = link(&lab, &["add"], &wanted, more).await;
        assert_eq!(said.code, Some(255), "{said:?}");
        assert!(said.err.contains("hp2: corosync.conf lists it with 198.51.100.2"), "{said:?}");
    }
    assert_eq!(cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await, conf);

    // Written all the same, no member uses it: hp2 says so before that.
    let own = lab.node(2).address().to_string();
    let bad = conf.replace(&own, "198.51.100.2").replace("config_version: ", "config_version: 9");
    cli::put_rolled_back(lab.node(1), &bad).await;
    wait::until("the file of before", async || {
        let said = cli::pvecm(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
        if said.out.contains(&own) { Ok(()) } else { Err(said.out) }
    })
    .await;
    let log = fs::read_to_string(lab.node(1).log("configd")).expect("there is a log");
    let version =
        bad.lines().find_map(|line| line.trim().strip_prefix("config_version: ")).expect("it has one");
    let is_it = |line: &str| {
        line.contains("replaced the local corosync.conf") && line.ends_with(&format!("={version}"))
    };
    assert!(!log.lines().any(is_it), "it was never in force");
}
