//! The gray failures. Each one is injected into the sick node, lasts for a while, and is removed again.

use std::{
    fmt, fs,
    time::{Duration, Instant},
};

use cluster_tests::Lab;
use faults::lab::filter;
use guest_tests::run_ok;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use tokio::time::sleep;

use super::{
    cluster::{NEWCOMER, SICK},
    disk::with_sync_delay,
};

/// The time that each sync of a slow disk takes.
const SLOW_SYNC: Duration = Duration::from_secs(5);
/// A network outage that is long enough for the ring to drop the node.
const OUTAGE: Duration = Duration::from_millis(1500);
/// How long a starved process runs between two pauses.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// A failure of the sick node, or a change to the cluster that must be as harmless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Each sync takes 5 s. A network outage forces the replica to synchronize meanwhile.
    SlowDisk,
    /// No sync returns.
    HungDisk,
    /// The link carries this many kbit/s in each direction.
    SlowLink { kbit: u32 },
    /// The link loses this share of its packets in each direction.
    LossyLink { percent: u32 },
    /// All daemons run for 20 ms after each pause.
    StarvedCpu { pause_ms: u64 },
    /// The link is down and up in turn, each for this long.
    Flapping { phase_ms: u64 },
    /// The daemons restart as in an upgrade.
    Restart,
    /// The node loses power, unless it is off, and boots without its store.
    WipedStore,
    /// A fourth node joins.
    Join,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SlowDisk => write!(f, "slow disk and outage"),
            Self::HungDisk => write!(f, "hung disk"),
            Self::SlowLink { kbit } => write!(f, "link of {kbit} kbit/s"),
            Self::LossyLink { percent } => write!(f, "link with {percent} % loss"),
            Self::StarvedCpu { pause_ms } => write!(f, "CPU pauses of {pause_ms} ms"),
            Self::Flapping { phase_ms } => write!(f, "flapping every {phase_ms} ms"),
            Self::Restart => write!(f, "restart"),
            Self::WipedStore => write!(f, "wiped store"),
            Self::Join => write!(f, "join"),
        }
    }
}

impl Fault {
    /// The longest delay in the link's queue, which holds 200 ms of traffic and a burst of 2 KiB.
    pub(super) fn queueing_delay(self) -> Duration {
        match self {
            Self::SlowLink { kbit } => Duration::from_millis(200 + 2048 * 8 / u64::from(kbit)),
            _ => Duration::ZERO,
        }
    }

    /// Injects the fault and removes it after `duration`. A restart, a wipe and a join take their own time.
    pub(super) async fn inject(self, lab: &Lab, duration: Duration) {
        let node = lab.node(SICK);
        let end = Instant::now() + duration;
        match self {
            Self::SlowDisk => {
                let outage_and_return = async {
                    outage(lab, OUTAGE).await;
                    sleep(duration + SLOW_SYNC).await;
                };
                with_sync_delay(node, SLOW_SYNC, outage_and_return).await;
            }
            Self::HungDisk => with_sync_delay(node, Duration::from_secs(3600), sleep(duration)).await,
            Self::SlowLink { kbit } => {
                // Outgoing packets queue for up to 200 ms. Incoming ones have no queue, so the excess is dropped.
                tc(node, &format!("qdisc add dev eth0 root tbf rate {kbit}kbit burst 2kb latency 200ms"))
                    .await;
                let excess = format!("iifname \"eth0\" limit rate over {} bytes/second drop;", kbit * 125);
                with_filter(node, &excess, duration).await;
                tc(node, "qdisc del dev eth0 root").await;
            }
            Self::LossyLink { percent } => {
                // Lost on arrival: a packet that is dropped on its way out would fail the sender's call.
                let loss = format!("numgen random mod 100 < {percent} drop;");
                let from_sick = format!("ip saddr {} {loss}", node.address());
                let to_sick = format!("iifname \"eth0\" {loss}");
                tokio::join!(
                    with_filter(lab.node(1), &from_sick, duration),
                    with_filter(lab.node(2), &from_sick, duration),
                    with_filter(node, &to_sick, duration),
                );
            }
            Self::StarvedCpu { pause_ms } => {
                while Instant::now() < end {
                    pause(node, Duration::from_millis(pause_ms)).await;
                    sleep(TIME_SLICE).await;
                }
            }
            Self::Flapping { phase_ms } => {
                while Instant::now() < end {
                    outage(lab, Duration::from_millis(phase_ms)).await;
                    sleep(Duration::from_millis(phase_ms)).await;
                }
            }
            Self::Restart => {
                node.stop().await.expect("the daemons stop");
                node.start().await.expect("the daemons start");
            }
            Self::WipedStore => {
                node.kill(None).await.expect("the node can be killed");
                fs::remove_dir_all(node.root().state_dir("configd")).expect("it has a store");
                node.start().await.expect("the node starts");
            }
            Self::Join => {
                lab.node(NEWCOMER).start().await.expect("the node starts");
                lab.join(lab.node(NEWCOMER)).await;
            }
        }
    }
}

/// Cuts the sick node off for a while.
async fn outage(lab: &Lab, duration: Duration) {
    let groups = "hp1,hp2,hp4/hp3".parse().expect("a partition");
    lab.playground().partition(&groups).expect("root may do this");
    sleep(duration).await;
    lab.playground().heal().expect("root may do this");
}

/// Applies an nftables rule to the packets that a node receives, for a while.
async fn with_filter(node: &Node, rule: &str, duration: Duration) {
    filter(node, rule, "").await.expect("nft accepts the rule");
    sleep(duration).await;
    filter(node, "", "").await.expect("nft removes the rule");
}

pub(super) async fn tc(node: &Node, arguments: &str) {
    run_ok(node, "tc", &arguments.split(' ').collect::<Vec<_>>()).await;
}

/// Stops a node's daemons and their supervisor for a while.
async fn pause(node: &Node, duration: Duration) {
    let names = [quorate_node::NAME].into_iter().chain(quorate_node::DAEMONS);
    let processes: Vec<Pid> = names.filter_map(|name| node.pid(name)).map(Pid::from_raw).collect();
    assert!(!processes.is_empty(), "{} has no daemons", node.name());
    // The supervisor may have replaced a daemon since.
    let signal = |signal: Signal| processes.iter().for_each(|process| _ = kill(*process, signal));
    signal(Signal::SIGSTOP);
    sleep(duration).await;
    signal(Signal::SIGCONT);
}
