//! Clusters of two nodes in network namespaces that stay quorate without one of them.

use std::{fs, process::Stdio};

use playground::Node;
use quorate_proto::quorum::v1::quorum_device::Vote;
use tokio::process::{Child, Command};

use crate::{Lab, cli, wait};

/// hp1, hp2 and the host `qnetd`, whose `corosync-qnetd` votes for them. It is killed when the second result is dropped.
pub async fn with_qdevice() -> (Lab, Child) {
    let lab = Lab::in_networks(&["hp1", "hp2", "qnetd"], &["192.168.30"]).await;
    let qnetd = form_with_qdevice(&lab).await;
    (lab, qnetd)
}

/// Like [`with_qdevice`], on three running nodes in network namespaces. The third becomes the QNetd host.
pub async fn form_with_qdevice(lab: &Lab) -> Child {
    let (nodes, host) = ([lab.node(1), lab.node(2)], lab.node(3));
    host.stop().await.expect("the node runs");
    let directory = host.root().as_path().display();
    let settings = format!("lock_file={directory}/qnetd.pid,local_socket_file={directory}/qnetd.sock");
    let mut qnetd = Command::from(host.command("corosync-qnetd"));
    qnetd.args(["-f", "-4", "-s", "off", "-S", &settings]).stdout(Stdio::null()).stderr(Stdio::null());
    let qnetd =
        qnetd.kill_on_drop(true).spawn().expect("corosync-qnetd is installed: scripts/install-deps system");
    cli::done(nodes[0], &["create", "lab"]).await;
    lab.join(nodes[1]).await;
    lab.settled(&nodes).await;
    cli::done(nodes[0], &["qdevice", "setup", &host.address().to_string(), "--insecure"]).await;
    for node in nodes {
        wait::votes_until(node, "the device votes", |status| {
            status.device.as_ref().is_some_and(|device| device.vote() == Vote::Granted)
        })
        .await;
        change_is_confirmed(node).await;
    }
    qnetd
}

/// hp1 and hp2 with `two_node`. The ring has its own network, number 1; clients use number 0.
pub async fn with_two_node() -> Lab {
    let lab = Lab::nodes_apart(2).await;
    let (first, second) = (lab.node(1), lab.node(2));
    cli::done(first, &["create", "lab", "--link0", "10.10.10.1"]).await;
    let (member, token) = (first.address().to_string(), cli::token(first).await);
    cli::done(second, &["add", &member, "--token", &token, "--link0", "10.10.10.2"]).await;
    lab.settled(&lab.all()).await;
    enable_two_node(&lab).await;
    lab
}

/// Enables `two_node` in a settled cluster of two nodes, and waits until either can continue alone.
pub async fn enable_two_node(lab: &Lab) {
    enable_quorum_option(lab.node(1), "two_node").await;
    for node in lab.all() {
        wait::votes_until(node, "a quorum of one", |status| status.quorum == 1).await;
        change_is_confirmed(node).await;
    }
    // The option starts a round, and only a replica that has completed it continues alone.
    for node in lab.all() {
        until_configd_logs(node, "in sync under two_node").await;
    }
    lab.settled(&lab.all()).await;
}

/// Adds `option: 1` to the quorum section of corosync.conf.
pub async fn enable_quorum_option(node: &Node, option: &str) {
    let conf = cli::done(node, &["cfg", "get", "corosync.conf"]).await;
    let edit = |line: &str| match line.trim().split_once(": ") {
        Some(("config_version", number)) => {
            format!("config_version: {}\n", number.parse::<u64>().expect("a number") + 1)
        }
        Some(("provider", _)) => format!("{line}\n{option}: 1\n"),
        _ => format!("{line}\n"),
    };
    cli::put(node, "corosync.conf", &conf.lines().map(edit).collect::<String>()).await;
}

/// A ring that breaks before this would roll the change back.
async fn change_is_confirmed(node: &Node) {
    until_configd_logs(node, "the ring works with the new corosync.conf").await;
}

async fn until_configd_logs(node: &Node, text: &str) {
    wait::until(text, async || {
        let log = fs::read_to_string(node.log("configd")).unwrap_or_default();
        log.contains(text).then_some(()).ok_or(node.name())
    })
    .await;
}
