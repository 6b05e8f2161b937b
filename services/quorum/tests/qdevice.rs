//! Two quorumd instances against a real corosync-qnetd. The test forms their rings.

#![allow(clippy::unwrap_used, reason = "helpers of tests: a failure ends the test")]

use crate::support;

use std::fs;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_proto::quorum::v1::{QuorumStatus, quorum_device::Vote};
use support::{
    Attached, Node, Watch, corosync_conf,
    manual_client::ManualClient,
    qnetd::{self, Qnetd},
};

const BOTH: [(&str, u32, u32); 2] = [("hp1", 1, 1), ("hp2", 2, 1)];

/// Gives a node the certificate of a cluster.
fn certify(qnetd: &Qnetd, node: &Node, cluster: &str) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, cluster);
    let (ca, certificate) = qnetd.sign(params.serialize_request(&key).unwrap().der());
    let bundle = [String::from_utf8(ca).unwrap(), pem(&certificate), key.serialize_pem()].join("\n");
    let path = node.daemon.root.qdevice_credentials();
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bundle).unwrap();
}

fn pem(certificate: &[u8]) -> String {
    let text = STANDARD.encode(certificate);
    let lines: Vec<&str> = text.as_bytes().chunks(64).map(|line| str::from_utf8(line).unwrap()).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

struct Member {
    node: Node,
    link: Attached,
    watch: Watch,
    id: u32,
    /// The sequence number of the last ring.
    seq: u64,
}

impl Member {
    async fn start(id: u32, conf: &str) -> Self {
        let mut node = Node::start_as(&format!("hp{id}"), Some(conf));
        let watch = node.watch().await;
        let link = node.attached().await;
        Self { node, link, watch, id, seq: 0 }
    }

    /// A ring with these nodes, in which this one sees the others.
    async fn ring(&mut self, seq: u64, ids: &[u32]) {
        let others = ids.iter().filter(|id| **id != self.id).map(|id| (*id, 1, 3));
        let members: Vec<_> = [(self.id, 1, 3)].into_iter().chain(others).collect();
        self.seq = seq;
        self.link.form_ring_of(seq, ids[0], &members).await;
    }

    /// Skips the statuses of earlier rings, which may still be queued.
    async fn until_vote(&mut self, vote: Vote) -> QuorumStatus {
        self.watch
            .until(|status| {
                status.ring.is_some_and(|ring| ring.seq == self.seq)
                    && status.device.as_ref().is_some_and(|device| device.vote() == vote)
            })
            .await
    }
}

fn conf(qnetd: &Qnetd, tls: &str) -> String {
    corosync_conf(7, &BOTH, &qnetd.section(tls, "ffsplit", "votes: 1"))
}

/// Both nodes in one ring, both with the QNetd server's vote.
async fn two_nodes(qnetd: &Qnetd) -> (Member, Member) {
    let conf = conf(qnetd, "off");
    let (mut one, mut two) = (Member::start(1, &conf).await, Member::start(2, &conf).await);
    tokio::join!(one.ring(8, &[1, 2]), two.ring(8, &[1, 2]));
    for member in [&mut one, &mut two] {
        let status = member.until_vote(Vote::Granted).await;
        assert!(status.quorate);
        assert_eq!((status.expected_votes, status.total_votes, status.quorum), (3, 3, 2));
    }
    (one, two)
}

#[tokio::test]
async fn a_node_survives_the_loss_of_the_other_without_a_moment_without_quorum() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("off");
    let (mut one, two) = two_nodes(&qnetd).await;

    two.node.daemon.shutdown.cancel();
    one.ring(12, &[1]).await;

    let alone = one.watch.until(|status| status.ring.is_some_and(|ring| ring.seq == 12)).await;
    assert!(alone.quorate, "{alone:#?}");
    assert_eq!((alone.total_votes, alone.quorum), (2, 2));
    assert_eq!(alone.flags, ["Quorate", "Qdevice"]);
    assert_eq!(alone.nodes[0].device, "A,V,NMW");
}

#[tokio::test]
async fn exactly_one_of_two_partitions_gets_the_vote() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("off");
    let (mut one, mut two) = two_nodes(&qnetd).await;

    tokio::join!(one.ring(12, &[1]), two.ring(16, &[2]));

    let one = one.until_vote(Vote::Granted).await;
    let two = two.until_vote(Vote::Refused).await;
    assert!(one.quorate && !two.quorate);
    assert_eq!((one.total_votes, two.total_votes), (2, 1));
}

/// The server would mistake a reply to the previous ring's vote for a reply to its next vote, and never send that.
#[tokio::test]
async fn a_partition_gets_the_vote_while_that_of_the_previous_ring_is_in_flight() {
    use qdevice_core::Vote::{Granted, Refused};

    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("off");
    qnetd.until_listening().await;
    let mut one = ManualClient::connect(&qnetd, 1);
    one.until_vote(Granted);
    // The server repeats its vote to node 1, which does not receive it yet.
    let mut two = ManualClient::connect(&qnetd, 2);
    two.until_vote(Granted);

    one.ring(12, &[1]);
    one.until_processed();
    two.ring(16, &[2]);
    two.until_processed();
    one.deliver();
    one.until_processed();

    two.until_vote(Refused);
    one.until_vote(Granted);
}

/// The node that would win a tie returns, but cannot reach the survivor.
#[tokio::test]
async fn the_vote_stays_with_the_active_node_when_the_favoured_one_returns_partitioned() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("off");
    let (one, mut two) = two_nodes(&qnetd).await;
    one.node.daemon.shutdown.cancel();
    two.ring(12, &[2]).await;
    two.watch.until(|status| status.ring.is_some_and(|ring| ring.seq == 12) && status.quorate).await;

    let mut one = Member::start(1, &conf(&qnetd, "off")).await;
    one.ring(16, &[1]).await;

    assert!(!one.until_vote(Vote::Refused).await.quorate);
    assert!(two.node.watch().await.until(|_| true).await.quorate);
}

#[tokio::test]
async fn both_nodes_survive_the_loss_of_the_server_and_get_its_vote_back() {
    if !qnetd::is_installed() {
        return;
    }
    let mut qnetd = Qnetd::start("off");
    let (mut one, mut two) = two_nodes(&qnetd).await;

    qnetd.kill();
    for member in [&mut one, &mut two] {
        let status = member.until_vote(Vote::Unreachable).await;
        assert!(status.quorate);
        assert_eq!(status.total_votes, 2);
        assert!(!status.device.unwrap().error.is_empty());
    }

    qnetd.restart();
    for member in [&mut one, &mut two] {
        member.until_vote(Vote::Granted).await;
    }
}

#[tokio::test]
async fn without_the_server_and_without_the_other_node_there_is_no_quorum() {
    if !qnetd::is_installed() {
        return;
    }
    let mut qnetd = Qnetd::start("off");
    let (mut one, _two) = two_nodes(&qnetd).await;

    qnetd.kill();
    one.until_vote(Vote::Unreachable).await;
    one.ring(12, &[1]).await;

    let status = one.watch.until(|status| !status.quorate).await;
    assert_eq!(status.total_votes, 1);
}

#[tokio::test]
async fn the_connection_is_encrypted_with_the_certificates_of_the_server() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("req");
    let conf = conf(&qnetd, "on");
    let mut one = Member::start(1, &conf).await;
    certify(&qnetd, &one.node, "demo");

    one.ring(8, &[1]).await;

    let status = one.until_vote(Vote::Granted).await;
    assert!(status.quorate && status.device.unwrap().encrypted);
}

#[tokio::test]
async fn the_certificate_of_another_cluster_is_rejected() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("req");
    let mut one = Member::start(1, &conf(&qnetd, "on")).await;
    certify(&qnetd, &one.node, "other");

    one.ring(8, &[1]).await;

    let rejected = |status: &QuorumStatus| {
        status
            .device
            .as_ref()
            .is_some_and(|device| device.error.contains("rejected") || device.error.contains("closed"))
    };
    assert!(!one.watch.until(rejected).await.quorate);
}

#[tokio::test]
async fn the_cause_of_a_failed_connection_is_reported() {
    if !qnetd::is_installed() {
        return;
    }
    let qnetd = Qnetd::start("req");
    let mut one = Member::start(1, &conf(&qnetd, "on")).await;

    one.ring(8, &[1]).await;

    let has_error = |text: &str, status: &QuorumStatus| {
        status.device.as_ref().is_some_and(|device| device.error.contains(text))
    };
    one.watch.until(|status| has_error("qdevice.pem: `pvecm qdevice setup` creates it", status)).await;
}
