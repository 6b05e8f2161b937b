//! Joining a cluster, and the way back when it fails.

use clusterd::lifecycle::{
    join::journal::{JoinJournal, resume},
    journal::Journal as _,
};
use quorate_daemon::NodeConfig;
use quorate_pki::token::JoinToken;
use quorate_proto::gateway::v1::{
    AdoptRingRequest, CreateTokenRequest, GetClusterRequest, JoinClusterRequest,
};
use tonic::Code;
use tonic_types::StatusExt as _;

use crate::testing::{TestNode, World, hasty, lock, pair, reason};

/// The archives that joins have left on a node.
fn backups(node: &TestNode) -> Vec<String> {
    let files = std::fs::read_dir(node.root.state_dir(""))
        .unwrap()
        .map(|file| file.unwrap().path().display().to_string());
    files.filter(|path| path.contains("/before-join-")).collect()
}

async fn founded() -> (std::sync::Arc<World>, TestNode) {
    let world = World::new();
    let n1 = TestNode::start(&world, "n1", true).await;
    n1.create().await.unwrap();
    (world, n1)
}

#[tokio::test]
async fn a_node_joins_with_a_token_alone_and_gets_its_votes_at_the_end() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let request =
        JoinClusterRequest { token: n1.token().await, votes: Some(3), ..JoinClusterRequest::default() };

    let done = n2.join(request).await.unwrap();

    assert_eq!(done.node_id, 2);
    assert_eq!(backups(&n2), [done.backup_path]);
    let conf = world.conf();
    let node = conf.node_named("n2").unwrap();
    assert_eq!((node.votes, node.addresses[&0].as_str()), (3, "127.0.0.2"));
    assert_eq!(conf.totem.config_version, 3);
    assert_eq!(n2.identity().ca_fingerprint(), n1.identity().ca_fingerprint());
    assert_eq!(JoinJournal::read(&n2.root).unwrap(), None);
    let cluster = n2.operator().get_cluster(GetClusterRequest {}).await.unwrap().into_inner();
    assert_eq!(cluster.nodes[1].gateway_address, n2.address.to_string());
}

#[tokio::test]
async fn a_third_node_joins_through_the_second() {
    let (world, _n1, n2) = pair().await;
    let n3 = TestNode::start(&world, "n3", false).await;
    let request = JoinClusterRequest {
        token: n2.token().await,
        address: n2.address.to_string(),
        node_id: 9,
        ..JoinClusterRequest::default()
    };
    assert_eq!(n3.join(request).await.unwrap().node_id, 9);
    assert_eq!(world.conf().expected_votes(), 3);
}

#[tokio::test]
async fn a_join_falls_back_to_the_next_member_when_the_first_has_no_clusterd() {
    let (world, n1, _n2) = pair().await;
    let n3 = TestNode::start(&world, "n3", false).await;
    let token = n1.token().await;
    n1.stop_clusterd().await;

    assert_eq!(n3.join_with(&token).await.unwrap().node_id, 3);
}

#[tokio::test]
async fn guests_on_the_joining_node_are_refused_unless_forced() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    n2.own_store.put("nodes/n2/qemu-server/100.conf", "cores: 1");
    let token = n1.token().await;

    let status = n2.join_with(&token).await.unwrap_err();
    assert_eq!(reason(&status), "GUESTS_PRESENT");
    assert!(status.message().contains("100 (n2)"), "{}", status.message());

    let done =
        n2.join(JoinClusterRequest { token, force: true, ..JoinClusterRequest::default() }).await.unwrap();
    assert!(done.warnings.iter().any(|w| w.contains("100 (n2)")), "{:?}", done.warnings);
}

#[tokio::test]
async fn a_member_cannot_join_again() {
    let (_world, n1, n2) = pair().await;
    let status = n2.join_with(&n1.token().await).await.unwrap_err();
    assert_eq!(reason(&status), "ALREADY_IN_CLUSTER");
}

#[tokio::test]
async fn members_that_do_not_answer_are_told_with_their_addresses() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let closed = closed();
    for (address, expected) in
        [(closed.to_string(), "PEER_UNREACHABLE"), ("no-such-host.invalid".to_owned(), "PEER_UNRESOLVABLE")]
    {
        let mut token: JoinToken = n1.token().await.parse().unwrap();
        token.addresses = vec![closed.to_string()];
        let token = token.to_string();
        let request = JoinClusterRequest { address: address.clone(), token, ..JoinClusterRequest::default() };
        let status = n2.join(request).await.unwrap_err();
        assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, expected));
        assert!(status.message().contains(&address), "{}", status.message());
    }
}

/// An address at which nobody listens.
fn closed() -> std::net::SocketAddr {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

#[tokio::test]
async fn an_address_that_was_given_and_does_not_answer_is_told_with_those_of_the_token() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let request = JoinClusterRequest {
        address: closed().to_string(),
        token: n1.token().await,
        ..JoinClusterRequest::default()
    };
    let status = n2.join(request).await.unwrap_err();
    assert_eq!(reason(&status), "PEER_UNREACHABLE");
    assert!(status.message().contains(&n1.address.to_string()), "{}", status.message());
}

#[tokio::test]
async fn a_join_whose_member_is_gone_is_completed_by_another_that_the_tree_knows() {
    let (world, _n1, n2) = pair().await;
    let n3 = TestNode::start(&world, "n3", false).await;
    let token: JoinToken = n2.token().await.parse().unwrap();
    let answer = super::tokens::admit(&n2, &n3, &token).await.unwrap();
    n3.node.identity.install(&answer.certificate_pem, &answer.ca_pem).unwrap();
    let ca = n3.identity().ca_fingerprint().unwrap().to_string();
    let member = closed().to_string();
    let note = JoinJournal { member, others: Vec::new(), ca, votes: 1, tree_set_aside: false };
    note.write(&n3.root).unwrap();
    n3.node.write_conf(&answer.corosync_conf).unwrap();

    resume(&n3.node, tokio_util::sync::CancellationToken::new()).await;

    assert_eq!(world.conf().node_named("n3").unwrap().votes, 1);
}

#[tokio::test]
async fn a_token_of_another_cluster_than_the_member_is_a_fingerprint_mismatch() {
    let (_world, n1) = founded().await;
    let elsewhere = World::new();
    let other = TestNode::start(&elsewhere, "n3", true).await;
    other.create().await.unwrap();
    let n2 = TestNode::start(&elsewhere, "n2", false).await;
    let request = JoinClusterRequest {
        token: other.token().await,
        address: n1.address.to_string(),
        ..JoinClusterRequest::default()
    };

    let status = n2.join(request).await.unwrap_err();

    assert_eq!((status.code(), reason(&status).as_str()), (Code::FailedPrecondition, "FINGERPRINT_MISMATCH"));
    let found = n1.identity().ca_fingerprint().unwrap().to_string();
    assert!(status.message().contains(&found), "{}", status.message());
}

#[tokio::test]
async fn the_member_lists_every_conflict_at_once_and_the_token_stays_good() {
    let (world, n1) = founded().await;
    let mut n2 = TestNode::start(&world, "n2", false).await;
    n2.name = "n2";
    let token = n1.token().await;
    let request = JoinClusterRequest {
        token: token.clone(),
        node_id: 1,
        link_addresses: vec!["127.0.0.1".into(), "127.0.0.2".into()],
        ..JoinClusterRequest::default()
    };

    let status = n2.join(request).await.unwrap_err();

    let violations = status.get_details_precondition_failure().unwrap().violations;
    let reasons: Vec<&str> = violations.iter().map(|v| v.r#type.as_str()).collect();
    assert_eq!(reasons, ["ADDRESS_TAKEN", "LINK_COUNT", "NODE_ID_TAKEN"]);
    assert!(!n2.is_in_cluster());
    n2.join_with(&token).await.unwrap();
}

#[tokio::test]
async fn a_minority_admits_nobody() {
    let (world, n1, _n2) = pair().await;
    let n3 = TestNode::start(&world, "n3", false).await;
    let token = n1.token().await;
    world.cut_off("n2");

    let status = n3.join_with(&token).await.unwrap_err();

    assert_eq!((status.code(), reason(&status).as_str()), (Code::FailedPrecondition, "NOT_QUORATE"));
    assert!(status.message().contains("1 of 2 expected votes are present, 2 are needed; missing: n2"));
}

#[tokio::test]
async fn a_join_whose_ring_does_not_form_is_taken_back_on_both_sides() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start_with(&world, "n2", false, hasty()).await;
    n2.own_store.put("datacenter.cfg", "keyboard: de");
    world.cut_off("n2");

    let status = n2.join_with(&n1.token().await).await.unwrap_err();

    assert_eq!(reason(&status), "RING_TIMEOUT");
    assert!(status.message().contains("all changes on this node were rolled back"), "{}", status.message());
    assert!(status.message().contains("the member withdrew the admission"), "{}", status.message());
    assert!(!n2.is_in_cluster());
    assert_eq!(n2.identity().ca_fingerprint(), None);
    assert_eq!(JoinJournal::read(&n2.root).unwrap(), None);
    assert_eq!(n2.own_store.content("datacenter.cfg").as_deref(), Some(&b"keyboard: de"[..]));
    assert!(world.conf().node_named("n2").is_none());
    assert_eq!(backups(&n2), [""; 0], "a complete rollback needs no backup");
    assert!(!world.paths().iter().any(|path| path == "nodes/n2/pve-ssl.pem"));
}

#[tokio::test]
async fn a_failed_join_can_be_repeated_with_a_new_token() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start_with(&world, "n2", false, hasty()).await;
    world.cut_off("n2");
    n2.join_with(&n1.token().await).await.unwrap_err();
    lock(&world.cut_off).clear();
    drop(n2);

    let n2 = TestNode::start(&world, "n2", false).await;
    assert_eq!(n2.join_with(&n1.token().await).await.unwrap().node_id, 2);
}

#[tokio::test]
async fn a_node_that_was_admitted_and_never_came_may_join_again() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let token: JoinToken = n1.token().await.parse().unwrap();
    super::tokens::admit(&n1, &n2, &token).await.unwrap();
    assert_eq!(world.conf().node_named("n2").unwrap().votes, 0);
    assert!(world.paths().iter().any(|path| path == "nodes/n2/joining"));

    assert_eq!(n2.join_with(&n1.token().await).await.unwrap().node_id, 2);

    assert_eq!(world.conf().node_named("n2").unwrap().votes, 1);
    assert!(!world.paths().iter().any(|path| path == "nodes/n2/joining"));
}

#[tokio::test]
async fn a_member_without_votes_is_not_replaced_while_it_is_off() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let request =
        JoinClusterRequest { token: n1.token().await, votes: Some(0), ..JoinClusterRequest::default() };
    n2.join(request).await.unwrap();
    let before = world.conf();
    drop(n2);
    world.cut_off("n2");
    let stranger = TestNode::start(&world, "n2", false).await;

    let status = stranger.join_with(&n1.token().await).await.unwrap_err();

    assert_eq!(reason(&status), "NODE_NAME_TAKEN");
    assert_eq!(world.conf().totem.config_version, before.totem.config_version);
}

#[tokio::test]
async fn an_interrupted_join_goes_on_after_a_restart() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let token: JoinToken = n1.token().await.parse().unwrap();
    let answer = super::tokens::admit(&n1, &n2, &token).await.unwrap();
    n2.node.identity.install(&answer.certificate_pem, &answer.ca_pem).unwrap();
    let ca = n2.identity().ca_fingerprint().unwrap().to_string();
    // clusterd crashed before it reloaded any daemon.
    let note = JoinJournal {
        member: n1.address.to_string(),
        others: Vec::new(),
        ca,
        votes: 2,
        tree_set_aside: false,
    };
    note.write(&n2.root).unwrap();
    n2.node.write_conf(&answer.corosync_conf).unwrap();

    resume(&n2.node, tokio_util::sync::CancellationToken::new()).await;

    assert_eq!(world.conf().node_named("n2").unwrap().votes, 2);
    assert_eq!(JoinJournal::read(&n2.root).unwrap(), None);
}

#[tokio::test]
async fn a_token_for_another_node_is_refused_by_the_member() {
    let (world, n1) = founded().await;
    let n2 = TestNode::start(&world, "n2", false).await;
    let request = CreateTokenRequest { node_name: "n7".into(), ..CreateTokenRequest::default() };
    let token = n1.operator().create_token(request).await.unwrap().into_inner().token;
    let status = n2.join_with(&token).await.unwrap_err();
    assert_eq!(reason(&status), "TOKEN_FOREIGN_NODE");
}

#[tokio::test]
async fn a_node_whose_join_was_interrupted_does_not_adopt() {
    let node = TestNode::start(&World::new(), "n1", true).await;
    let (member, ca) = (String::new(), String::new());
    JoinJournal { member, others: vec![], ca, votes: 1, tree_set_aside: true }.write(&node.root).unwrap();

    let error = clusterd::lifecycle::adopt::adopt(&node.node, "root").await.unwrap_err();

    assert_eq!(reason(&error.into()), "JOIN_UNDER_WAY");
}

#[tokio::test]
async fn an_adoption_returns_a_warning_if_the_ssh_key_cannot_be_published() {
    let (world, n1) = founded().await;
    let adopt = async || n1.operator().adopt_ring(AdoptRingRequest {}).await.unwrap().into_inner().warnings;
    let directory = n1.root.as_path().join("root/.ssh");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("id_ed25519.pub"), "ssh-ed25519 AAAA root@n1\n").unwrap();
    world.cluster_store.mkdir("priv/authorized_keys");

    let warnings = adopt().await;

    assert!(
        matches!(&warnings[..], [one] if one.starts_with("cannot publish this node's SSH keys")),
        "{warnings:?}"
    );
    world.cluster_store.remove("priv/authorized_keys");
    assert_eq!(adopt().await, [""; 0]);
    assert_eq!(world.cluster_store.text("priv/authorized_keys").unwrap(), "ssh-ed25519 AAAA root@n1\n");
}

#[test]
fn a_nodes_default_port_is_the_one_that_addresses_without_port_get() {
    assert_eq!(NodeConfig::named("n1".parse().unwrap()).gateway_port, quorate_pki::peer::PORT);
}
