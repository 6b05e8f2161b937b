//! Nodes that write without a majority keep their HA leases while far-behind nodes return.

use std::time::{Duration, Instant};

use cluster_tests::{Lab, cli, networks, pair, wait};
use guest_tests::{has_qemu, pid};
use nix::sys::signal::{Signal, kill};
use playground::Node;
use quorate_client::{ConfigStore, Transaction};
use quorate_formats::ha::local_lease::LEASE_MIN;

use super::{clients::Writer, cluster, fault, learner};

/// The age of a lease at its renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Writes 20 MiB, and slows the node's links so that a copy takes two leases.
pub(super) async fn fill_behind_slow_links(node: &Node) {
    cluster::fill(node, 20).await;
    let nics = guest_tests::run_ok(node, "ip", &["-brief", "link"]).await;
    for nic in ["eth0", "eth1"].into_iter().filter(|nic| nics.contains(nic)) {
        fault::tc(node, &format!("qdisc add dev {nic} root tbf rate 8mbit burst 32kb latency 50ms")).await;
    }
}

/// A guest's process, and the epoch of its node's lease.
pub(super) async fn guest_and_lease(node: &Node, vmid: &str) -> (i32, u64) {
    (pid(node, vmid).await, cluster::lease_epoch(node).await)
}

/// Waits for the nodes to be in sync while `survivor` writes. Checks the longest write, and that all nodes have every one.
async fn catch_up_during_writes(
    lab: &Lab,
    survivor: &Node,
    pause_max: Duration,
    event: impl Future<Output = ()>,
) {
    let mut writer = Writer::start(survivor, "writes");
    writer.progress(1).await;
    let started = Instant::now();
    event.await;
    for node in lab.all() {
        cluster::in_sync(node).await;
    }
    let (took, writes) = (started.elapsed(), writer.stop().await);
    println!("in sync after {took:?}; the longest write took {:?}", writes.longest);
    assert!(writes.longest < pause_max, "{:?}: {:?}", writes.longest, writes.errors.last());
    lab.settled(&lab.all()).await;
    for node in lab.all() {
        writes.assert_stored_on(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a minute, and needs an idle host"]
async fn long_a_survivor_keeps_its_lease_if_its_configd_restarts_during_the_copy() {
    assert!(has_qemu() && networks::possible());
    let lab = pair::with_two_node().await;
    let (source, returning) = (lab.node(1), lab.node(2));
    let before = cluster::start_ha_guest(source, "100").await;
    fill_behind_slow_links(source).await;
    learner::restart_without_store(returning);
    wait::until("a learner", async || learner::is_learner(returning).await).await;

    catch_up_during_writes(&lab, source, LEASE_MIN / 2, async {
        kill(learner::process(source, "configd"), Signal::SIGKILL).expect("it runs");
    })
    .await;

    assert_eq!(guest_and_lease(source, "100").await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a minute, and needs an idle host"]
async fn long_an_overriding_node_keeps_its_lease_while_four_far_behind_nodes_return() {
    assert!(has_qemu() && networks::possible());
    let lab = Lab::cluster_apart(5).await;
    let (survivor, others) = (lab.node(1), &lab.all()[1..]);
    for node in others {
        node.kill(None).await.expect("it runs");
    }
    wait::votes_until(survivor, "hp1 is alone", |votes| votes.ring_present && votes.total_votes == 1).await;
    cli::done(survivor, &["expected", "1", "--yes"]).await;
    let before = cluster::start_ha_guest(survivor, "100").await;
    fill_behind_slow_links(survivor).await;

    catch_up_during_writes(&lab, survivor, LEASE_MIN / 2, async {
        for node in others {
            node.start().await.expect("it starts");
        }
    })
    .await;

    assert_eq!(guest_and_lease(survivor, "100").await, before);
}

/// The wiped node verifies and stores the index of all files within a round.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a minute, and needs an idle host"]
async fn long_a_wiped_node_with_250_000_files_pauses_writes_for_less_than_a_lease() {
    assert!(networks::possible());
    let lab = pair::with_two_node().await;
    let store = ConfigStore::local(lab.node(1).root());
    for directory in 0..1000 {
        cli::done(lab.node(1), &["cfg", "mkdir", &format!("many{directory}")]).await;
        let mut transaction = Transaction::default();
        for file in 0..250 {
            transaction.put(format!("many{directory}/{file}"), "x", None);
        }
        store.transact(transaction).await.expect("a healthy cluster accepts writes");
    }

    catch_up_during_writes(&lab, lab.node(1), LEASE_MIN - RENEWAL_INTERVAL, async {
        learner::restart_without_store(lab.node(2));
    })
    .await;
}
