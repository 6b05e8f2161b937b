//! Gray failures on real nodes: one sick node of three neither kills the HA guests of the others nor stalls their writes.
//!
//! [`Cluster::suffer`] checks guests, durability and reads for each fault. The tests here choose the faults and bound the latency.

mod clients;
mod cluster;
mod demotion;
pub(crate) mod disk;
mod fault;
mod learner;

use std::{
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, networks, pair, wait};
use faults::lab::filter;
use guest_tests::has_qemu;
use playground::{Mode, Node, Setup};
use quorate_formats::ha::local_lease::LEASE_MIN;

use self::{
    cluster::{Cluster, NEWCOMER, Outcome, SICK},
    fault::Fault,
};

/// What a fault may add to failure detection, and all that a replica's catching up may cost.
const MARGIN: Duration = Duration::from_millis(500);
/// The bound on a host that runs other tests meanwhile. Waiting for one slow sync or for the end of a fault exceeds it.
const LOADED_BOUND: Duration = Duration::from_millis(3500);
/// Token rotations from a failure until writes succeed again.
const FORMATION_ROTATIONS: u32 = 35;
/// The memory that configd may use besides the tree, in MiB: its code, RocksDB's write buffers and the batches in flight.
const OVERHEAD_MIB: u64 = 256;

#[tokio::test(flavor = "multi_thread")]
async fn a_sick_node_neither_kills_the_guests_of_the_others_nor_stalls_their_writes() {
    let Some(mut cluster) = Cluster::start(2).await else { return };
    let mut outcomes = Vec::new();
    for fault in [
        Fault::SlowDisk,
        Fault::HungDisk,
        Fault::SlowLink { kbit: 256 },
        Fault::LossyLink { percent: 10 },
        Fault::LossyLink { percent: 50 },
        Fault::StarvedCpu { pause_ms: 100 },
        Fault::StarvedCpu { pause_ms: 1000 },
        Fault::Flapping { phase_ms: 1000 },
        Fault::Restart,
        Fault::WipedStore,
        Fault::Join,
    ] {
        outcomes.push(cluster.suffer(fault, Duration::from_secs(4)).await);
    }
    assert_writes_within(LOADED_BOUND, &outcomes);
}

/// The tree is larger than what a learner fetches ahead of its disk, and the status file is larger than a message.
#[tokio::test(flavor = "multi_thread")]
async fn a_learner_with_a_large_ha_status_keeps_its_guest_for_longer_than_a_lease() {
    let Some(cluster) = Cluster::start(20).await else { return };
    let learner = cluster.node(2);
    learner::pad_ha_status(learner, 300_000).await;

    learner::catch_up_slowly(learner, [cluster.node(1), cluster.node(SICK)], LEASE_MIN * 3 / 2).await;

    cluster::in_sync(learner).await;
    cluster.assert_guests_untouched(Fault::WipedStore).await;
}

/// The copy takes two leases.
#[tokio::test(flavor = "multi_thread")]
async fn a_learner_among_two_nodes_costs_neither_of_them_its_lease() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = pair::with_two_node().await;
    let (source, learner) = (lab.node(1), lab.node(2));
    let before =
        tokio::join!(cluster::start_ha_guest(source, "100"), cluster::start_ha_guest(learner, "101"));
    demotion::fill_behind_slow_links(source).await;

    let started = Instant::now();
    learner::restart_without_store(learner);
    cluster::in_sync(learner).await;

    assert!(started.elapsed() > LEASE_MIN * 3 / 2, "{:?}", started.elapsed());
    lab.settled(&lab.all()).await;
    let after = demotion::guest_and_lease;
    assert_eq!((after(source, "100").await, after(learner, "101").await), before);
}

/// The buffer holds 20 KB, and a packet of the ring has 64 KiB for each of three recipients.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_file_passes_a_link_with_a_small_buffer() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(4).await;
    let (writer, content) = (lab.node(1), vec![b'x'; 300_000]);
    fault::tc(writer, "qdisc add dev eth0 root tbf rate 8mbit burst 4kb limit 20kb").await;

    let started = Instant::now();
    clients::Store::of(writer).put("large", content.clone()).await.expect("the write is acknowledged");

    println!("the write took {:?}", started.elapsed());
    lab.settled(&lab.all()).await;
    for node in lab.all() {
        assert!(cli::done(node, &["cfg", "get", "large"]).await.as_bytes() == content, "{}", node.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pvecm_status_names_a_quarantined_node_on_both_sides_until_it_recovers() {
    if !networks::possible() {
        return;
    }
    let setup = Setup { nodes: 3, mode: Mode::Netns, ..Setup::default() };
    let lab = Lab::stopped(&setup, &playground::bin_dir().expect("the test has a path")).await;
    tokio::try_join!(lab.node(1).start(), lab.node(2).start(), lab.node(SICK).start())
        .expect("the nodes start");
    cli::done(lab.node(1), &["create", "lab"]).await;
    lab.join(lab.node(2)).await;
    lab.join(lab.node(SICK)).await;
    lab.settled(&lab.all()).await;
    let warns = async |expected: bool| {
        for node in [lab.node(1), lab.node(SICK)] {
            wait::until(&format!("pvecm status on {}", node.name()), async || {
                let stderr = cli::pvecm(node, &["status"]).await.err;
                if stderr.contains("node 'hp3' is quarantined") == expected { Ok(()) } else { Err(stderr) }
            })
            .await;
        }
    };

    filter(lab.node(SICK), "iifname \"eth0\" numgen random mod 100 < 60 drop;", "").await.unwrap();
    warns(true).await;
    cli::put(lab.node(1), "beside-a-lossy-node", "written\n").await;

    filter(lab.node(SICK), "", "").await.unwrap();
    lab.settled(&lab.all()).await;
    warns(false).await;
}

/// Each fault lasts for two HA leases.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: five minutes, and needs an idle host"]
async fn long_gray_failures_stall_writes_for_at_most_failure_detection_and_half_a_second_except_on_a_slow_link()
 {
    let Some(mut cluster) = Cluster::start(2).await else { return };
    let bound = cluster.failure_detection().await + MARGIN;
    let mut outcomes = Vec::new();
    for fault in [
        Fault::SlowDisk,
        Fault::HungDisk,
        Fault::SlowLink { kbit: 1024 },
        Fault::SlowLink { kbit: 64 },
        Fault::LossyLink { percent: 10 },
        Fault::LossyLink { percent: 50 },
        // Below and above the token timeout.
        Fault::StarvedCpu { pause_ms: 200 },
        Fault::StarvedCpu { pause_ms: 1000 },
        Fault::Flapping { phase_ms: 400 },
        Fault::Flapping { phase_ms: 1500 },
        Fault::Restart,
        Fault::WipedStore,
        Fault::Join,
    ] {
        outcomes.push(cluster.suffer(fault, Duration::from_secs(20)).await);
    }
    assert_writes_within(bound, &outcomes);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: needs an idle host"]
async fn long_catching_up_with_100_mib_stalls_no_write_and_needs_memory_for_one_tree() {
    catch_up(100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: needs an idle host, 8 GiB of memory and 12 GiB of disk"]
async fn long_catching_up_with_1_gib_stalls_no_write_and_needs_memory_for_one_tree() {
    catch_up(1024).await;
}

/// A wiped node and then a new node copy a tree of this size.
async fn catch_up(tree_mib: u64) {
    let Some(mut cluster) = Cluster::start(tree_mib).await else { return };
    cluster.stop_sick_node().await;
    let (mut outcomes, mut peaks) = (Vec::new(), Vec::new());
    for (fault, learner) in [(Fault::WipedStore, SICK), (Fault::Join, NEWCOMER)] {
        outcomes.push(cluster.suffer(fault, Duration::ZERO).await);
        let peak = peak_memory_mib(cluster.node(learner));
        println!("{fault}: configd peaked at {peak} MiB for a tree of {tree_mib} MiB");
        peaks.push(peak);
    }
    assert_writes_within(MARGIN, &outcomes);
    let limit = tree_mib + OVERHEAD_MIB;
    assert!(peaks.iter().all(|peak| *peak <= limit), "the learners used {peaks:?} MiB, more than {limit}");
}

/// The highest resident set size of a node's configd since it started.
fn peak_memory_mib(node: &Node) -> u64 {
    let pid = node.pid("configd").expect("configd runs");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("configd runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|kib| kib.trim().parse::<u64>().ok()).expect("Linux reports VmHWM in kB") / 1024
}

/// A node on a slow link stays a member so that its guests survive. Writes may then also wait for a ring to form at its pace.
fn assert_writes_within(bound: Duration, outcomes: &[Outcome]) {
    let late = outcomes.iter().filter_map(|outcome| {
        let bound = bound + outcome.fault.queueing_delay() * FORMATION_ROTATIONS;
        (outcome.writes.longest >= bound).then(|| format!("{outcome}; allowed: {bound:?}"))
    });
    let late: Vec<String> = late.collect();
    assert!(late.is_empty(), "writes on a healthy node took too long:\n{}", late.join("\n"));
}
