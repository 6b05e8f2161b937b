//! All hosts power off at about the same time.

use std::{
    fmt::Debug,
    fs,
    ops::RangeBounds,
    time::{Duration, Instant},
};

use cluster_tests::{cli, pair, wait};
use guest_tests::{counted, counts, has_qemu, pid, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_daemon::clock::since_boot;
use quorate_formats::ha::LocalLease;

use super::{cut_power, ha_guest, hosts, logs};
use crate::strays::is_alive;

fn begin_power_off(node: &Node) {
    kill(Pid::from_raw(node.pid("quorate-node").expect("it runs")), Signal::SIGTERM).expect("our process");
}

/// Waits until the time that remains of a node's local lease is in `range`, in seconds.
async fn lease_is(node: &Node, range: impl RangeBounds<u64> + Debug) {
    wait::until(&format!("a lease of {range:?} s"), async || {
        let lease = fs::read_to_string(node.root().run_dir().join("ha-lease")).unwrap_or_default();
        range.contains(&LocalLease::parse(&lease).left(since_boot()).as_secs()).then_some(()).ok_or(lease)
    })
    .await;
}

/// The fault that is injected into the shutdown of the host with the HA guest.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// The idle hosts lose power.
    NoQuorum,
    /// As `NoQuorum`, after the busy host's had has died before extending its lease.
    EarlyCrash,
    /// As `EarlyCrash`, and the had that replaces it dies after extending the lease.
    NoAgent,
}

/// Powers three hosts off, the idle ones first, and checks that the HA guest runs for its `down` time.
async fn power_off_all(policy: &str, down: u64, fault: Fault) {
    if !has_qemu() {
        return;
    }
    let (programs, lab) = hosts(3).await;
    let (busy, first, second) = (lab.node(1), lab.node(2), lab.node(3));
    cli::put(busy, "datacenter.cfg", &format!("ha: shutdown_policy={policy}\n")).await;
    ha_guest(busy, "100", &format!("down={down}")).await;

    first.stop().await.expect("its vote is not needed");
    begin_power_off(second);
    logs(second, "guestd", "keeping quorum for the HA guests of node 'hp1'").await;
    let crash = programs.path().join("crash-had");
    if matches!(fault, Fault::EarlyCrash | Fault::NoAgent) {
        fs::write(&crash, "").expect("our file");
    }
    let began = Instant::now();
    begin_power_off(busy);
    lease_is(busy, down + 1..).await;
    assert!(!crash.exists(), "had has not crashed");
    if fault != Fault::None {
        cut_power(&[second]).await;
    }
    if fault == Fault::NoAgent {
        busy.kill(Some("had")).await.expect("it waits for the guest");
    }

    let (mut count, mut ran_for) = (0, Duration::ZERO);
    let is_off = wait::within("the host to stop", Duration::from_secs(down + 120), async || {
        let now = counts(busy, "100").len();
        if now > std::mem::replace(&mut count, now) {
            ran_for = began.elapsed();
        }
        busy.pid("quorate-node").map_or(Ok(()), Err)
    });
    is_off.await;
    assert!(ran_for + Duration::from_secs(3) >= Duration::from_secs(down), "the guest ran for {ran_for:?}");
    wait::until("the last vote to leave", async || second.pid("quorate-node").map_or(Ok(()), Err)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ha_guest_gets_its_shutdown_time_without_quorum() {
    power_off_all("conditional", 17, Fault::EarlyCrash).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_two_node_the_lease_covers_the_shutdown_and_the_failover_needs_no_override() {
    if !has_qemu() {
        return;
    }
    let (_programs, lab) = hosts(2).await;
    let (busy, peer) = (lab.node(1), lab.node(2));
    pair::enable_two_node(&lab).await;
    ha_guest(busy, "100", "down=900").await;
    let qemu = pid(busy, "100").await;

    begin_power_off(busy);
    lease_is(busy, 900..).await;
    cut_power(&[peer]).await;
    lease_is(busy, 800..).await;
    peer.start().await.expect("the node starts");
    lease_is(busy, 900..).await;
    // The peer starts no guest before it has seen a renewal with a later timestamp than at the nodes' meeting.
    for _ in 0..2 {
        let timestamp = async || {
            let status = cli::done(peer, &["cfg", "get", "nodes/hp1/lrm_status"]).await;
            serde_json::from_str::<serde_json::Value>(&status).expect("JSON")["timestamp"].as_u64()
        };
        let old = timestamp().await;
        wait::until("a renewal", async || (timestamp().await != old).then_some(()).ok_or("none")).await;
    }
    counted(busy, "100", 3).await;
    assert!(is_alive(qemu) && counts(peer, "100").is_empty());

    // The guest completes its shutdown.
    kill(Pid::from_raw(qemu), Signal::SIGTERM).expect("our process");
    wait::until("the host to stop", async || busy.pid("quorate-node").map_or(Ok(()), Err)).await;
    status_is(peer, "100", "running").await;
    counted(peer, "100", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_every_policy_gives_the_guest_its_shutdown_time() {
    for (policy, fault) in [
        ("conditional", Fault::NoQuorum),
        ("migrate", Fault::NoQuorum),
        ("migrate", Fault::EarlyCrash),
        ("migrate", Fault::None),
        ("freeze", Fault::NoQuorum),
        ("failover", Fault::None),
    ] {
        power_off_all(policy, 20, fault).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_a_shutdown_may_outlast_the_longest_regular_lease() {
    power_off_all("failover", 130, Fault::NoQuorum).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes eleven minutes"]
async fn long_a_shutdown_may_outlast_had_by_over_ten_minutes() {
    power_off_all("failover", 630, Fault::NoAgent).await;
}
