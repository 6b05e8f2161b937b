//! `pvecm status` and `pvecm doctor` name the cause of a fault that keeps a node out of its cluster.

use std::fs;

use cluster_tests::{Lab, cli, networks, wait};
use playground::{Node, Setup, shell};

/// Waits until a command fails with all of these words in its output.
async fn fails_with(node: &Node, arguments: &[&str], words: &[&str]) -> String {
    wait::until(&format!("{words:?} from {arguments:?}"), async || {
        let said = cli::pvecm(node, arguments).await;
        let text = said.out + &said.err;
        if said.code != Some(0) && words.iter().all(|word| text.contains(word)) {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_only_an_unusable_local_file_is_not_called_standalone() {
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    node.kill(None).await.expect("it runs");
    let (path, address) = (node.root().corosync_conf(), node.address());
    fs::create_dir_all(path.parent().expect("a directory")).expect("writable");
    let write = |peer: &str, protection: &str| {
        let text = format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: 7\n{protection}}}\nnodelist {{\n \
             node {{\n name: hp1\n nodeid: 1\n ring0_addr: {address}\n }}\n \
             node {{\n name: hp2\n nodeid: 2\n ring0_addr: {peer}\n }}\n}}\nquorum {{\n provider: corosync_votequorum\n}}\n"
        );
        fs::write(&path, text).expect("writable");
    };
    let peer = node.address_in(1).to_string();
    write("gone.invalid", " secauth: off\n");
    node.start().await.expect("it starts");

    for (peer, protection, cause) in [
        ("gone.invalid", " secauth: off\n", "'gone.invalid' of node 'hp2' does not resolve"),
        (&peer, " secauth: on\n", "cannot read the ring key"),
    ] {
        write(peer, protection);
        fails_with(node, &["status"], &["NO_RING", cause]).await;
        fails_with(node, &["doctor"], &["CONF_NOT_USABLE", cause]).await;
        fails_with(node, &["delnode", "hp2"], &["NO_RING", cause]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_lost_its_address_says_so_and_recovers_when_it_is_back() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(1).await;
    let node = lab.node(1);
    let ip = async |action| {
        let address = format!("{}/24", node.address());
        let said = shell::run_program(node, "ip", &["address", action, &address, "dev", "eth0"], "").await;
        assert_eq!(said.code, Some(0), "{said:?}");
    };
    node.kill(None).await.expect("it runs");
    ip("del").await;
    node.start().await.expect("every daemon serves its socket");

    let address = node.address().to_string();
    fails_with(node, &["status"], &["NO_RING", &address, "not on this host"]).await;
    let gateway = format!("gatewayd is not serving: cannot listen on {address}:8006");
    fails_with(node, &["doctor"], &["ADDRESS_DIFFERS", &gateway]).await;

    ip("add").await;
    lab.settled(&[node]).await;
    wait::until("a status without warnings", async || {
        let said = cli::pvecm(node, &["status"]).await;
        if said.code == Some(0) && said.err.is_empty() { Ok(()) } else { Err(said.err) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_in_the_past_is_named_from_both_sides() {
    let directories = fs::read_dir("/usr/lib").expect("a directory").flatten();
    let mut libraries = directories.map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"));
    let Some(library) = libraries.find(|library| library.exists()) else {
        return test_support::skip::not_tested("a wrong clock needs faketime");
    };
    let lab = Lab::cluster(2).await;
    let (right, wrong) = (lab.node(1), lab.node(2));
    wrong.kill(None).await.expect("it runs");
    let mut command = tokio::process::Command::from(wrong.command("quorate-node"));
    command.env("LD_PRELOAD", library).env("FAKETIME", "-2400d").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command.arg("--root").arg(wrong.root().as_path()).stderr(std::process::Stdio::null());
    let _supervisor = command.spawn().expect("it starts");

    let report = fails_with(right, &["doctor"], &["CLOCK_SKEW hp2"]).await;
    assert!(!report.contains("NODE_UNREACHABLE") && !report.contains("delnode"), "{report}");
    fails_with(right, &["--at", "hp2", "status"], &["check the time on both nodes"]).await;
    fails_with(wrong, &["doctor"], &["CLOCK_SKEW hp1", "by this node's clock"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_name_does_not_resolve_says_so_and_can_be_given_an_address() {
    let lab =
        Lab::stopped(&Setup { nodes: 1, ..Setup::default() }, &playground::bin_dir().expect("built")).await;
    let node = lab.node(1);
    fs::create_dir_all(node.root().config_dir()).expect("writable");
    // A name that stands for loopback addresses only is as unusable as an unknown one, and needs no name server.
    fs::write(node.root().node_toml(), "name = \"localhost\"\nreal_time = false\n").expect("writable");
    node.start().await.expect("every daemon serves its socket");

    let cause = "'localhost' resolves to loopback addresses only";
    fails_with(node, &["doctor"], &[cause]).await;
    fails_with(node, &["create", "lab"], &["ADDRESS_NOT_USABLE", cause]).await;

    cli::done(node, &["readdress", &node.address().to_string()]).await;
    cli::done(node, &["create", "lab"]).await;
}
