//! Gray failures: a minority is slow, lossy or unsteady for a whole run, while the majority is healthy and busy.
//!
//! These runs check P12 with [`StallChecker`](crate::checker::StallChecker), beside all other checkers. Clusters have the
//! timers of `pvecm create`. `integration/model/simulator/README.md`, "A sick minority", explains the bounds.

use std::time::Duration;

use membership_core::srp::{Pace, Params};
use quorate_types::NodeId;

use crate::{
    checker::StallLimit,
    disk::DiskSpeed,
    event::SimTime,
    fault::{Daemon, Fault, Plan},
    network::Quality,
    rng::{MILLION, Rng},
    setup::{GIGABIT, Setup},
    workload::Workload,
};

/// The cluster has formed by then, and callers begin.
const FORMED: SimTime = SimTime::from_secs(6);
/// Faults begin and end.
const BEGIN: SimTime = SimTime::from_secs(8);
const END: SimTime = SimTime::from_secs(38);
/// The allowance beyond failure detection.
const ALLOWANCE: Duration = Duration::from_millis(500);
/// The shortest one-way delay to which the ring adapts its timers.
const ADAPTED_DELAY_MS: u64 = 16;
/// Rotations from a failure until writes succeed again.
const FORMATION_ROTATIONS: u32 = 35;

/// The fault of each sick node of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ailment {
    /// Each sync takes up to this many milliseconds, also that of the ring id file. The node has outages and restarts too.
    SlowDisk(u64),
    /// Syncs hang for up to 25 s. The node has outages and restarts too.
    HungDisk,
    /// configd and quorumd get no CPU for up to this many milliseconds at a time; the ring's real-time thread does. The node
    /// has outages and restarts too.
    StarvedDaemons(u64),
    /// All daemons get no CPU for up to this many milliseconds at a time.
    StarvedNode(u64),
    /// Packets to and from the node take this many milliseconds.
    SlowLink(u64),
    /// This percentage of the packets to and from the node is lost.
    LossyLink(u32),
    /// The node's link goes down and up, for up to this many milliseconds each.
    Flapping(u64),
    /// The node is heard, but hears nothing.
    Deaf,
    /// The node hears the others, but is not heard.
    Mute,
    /// The node and one with a lower id cannot reach each other.
    BrokenPath,
    /// Its store is wiped again and again.
    WipedStore,
    /// It starts for the first time, with empty disks.
    Join,
    /// It leaves in good order and returns, again and again.
    Upgrade,
}

impl Ailment {
    /// Seeds take these in turn.
    pub const ALL: [Self; 30] = [
        Self::SlowDisk(300),
        Self::SlowDisk(5000),
        Self::HungDisk,
        Self::StarvedDaemons(100),
        Self::StarvedDaemons(3000),
        Self::StarvedNode(20),
        Self::StarvedNode(100),
        Self::StarvedNode(300),
        Self::StarvedNode(1000),
        Self::SlowLink(10),
        Self::SlowLink(30),
        Self::SlowLink(50),
        Self::SlowLink(200),
        Self::LossyLink(2),
        Self::LossyLink(10),
        Self::LossyLink(20),
        Self::LossyLink(40),
        Self::LossyLink(80),
        Self::Flapping(100),
        Self::Flapping(1000),
        Self::Flapping(4000),
        Self::Deaf,
        Self::Mute,
        Self::BrokenPath,
        Self::SlowLink(20),
        Self::LossyLink(5),
        Self::WipedStore,
        Self::Join,
        Self::Upgrade,
        Self::SlowLink(1700),
    ];

    /// The ailment of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }

    /// The longest stall that `sick` nodes may cause. They may fail one after the other, so each adds its own detection.
    ///
    /// A node behind a slow link is readmitted up to a round trip of half the longest token timeout. Writes then wait for
    /// rings that form at its pace.
    fn bound(self, params: &Params, sick: u32) -> Duration {
        let transit = match self {
            Self::SlowLink(delay)
                if delay >= ADAPTED_DELAY_MS
                    && Duration::from_millis(2 * delay)
                        <= Pace::transit_max(params).min(params.token_max() / 2) =>
            {
                Duration::from_millis(2 * delay) * sick
            }
            _ => Duration::ZERO,
        };
        (Pace::fast(params).detection_worst_case() + transit * FORMATION_ROTATIONS) * sick + ALLOWANCE
    }
}

/// The gray run of a seed; `count` fixes the number of nodes, otherwise it is 3 to 7.
///
/// # Panics
/// With fewer than three nodes, which have no minority.
#[must_use]
pub fn setup(seed: u64, count: Option<u32>) -> Setup {
    let mut rng = Rng::new(seed);
    let drawn = *rng.pick(&[3, 3, 3, 4, 5, 5, 7]);
    let count = count.unwrap_or(drawn);
    assert!(count >= 3, "a gray run needs at least three nodes");
    let base = Setup::created(count);
    let (ailment, nodes) = (Ailment::of(seed), base.nodes());
    let mut sick = nodes.clone();
    rng.shuffle(&mut sick);
    let mut sick_count = rng.between(1, u64::from(count - 1) / 2);
    if ailment == Ailment::BrokenPath {
        // Either end of the path could count as sick. The ring expels the higher id.
        sick.retain(|node| *node != nodes[0]);
        sick.push(nodes[0]);
        sick_count = 1;
    }
    let healthy = sick.split_off(sick_count as usize).into_iter().collect();
    let mut faults = Vec::new();
    for &node in &sick {
        let others = nodes.iter().copied().filter(|other| *other != node).collect();
        Planner { rng: &mut rng, faults: &mut faults, node, others }.plan(ailment);
    }
    faults.sort_by_key(|(at, _)| *at);
    // Above 64 KiB an empty replica catches up as a learner, however fast it is.
    let large_files = if matches!(ailment, Ailment::WipedStore | Ailment::Join) { rng.below(8) } else { 0 };
    let bound = ailment.bound(&base.params, sick_count as u32);
    Setup {
        stall_limit: Some(StallLimit { healthy, bound }),
        joining: sick.into_iter().filter(|_| ailment == Ailment::Join).collect(),
        direct_fetch: !rng.chance(MILLION / 4),
        bandwidth: Some(GIGABIT),
        plan: Plan { faults },
        workload: Workload::steady(&mut rng, &nodes, large_files, FORMED, END),
        safety_length: END,
        seed: rng.next_u64(),
        ..base
    }
}

/// Draws the faults of one sick node.
struct Planner<'a> {
    rng: &'a mut Rng,
    faults: &'a mut Vec<(SimTime, Fault)>,
    node: NodeId,
    others: Vec<NodeId>,
}

impl Planner<'_> {
    fn plan(&mut self, ailment: Ailment) {
        let node = self.node;
        let onset = BEGIN + self.millis(0, 2000);
        match ailment {
            Ailment::SlowDisk(most) => {
                let max = Duration::from_millis(most);
                self.faults.push((onset, Fault::Disk(node, DiskSpeed { min: max / 3, max })));
                self.interrupt(onset);
            }
            Ailment::HungDisk => {
                let span = self.millis(5000, 25_000);
                self.faults.push((onset, Fault::HangDisk(node, span)));
                self.interrupt(onset);
            }
            Ailment::StarvedDaemons(most) => {
                self.starve(onset, &[Daemon::Quorum, Daemon::Config], most);
                self.interrupt(onset);
            }
            Ailment::StarvedNode(most) => {
                self.starve(onset, &Daemon::ALL, most);
                self.sometimes_cut_off(onset);
            }
            Ailment::SlowLink(delay) => {
                let delay_max = Duration::from_millis(delay);
                self.degrade(onset, Quality { delay_min: delay_max * 4 / 5, delay_max, ..Quality::PERFECT });
                self.sometimes_cut_off(onset);
            }
            Ailment::LossyLink(percent) => {
                self.degrade(onset, Quality { loss: MILLION / 100 * percent, ..Quality::PERFECT });
                self.sometimes_cut_off(onset);
            }
            Ailment::Flapping(most) => {
                let mut at = onset;
                while at < END {
                    let up = at + self.millis(1, most);
                    self.outage(at, up);
                    at = up + self.millis(1, most);
                }
            }
            Ailment::Deaf => self.faults.push((onset, Fault::Block(self.others.clone(), vec![node]))),
            Ailment::Mute => self.faults.push((onset, Fault::Block(vec![node], self.others.clone()))),
            Ailment::BrokenPath => {
                let (own, first) = (vec![node], vec![self.others[0]]);
                self.faults.extend([
                    (onset, Fault::Block(own.clone(), first.clone())),
                    (onset, Fault::Block(first, own)),
                ]);
            }
            Ailment::WipedStore => {
                for (at, back) in self.episodes(onset) {
                    self.faults
                        .extend([(at, Fault::WipeStore(node)), (back, Fault::Start(node, Daemon::Config))]);
                }
            }
            Ailment::Join => self.faults.push((onset, Fault::Boot(node))),
            Ailment::Upgrade => {
                for (at, back) in self.episodes(onset) {
                    self.faults.extend([(at, Fault::Leave(node)), (back, Fault::Boot(node))]);
                }
            }
        }
    }

    fn millis(&mut self, least: u64, most: u64) -> Duration {
        self.rng.span(Duration::from_millis(least), Duration::from_millis(most))
    }

    /// The beginnings and ends of interruptions, some seconds apart.
    fn episodes(&mut self, onset: SimTime) -> Vec<(SimTime, SimTime)> {
        let mut episodes = Vec::new();
        let mut at = onset + self.millis(0, 2000);
        while at < END {
            let back = at + self.millis(100, 2500);
            episodes.push((at, back));
            at = back + self.millis(3000, 7000);
        }
        episodes
    }

    /// A slow member delays nobody until a ring or an epoch has to begin.
    fn interrupt(&mut self, onset: SimTime) {
        let node = self.node;
        for (at, back) in self.episodes(onset) {
            match self.rng.below(4) {
                0 => self.faults.extend([(at, Fault::Crash(node)), (back, Fault::Boot(node))]),
                1 => self.faults.extend([
                    (at, Fault::Kill(node, Daemon::Config)),
                    (back, Fault::Start(node, Daemon::Config)),
                ]),
                _ => self.outage(at, back),
            }
        }
    }

    /// In half of the runs, rings also have to form with the sick node.
    fn sometimes_cut_off(&mut self, onset: SimTime) {
        if self.rng.chance(MILLION / 2) {
            for (at, back) in self.episodes(onset) {
                self.outage(at, back);
            }
        }
    }

    fn outage(&mut self, at: SimTime, back: SimTime) {
        let (own, others) = (vec![self.node], self.others.clone());
        for (from, to) in [(own.clone(), others.clone()), (others, own)] {
            self.faults
                .extend([(at, Fault::Block(from.clone(), to.clone())), (back, Fault::Unblock(from, to))]);
        }
    }

    fn starve(&mut self, onset: SimTime, daemons: &[Daemon], most: u64) {
        let mut at = onset;
        while at < END {
            let resumed = at + self.millis(1, most);
            for &daemon in daemons {
                self.faults.push((at, Fault::Pause(self.node, daemon)));
                self.faults.push((resumed, Fault::Resume(self.node, daemon)));
            }
            at = resumed + self.millis(1, 10);
        }
    }

    fn degrade(&mut self, at: SimTime, quality: Quality) {
        for &other in &self.others {
            self.faults.push((at, Fault::Link(self.node, other, Some(quality))));
            self.faults.push((at, Fault::Link(other, self.node, Some(quality))));
        }
    }
}
