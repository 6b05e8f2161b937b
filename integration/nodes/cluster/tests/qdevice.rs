//! Two nodes and a real QNetd server, set up with `pvecm` alone: the cluster survives the loss of either node, and of the server.

#[path = "../../../../services/quorum/tests/support/qnetd.rs"]
#[allow(clippy::unwrap_used, dead_code, reason = "helpers of tests: a failure ends the test")]
pub(crate) mod qnetd;

use std::fs;

use cluster_tests::{
    Lab, cli,
    qdevice::{until, until_witness},
    wait,
};
use playground::Node;
use qnetd::Qnetd;
use quorate_proto::quorum::v1::quorum_device::Vote;

/// Signs the request as the server's administrator would, and enables the QDevice. Waits until these members have confirmed
/// the change: losing one earlier would roll it back.
pub(crate) async fn set_up(lab: &Lab, members: &[&Node], qnetd: &Qnetd, more: &[&str]) {
    let dir = tempfile::tempdir().expect("the directory for temporary files can be used");
    let at = |name: &str| dir.path().join(name).display().to_string();
    cli::done(lab.node(1), &["qdevice", "request", &at("csr")]).await;
    let (ca, certificate) = qnetd.sign(&fs::read(at("csr")).expect("the request was written"));
    fs::write(at("ca"), ca).expect("writable");
    fs::write(at("crt"), certificate).expect("writable");
    let port = qnetd.port().to_string();
    let files = ["--ca", &at("ca"), "--certificate", &at("crt"), "--port", &port];
    // On the other node, because the key is in the config store.
    cli::done(lab.node(2), &[&["qdevice", "setup", "127.0.0.1"], &files[..], more].concat()).await;
    for node in members {
        wait::until("the ring works with it", async || {
            let log = fs::read_to_string(node.log("configd")).unwrap_or_default();
            if log.contains("the ring works with the new corosync.conf") { Ok(()) } else { Err(node.name()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_survive_the_loss_of_either_and_of_the_server() {
    if !qnetd::is_installed() {
        return;
    }
    let mut qnetd = Qnetd::start("req");
    let lab = Lab::cluster(2).await;
    set_up(&lab, &lab.all(), &qnetd, &[]).await;
    for node in lab.all() {
        until(node, &[1, 2], Vote::Granted).await;
    }
    let text = cli::done(lab.node(1), &["status"]).await;
    assert!(
        text.contains("A,V,NMW") && text.ends_with("0x00000000          1            Qdevice\n"),
        "{text}"
    );

    for (gone, stays, id) in [(2, 1, 1), (1, 2, 2)] {
        until_witness(lab.node(stays)).await;
        lab.node(gone).kill(None).await.expect("the node runs");
        until(lab.node(stays), &[id], Vote::Granted).await;
        cli::put(lab.node(stays), &format!("without-{gone}"), "written alone\n").await;
        lab.node(gone).start().await.expect("the node starts");
        for node in lab.all() {
            until(node, &[1, 2], Vote::Granted).await;
        }
        lab.settled(&lab.all()).await;
    }

    qnetd.kill();
    for node in lab.all() {
        until(node, &[1, 2], Vote::Unreachable).await;
    }
    cli::put(lab.node(1), "without-arbiter", "written together\n").await;
    qnetd.restart();
    until(lab.node(1), &[1, 2], Vote::Granted).await;

    cli::done(lab.node(1), &["qdevice", "remove"]).await;
    for node in lab.all() {
        wait::votes_until(node, "no device", |status| status.device.is_none() && status.expected_votes == 2)
            .await;
        assert!(!node.root().qdevice_credentials().exists(), "{} keeps the certificates", node.name());
    }
}

/// Kills all nodes but the first of these, which continues with the QDevice's votes, and restarts them.
async fn first_goes_on_alone(lab: &Lab, nodes: &[&Node], ids: &[u32]) {
    until_witness(nodes[0]).await;
    for node in &nodes[1..] {
        node.kill(None).await.expect("the node runs");
    }
    until(nodes[0], &ids[..1], Vote::Granted).await;
    wait::votes_until(nodes[0], "the vote is confirmed", |status| {
        status.device.as_ref().is_some_and(|device| device.exclusive)
    })
    .await;
    cli::put(nodes[0], &format!("alone-of-{}", nodes.len()), "written alone\n").await;
    for node in &nodes[1..] {
        node.start().await.expect("the node starts");
    }
    for node in nodes {
        until(node, ids, Vote::Granted).await;
    }
    lab.settled(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_of_three_continues_and_nodes_join_and_leave_without_removing_the_qdevice() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("req");
    let lab = Lab::nodes(4).await;
    let [first, second, third, fourth] = [1, 2, 3, 4].map(|number| lab.node(number));
    cli::done(first, &["create", "lab"]).await;
    lab.join(second).await;
    lab.join(third).await;
    let three = [first, second, third];
    lab.settled(&three).await;
    // An odd number of nodes must be forced, and selects `lms`.
    set_up(&lab, &three, &qnetd, &["--force"]).await;
    for node in three {
        until(node, &[1, 2, 3], Vote::Granted).await;
        wait::votes_until(node, "3 votes and 2 of the device", |status| status.expected_votes == 5).await;
    }
    first_goes_on_alone(&lab, &three, &[1, 2, 3]).await;

    lab.join(fourth).await;
    for node in lab.all() {
        until(node, &[1, 2, 3, 4], Vote::Granted).await;
        wait::votes_until(node, "4 votes and 3 of the device", |status| status.expected_votes == 7).await;
    }
    first_goes_on_alone(&lab, &lab.all(), &[1, 2, 3, 4]).await;

    fourth.kill(None).await.expect("the node runs");
    lab.settled(&three).await;
    cli::done(first, &["delnode", "hp4"]).await;
    for node in three {
        wait::votes_until(node, "3 votes and 2 of the device", |status| status.expected_votes == 5).await;
        until(node, &[1, 2, 3], Vote::Granted).await;
    }

    // The removed node still has the server's address and certificate.
    fourth.start().await.expect("it starts");
    wait::until("hp4 does not turn to the arbiter", async || {
        let log = fs::read_to_string(fourth.log("quorumd")).unwrap_or_default();
        if log.contains("this node was removed from the cluster") { Ok(()) } else { Err(log.len()) }
    })
    .await;
    first_goes_on_alone(&lab, &three, &[1, 2, 3]).await;
    wait::votes_until(fourth, "hp4 has no quorum", |status| !status.quorate).await;

    // No other member is left to repeat its removal, and the server would give its votes to any client.
    for node in lab.all() {
        node.kill(None).await.expect("the node runs");
    }
    fourth.start().await.expect("it starts");
    let status = wait::votes_until(fourth, "hp4 remembers that it was removed", |status| {
        status.ring_present
            && status.device.as_ref().is_some_and(|device| device.error.contains("was removed"))
    })
    .await;
    assert_eq!((status.quorate, status.total_votes), (false, 1), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_last_writer_gets_no_vote_although_the_ca_was_replaced_or_its_key_is_lost() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("req");
    let lab = Lab::cluster(2).await;
    let (member, removed) = (lab.node(1), lab.node(2));
    set_up(&lab, &lab.all(), &qnetd, &[]).await;
    until_witness(removed).await;
    member.kill(None).await.expect("the node runs");
    until(removed, &[2], Vote::Granted).await;
    assert!(cli::pvecm(removed, &["qdevice", "remove"]).await.err.contains("QUORUM_WOULD_BE_LOST"));
    cli::put(removed, "last", "written alone\n").await;
    removed.kill(None).await.expect("the node runs");

    member.start().await.expect("it starts");
    wait::votes_until(member, "hp1 is alone", |status| status.ring_present).await;
    cli::done(member, &["expected", "1", "--yes"]).await;
    wait::votes_until(member, "the override includes the vote", |status| status.total_votes == 2).await;
    lab.settled(&[member]).await;
    assert!(cli::pvecm(member, &["qdevice", "remove"]).await.err.contains("QUORUM_WOULD_BE_LOST"));
    for change in [["delnode", "hp2"], ["qdevice", "remove"]] {
        cli::done(member, &change).await;
        lab.settled(&[member]).await;
    }
    for file in ["pve-root-ca.pem", "priv/pve-root-ca.key"] {
        cli::done(member, &["cfg", "rm", file]).await;
    }
    cli::done(member, &["updatecerts", "--force"]).await;

    for _ in ["with its key", "without it"] {
        removed.start().await.expect("it starts");
        wait::votes_until(removed, "hp2 stays away from the server", |status| {
            assert!(!status.quorate, "{status:?}");
            status.device.as_ref().is_some_and(|device| device.error.contains("no certificate of the CA"))
        })
        .await;
        removed.kill(None).await.expect("the node runs");
        fs::remove_file(removed.root().state_dir("gatewayd").join("node.key")).expect("it has a key");
    }
}
