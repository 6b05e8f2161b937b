//! A node leaves its cluster and goes on alone.

use clusterd::lifecycle::{
    journal::Journal as _,
    separate::journal::{self, SeparationJournal},
};
use quorate_pki::{
    ca::ClusterCa,
    paths::{CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::gateway::v1::{CreateClusterRequest, SeparateNodeRequest, SeparateNodeResponse};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::testing::{TestNode, World, pair, reason};

async fn separate(node: &TestNode, force: bool, validate_only: bool) -> Result<SeparateNodeResponse, Status> {
    let request = SeparateNodeRequest { force, validate_only };
    node.operator().separate_node(request).await.map(tonic::Response::into_inner)
}

fn own_paths(node: &TestNode) -> Vec<String> {
    node.own_store.paths()
}

fn text(node: &TestNode, path: &str) -> String {
    node.own_store.text(path).unwrap_or_else(|| panic!("there is no {path}"))
}

#[tokio::test]
async fn a_separated_node_keeps_its_guests_and_nothing_of_the_cluster() {
    let (world, _n1, n2) = pair().await;
    for (path, content) in [
        ("nodes/n2/lxc/102.conf", "cores: 1\n"),
        ("nodes/n1/lxc/101.conf", "cores: 1\n"),
        ("priv/lease/101", "node: n1\nsince: 1\n"),
        ("priv/known_hosts", "n1 ssh-rsa AAAA\nn2 ssh-rsa BBBB\n"),
        ("datacenter.cfg", "keyboard: de\n"),
    ] {
        world.cluster_store.put(path, content);
    }
    n2.token().await;
    let before = world.paths();

    let plan = separate(&n2, false, true).await.unwrap();
    assert!(plan.steps.iter().any(|step| step.contains("101 (n1)")), "{:?}", plan.steps);
    assert!(plan.warnings.iter().any(|warning| warning.contains("loses its quorum")), "{:?}", plan.warnings);
    assert!(n2.is_in_cluster(), "nothing was changed");

    let done = separate(&n2, false, false).await.unwrap();

    assert_eq!((done.cluster_name.as_str(), done.node_name.as_str()), ("demo", "n2"));
    assert!(!n2.is_in_cluster() && !n2.root.authkey().exists());
    assert_eq!(n2.identity().ca_fingerprint(), None);
    let kept = [
        "datacenter.cfg",
        "firewall",
        "mapping",
        "nodes",
        "nodes/n2",
        "nodes/n2/lxc",
        "nodes/n2/lxc/102.conf",
        "nodes/n2/openvz",
        "nodes/n2/priv",
        "nodes/n2/qemu-server",
        "priv/acme",
        // It holds the records of the guests' creation.
        "priv/quorate",
        "sdn",
        "virtual-guest",
    ];
    let (mut left, others) = (own_paths(&n2), ["priv", "priv/known_hosts", "priv/lease"]);
    left.retain(|path| !others.contains(&path.as_str()));
    assert_eq!(left, kept);
    assert_eq!(text(&n2, "priv/known_hosts"), "n2 ssh-rsa BBBB\n");
    assert_eq!(world.paths(), before, "the cluster's tree is as it was");
    assert_eq!(reason(&separate(&n2, false, false).await.unwrap_err()), "NOT_IN_CLUSTER");
}

#[tokio::test]
async fn disks_on_storages_that_the_cluster_goes_on_using_keep_a_node_unless_forced() {
    let (world, _n1, n2) = pair().await;
    world.cluster_store.put("storage.cfg", "nfs: nas\n\tpath /mnt/nas\n");
    world.cluster_store.put("nodes/n2/qemu-server/102.conf", "scsi0: nas:102/a.raw\n");

    let refused = separate(&n2, false, false).await.unwrap_err();
    assert_eq!(reason(&refused), "DISKS_SHARED");
    assert!(refused.message().contains("102 (nas)") && n2.is_in_cluster(), "{}", refused.message());

    let done = separate(&n2, true, false).await.unwrap();
    assert!(done.warnings[0].contains("share these storages: nas"), "{:?}", done.warnings);
    assert!(!n2.is_in_cluster());
}

#[tokio::test]
async fn guests_that_the_cluster_would_start_elsewhere_keep_a_node_in_any_case() {
    let (world, _n1, n2) = pair().await;
    let put = |path: &str, text: &'static str| world.cluster_store.put(path, text);
    put("ha/resources.cfg", "vm: 101\n\tstate started\n\nvm: 102\n\tstate started\n");
    put("nodes/n1/qemu-server/101.conf", "memory: 64\n");
    put("nodes/n2/qemu-server/102.conf", "memory: 64\n");

    let refused = separate(&n2, true, false).await.unwrap_err();

    assert_eq!(reason(&refused), "HA_GUESTS");
    assert!(
        refused.message().contains("still run here: vm:102;") && n2.is_in_cluster(),
        "{}",
        refused.message()
    );
    put("ha/resources.cfg", "vm: 101\n\tstate started\n");
    separate(&n2, true, false).await.unwrap();
}

#[tokio::test]
async fn what_was_interrupted_is_completed_before_the_node_is_in_another_cluster() {
    let (_world, _n1, n2) = pair().await;
    // clusterd crashed after leaving the ring, before it cleaned up the store.
    SeparationJournal { cluster: "demo".into() }.write(&n2.root).unwrap();
    n2.node.remove_conf().unwrap();
    n2.node.reload_config(false).await.unwrap();
    let create = CreateClusterRequest { cluster_name: "mine".into(), ..CreateClusterRequest::default() };
    let refused = n2.operator().create_cluster(create).await.unwrap_err();
    assert_eq!(reason(&refused), "SEPARATED_IN_PART");

    journal::resume(&n2.node, CancellationToken::new()).await;

    assert_eq!(SeparationJournal::read(&n2.root).unwrap(), None);
    assert_eq!(n2.identity().ca_fingerprint(), None);
    assert!(!own_paths(&n2).iter().any(|path| path.starts_with("nodes/n1") || path == "corosync.conf"));
}

#[tokio::test]
async fn a_new_cluster_takes_over_no_keys_of_the_one_before() {
    // given: a node that was separated by hand
    let world = World::new();
    let node = TestNode::start(&world, "n1", true).await;
    let old = ClusterCa::create("old", std::time::SystemTime::now()).unwrap();
    let put = |path: &str, text: &str| world.cluster_store.put(path, text);
    put(CA_CERTIFICATE, old.certificate_pem());
    put(CA_KEY, &old.key_pem());
    put("priv/corosync.key", "config_version: 3\nkey: 00\n");
    put("priv/quorate/tokens/1", "{}");

    node.create().await.unwrap();

    assert_ne!(text(&node, CA_CERTIFICATE), old.certificate_pem());
    assert!(!own_paths(&node).iter().any(|path| path == "priv/corosync.key" || path.contains("tokens")));
}
