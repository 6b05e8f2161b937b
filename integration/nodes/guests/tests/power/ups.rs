//! All hosts power off at about the same time.

use std::time::{Duration, Instant};

use cluster_tests::{cli, wait};
use guest_tests::{counts, has_qemu};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_daemon::clock::since_boot;
use quorate_formats::ha::LocalLease;

use super::{cut_power, ha_guest, hosts, logs};

fn begin_power_off(node: &Node) {
    kill(Pid::from_raw(node.pid("quorate-node").expect("it runs")), Signal::SIGTERM).expect("our process");
}

/// What happens as soon as the busy host has begun to power off.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// The idle hosts lose power.
    NoQuorum,
    /// Its had dies too.
    NoAgent,
}

/// The idle hosts begin first.
async fn power_off_all(policy: &str, down: u64, fault: Fault) {
    if !has_qemu() {
        return;
    }
    let (_programs, lab) = hosts(3).await;
    let (busy, first, second) = (lab.node(1), lab.node(2), lab.node(3));
    cli::put(busy, "datacenter.cfg", &format!("ha: shutdown_policy={policy}\n")).await;
    ha_guest(busy, "100", &format!("down={down}")).await;

    first.stop().await.expect("its vote is not needed");
    begin_power_off(second);
    logs(second, "guestd", "keeping quorum for the HA guests of node 'hp1'").await;
    let began = Instant::now();
    begin_power_off(busy);
    wait::until("a lease that covers the shutdown", async || {
        let lease = std::fs::read_to_string(busy.root().run_dir().join("ha-lease")).unwrap_or_default();
        (LocalLease::parse(&lease).left(since_boot()) > Duration::from_secs(down)).then_some(()).ok_or(lease)
    })
    .await;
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
    power_off_all("conditional", 17, Fault::NoQuorum).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_every_policy_gives_the_guest_its_shutdown_time() {
    for (policy, fault) in [
        ("migrate", Fault::NoQuorum),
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
