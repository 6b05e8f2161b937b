//! Power failures in a two-node cluster with a QDevice, while hp1 runs release 0.2.0 and hp2 is upgraded.
//!
//! See `docs/guide/upgrade.md`, "While a node runs 0.2.0".

use std::fs;

use cluster_tests::{Lab, cli, networks, pair, qdevice, wait};
use compat_tests::{
    nodes,
    release::{Release, current_programs},
};
use playground::{Node, votes::members};
use quorate_proto::quorum::v1::{QuorumDevice, quorum_device::Vote};
use tokio::process::Child;

/// The paths of all acknowledged writes. Each file contains its own path.
#[derive(Default)]
struct Writes(Vec<&'static str>);

impl Writes {
    async fn put(&mut self, node: &Node, path: &'static str) {
        cli::put(node, path, &format!("{path}\n")).await;
        self.0.push(path);
    }

    async fn assert_on(&self, node: &Node) {
        for path in &self.0 {
            assert_eq!(cli::done(node, &["cfg", "get", path]).await, format!("{path}\n"), "{}", node.name());
        }
    }
}

struct Pair {
    lab: Lab,
    old: Node,
    upgraded: Node,
    _qnetd: Child,
}

impl Pair {
    /// Forms the cluster with 0.2.0 on both nodes; `None` if this host cannot run it.
    async fn released() -> Option<Self> {
        if !networks::possible() {
            return None;
        }
        let lab = nodes::isolated(&Release { commit: "4a7987d".into() }.programs()).await;
        nodes::start(&lab).await;
        let qnetd = pair::form_with_qdevice(&lab).await;
        let (old, upgraded) = (lab.node(1).clone(), lab.node(2).with_bin_dir(&current_programs()));
        Some(Self { lab, old, upgraded, _qnetd: qnetd })
    }

    /// Upgrades hp2 while hp1 is online.
    async fn upgrade(&self, writes: &mut Writes) {
        self.lab.settled(&[&self.old, &self.upgraded]).await;
        writes.put(&self.old, "before-the-upgrade").await;
        self.upgraded.stop().await.expect("the daemons stop");
        self.rejoin(&self.upgraded, writes).await;
    }

    /// Cuts a node's power, and waits until the other one can write alone.
    async fn fail_over(&self, failed: &Node, survivor: &Node) {
        power_off(failed).await;
        self.lab.settled(&[survivor]).await;
    }

    /// Boots a node beside the running one, and checks that both have every acknowledged write.
    async fn rejoin(&self, node: &Node, writes: &Writes) {
        node.start().await.expect("the daemons start");
        let both = [&self.old, &self.upgraded];
        for node in both {
            qdevice::until(node, &[1, 2], Vote::Granted).await;
        }
        // Release 0.2.0 has no witness state.
        qdevice::until_witness(&self.upgraded).await;
        self.lab.settled(&both).await;
        for node in both {
            writes.assert_on(node).await;
        }
    }
}

async fn power_off(node: &Node) {
    node.kill(None).await.expect("the node runs");
}

/// The number of corosync.conf changes that a node will no longer roll back.
fn confirmed_changes(node: &Node) -> usize {
    let log = fs::read_to_string(node.log("configd")).expect("a log");
    log.matches("the ring works with the new corosync.conf").count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.2.0"]
async fn long_either_node_of_a_mixed_pair_writes_alone_and_a_stale_upgraded_node_waits() {
    let Some(cluster) = Pair::released().await else { return };
    let (old, upgraded, mut writes) = (&cluster.old, &cluster.upgraded, Writes::default());
    cluster.upgrade(&mut writes).await;

    for (failed, survivor, path) in [(old, upgraded, "upgraded-alone"), (upgraded, old, "old-alone")] {
        cluster.fail_over(failed, survivor).await;
        writes.put(survivor, path).await;
        cluster.rejoin(failed, &writes).await;
    }

    // The upgraded node misses a write and boots first. It must wait even without `wait_for_all`.
    cluster.fail_over(upgraded, old).await;
    writes.put(old, "missed-by-upgraded").await;
    power_off(old).await;
    qdevice::start_stale(upgraded).await;
    cluster.rejoin(old, &writes).await;

    // As the last writer, it continues alone after a reboot.
    cluster.fail_over(old, upgraded).await;
    writes.put(upgraded, "before-the-reboot").await;
    power_off(upgraded).await;
    upgraded.start().await.expect("the daemons start");
    cluster.lab.settled(&[upgraded]).await;
    writes.put(upgraded, "after-the-reboot").await;
    cluster.rejoin(old, &writes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.2.0"]
async fn long_with_wait_for_all_a_stale_node_of_either_release_undoes_no_write() {
    let Some(cluster) = Pair::released().await else { return };
    let (old, upgraded, mut writes) = (&cluster.old, &cluster.upgraded, Writes::default());
    let confirmed = [old, upgraded].map(|node| (node, confirmed_changes(node)));
    pair::enable_quorum_option(old, "wait_for_all").await;
    for (node, before) in confirmed {
        wait::until("wait_for_all is confirmed", async || {
            (confirmed_changes(node) > before).then_some(()).ok_or(node.name())
        })
        .await;
    }
    cluster.upgrade(&mut writes).await;

    for (stale, survivor, path) in [(old, upgraded, "missed-by-old"), (upgraded, old, "missed-by-upgraded")] {
        cluster.fail_over(stale, survivor).await;
        writes.put(survivor, path).await;
        power_off(survivor).await;

        stale.start().await.expect("the daemons start");
        // Release 0.2.0 gets the vote, and an upgraded node does not request it.
        let status = wait::votes_until(stale, "the stale node's final vote", |status| {
            let is_final = |it: &QuorumDevice| it.vote() == Vote::Granted || it.error.contains("only on hp1");
            members(status).len() == 1 && status.device.as_ref().is_some_and(is_final)
        })
        .await;
        assert!(!status.quorate, "{status:?}");
        let result = cli::pipe(stale, "stale\n", &["cfg", "put", path]).await;
        assert!(result.err.starts_with("error["), "{result:?}");
        cluster.rejoin(survivor, &writes).await;
    }
}
