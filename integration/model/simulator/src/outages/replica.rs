//! One of two nodes is in the ring without a replica. The other must continue, and may then lose power.
//!
//! The store checker requires one history throughout, also with `two_node`.

use std::time::Duration;

use qdevice_core::Algorithm;
use quorate_types::NodeId;

use super::Story;
use crate::{
    fault::{Daemon, Fault},
    rng::Rng,
    setup::{Override, QuorumOptions, Setup, ring_votes},
    simulation::Options,
};

const SECOND: Duration = Duration::from_secs(1);

/// The reason why one of two nodes may continue alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pair {
    /// A QDevice.
    Device(Algorithm),
    /// `two_node`.
    TwoNode,
    /// The operator overrides the expected votes while the other node is off.
    Override,
}

/// The reason why a member of the ring has no replica in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    /// The node reboots, and its configd starts late.
    LateStart,
    /// configd is killed, and stays down.
    Down,
    /// The node's disk hangs.
    HungDisk,
}

/// An override covers only a late start: once both replicas have met, each write needs both again.
const FAULTS: [(Pair, Absence); 10] = [
    (Pair::Device(Algorithm::Ffsplit), Absence::LateStart),
    (Pair::TwoNode, Absence::Down),
    (Pair::Device(Algorithm::Lms), Absence::HungDisk),
    (Pair::Override, Absence::LateStart),
    (Pair::Device(Algorithm::Ffsplit), Absence::Down),
    (Pair::TwoNode, Absence::HungDisk),
    (Pair::Device(Algorithm::Lms), Absence::LateStart),
    (Pair::Device(Algorithm::Ffsplit), Absence::HungDisk),
    (Pair::TwoNode, Absence::LateStart),
    (Pair::Device(Algorithm::Lms), Absence::Down),
];

/// The story of a seed of `simulate --outages --absent-replica`. The seed also draws the victim and the times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaCase {
    /// The cluster.
    pub pair: Pair,
    /// The fault.
    pub absence: Absence,
    /// Whether the healthy node loses power before the stale replica returns.
    pub loses_writer: bool,
}

impl ReplicaCase {
    /// This many consecutive seeds cover all cases.
    pub const COUNT: u64 = 2 * FAULTS.len() as u64;
    /// The longest time for which the healthy node may not write. A replica with a hung disk leaves after 4 s.
    pub(crate) const STALL_MAX: Duration = Duration::from_secs(6);
    /// The seconds for which the stale replica runs alone. The QNetd server drops the other node well within them.
    pub(crate) const ALONE: u32 = 30;

    /// The case of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let (pair, absence) = FAULTS[(seed % Self::COUNT / 2) as usize];
        Self { pair, absence, loses_writer: !seed.is_multiple_of(2) }
    }

    /// The first seed of this case.
    ///
    /// # Panics
    /// If an override is combined with another absence than a late start.
    #[must_use]
    pub fn seed(self) -> u64 {
        (0..Self::COUNT).find(|seed| Self::of(*seed) == self).expect("the case is one of the list")
    }

    pub(crate) fn setup(self) -> Setup {
        let mut setup = Setup { may_split: false, ..Setup::created(2) };
        match self.pair {
            Pair::Device(algorithm) => setup.quorum.device = Some(algorithm),
            Pair::TwoNode => {
                setup.quorum = QuorumOptions { two_node: true, wait_for_all: true, ..setup.quorum }
            }
            Pair::Override => setup.overridden = Some(Override::Survivors),
        }
        setup.params.votes = Some(ring_votes(&setup.votes, setup.quorum));
        setup
    }

    /// Draws the seconds for which the healthy node writes alone, and the further time until the replica returns.
    pub(crate) fn draw_times(self, rng: &mut Rng) -> (u32, Duration) {
        let least = if self.absence == Absence::LateStart { 20 } else { 30 };
        let (seconds, gap) = (rng.between(least, 60) as u32, rng.span(SECOND / 2, 15 * SECOND));
        (seconds, if self.loses_writer { gap } else { Duration::ZERO })
    }
}

pub(super) fn run(options: Options, mut rng: Rng) -> Story {
    let case = ReplicaCase::of(options.seed);
    let (seconds, gap) = case.draw_times(&mut rng);
    let mut story = Story::formed(case.setup(), options, rng);
    story.cluster.note(None, &format!("{case:?}"));
    let nodes = story.shuffled();
    let (writer, stale) = (nodes[0], nodes[1]);
    story.cluster.run_for(3 * SECOND);
    story.write_for_a_second();

    match case.absence {
        Absence::LateStart => story.reboot_without_configd(case.pair, writer, stale),
        Absence::Down => story.cluster.fault(Fault::Kill(stale, Daemon::Config)),
        Absence::HungDisk => story.cluster.fault(Fault::HangDisk(stale, seconds * SECOND + gap)),
    }
    story.expect_progress(seconds);
    let members = story.cluster.states().find(|state| state.node == writer).map(|state| state.members.len());
    story.require(
        members == Some(2),
        "the node without a replica is in the ring",
        format!("{members:?} members"),
    );

    if case.loses_writer {
        story.cluster.fault(Fault::Crash(writer));
        story.cluster.run_for(gap);
    }
    story.cluster.fault(Fault::Start(stale, Daemon::Config));
    if case.loses_writer {
        for _ in 0..ReplicaCase::ALONE {
            let waits = !story.cluster.run_until(SECOND, |cluster| cluster.is_writable(stale));
            story.require(waits, "P22.2 a stale replica does not write", format!("node {stale} is writable"));
            story.write_everywhere();
        }
        story.cluster.fault(Fault::Boot(writer));
    }
    story.expect_writable(&nodes, "P22.1 the replica returns");
    story.write_everywhere();
    story
}

impl Story {
    fn reboot_without_configd(&mut self, pair: Pair, writer: NodeId, stale: NodeId) {
        self.cluster.fault(Fault::Crash(stale));
        self.cluster.run_for(5 * SECOND);
        if pair == Pair::Override {
            self.cluster.set_expected(writer, 1);
            self.cluster.run_for(SECOND);
        }
        self.expect_writable(&[writer], "a quorate side is writable");
        self.write_for_a_second();
        self.cluster.fault(Fault::Start(stale, Daemon::Membership));
        self.cluster.fault(Fault::Start(stale, Daemon::Quorum));
    }

    /// Writes at each node, and lets exactly a second pass.
    fn write_for_a_second(&mut self) {
        let end = self.cluster.now() + SECOND;
        self.write_everywhere();
        self.cluster.run_for(end.saturating_sub(self.cluster.now()));
    }

    /// Writes for this many seconds. Acknowledgements must never pause for longer than [`ReplicaCase::STALL_MAX`].
    fn expect_progress(&mut self, seconds: u32) {
        let mut stall = Duration::ZERO;
        for _ in 0..seconds {
            let before = self.cluster.tally().acknowledged;
            self.write_for_a_second();
            stall = if self.cluster.tally().acknowledged > before { Duration::ZERO } else { stall + SECOND };
            let what = format!("no write was acknowledged for {stall:?}");
            self.require(stall < ReplicaCase::STALL_MAX, "P22.1 the healthy node continues to write", what);
        }
    }
}
