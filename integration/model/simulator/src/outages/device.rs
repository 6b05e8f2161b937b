//! With a QDevice: some nodes miss writes, the others lose power, and all return in any order.
//!
//! The store checker requires one history throughout. This script also requires that the survivors continue.

use std::time::Duration;

use qdevice_core::Algorithm;
use quorate_types::NodeId;
use quorum_core::DeviceVote;

use super::Story;
use crate::{
    fault::{Daemon, Fault},
    qnetd::DEAD_AFTER,
    rng::Rng,
    setup::Setup,
    simulation::Options,
    workload::{Action, Change},
};

const LAYOUTS: [(Algorithm, u32); 5] = [
    (Algorithm::Ffsplit, 2),
    (Algorithm::Ffsplit, 2),
    (Algorithm::Ffsplit, 4),
    (Algorithm::Lms, 2),
    (Algorithm::Lms, 3),
];

pub(super) fn run(options: Options, mut rng: Rng) -> Story {
    let (algorithm, count) = *rng.pick(&LAYOUTS);
    let mut setup = Setup::created(count);
    setup.quorum.device = Some(algorithm);
    // Standby would hide most faults of the replicas' rule 10.
    setup.quorum.skips_standby = options.seed.is_multiple_of(4);
    let mut story = Story::formed(setup, options, rng);
    story.cluster.run_for(Duration::from_secs(3));
    story.write_everywhere();
    if story.toss() {
        story.stale_nodes_return();
    } else {
        (0..12).for_each(|_| story.random_fault());
    }
    story
}

impl Story {
    /// A user tries to write and read at each node.
    pub(super) fn write_everywhere(&mut self) {
        for node in self.nodes.clone() {
            self.requests += 1;
            let change = Change::Own { size: 10 };
            self.cluster.act(node, Action::Write { write: self.requests, attempt: 0, change });
            self.cluster.act(node, Action::Read { read: self.requests });
        }
        self.cluster.run_for(Duration::from_millis(300));
    }

    fn stale_nodes_return(&mut self) {
        let nodes = self.shuffled();
        let (survivors, stale) = nodes.split_at(nodes.len() / 2);
        let kind = self.rng.below(4);
        match kind {
            0 => self.each(stale, Fault::Crash),
            1 => self.each(stale, Fault::Leave),
            2 => stale.iter().for_each(|node| self.freeze(*node)),
            _ => {
                self.set_connected(survivors, stale, false);
                self.each(stale, |node| Fault::DeviceLink(node, false));
            }
        }
        self.expect_writable(survivors, "P20 a survivor in sync continues");
        self.write_everywhere();
        self.each(survivors, Fault::Crash);
        if self.toss() {
            self.each(survivors, Fault::Boot);
            self.expect_writable(survivors, "P20 a survivor continues after its reboot");
            self.write_everywhere();
            self.each(survivors, Fault::Crash);
        }
        let server_survives = self.toss();
        self.cluster.fault(Fault::DeviceServer(server_survives));
        self.cluster.run_for(DEAD_AFTER);
        self.cluster.fault(Fault::DeviceServer(true));
        if kind == 3 {
            self.set_connected(survivors, stale, true);
        }
        let mut are_stale_alone = kind < 2 && !self.cluster.setup().quorum.skips_standby;
        for node in self.shuffled() {
            self.repair(node);
            self.wait(&[0, 4, 12]);
            are_stale_alone &= stale.contains(&node);
            let vote = self.cluster.quorum(node).and_then(|status| status.device).map(|device| device.vote);
            let holds = !are_stale_alone || vote.is_none_or(|vote| vote == DeviceVote::Unreachable);
            self.require(holds, "stale nodes do not request the vote", format!("{node} has {vote:?}"));
            self.write_everywhere();
        }
    }

    fn random_fault(&mut self) {
        let nodes = self.shuffled();
        let (node, (one, other)) = (nodes[0], nodes.split_at(nodes.len() / 2));
        match self.rng.below(12) {
            0 => self.each(one, Fault::Crash),
            1 => self.each(one, Fault::Leave),
            2 => self.freeze(node),
            3 => self.cluster.fault(Fault::Kill(node, *self.rng.pick(&Daemon::ALL))),
            4 => self.cluster.fault(Fault::Pause(node, *self.rng.pick(&Daemon::ALL))),
            5 => self.each(one, |node| Fault::DeviceLink(node, false)),
            6 => [false, true].into_iter().for_each(|is_up| self.cluster.fault(Fault::DeviceServer(is_up))),
            7 | 8 => {
                self.set_connected(one, other, false);
                self.wait(&[1, 4]);
                self.write_everywhere();
                self.each(one, Fault::Leave);
                self.set_connected(one, other, true);
            }
            9 => self.repair(node),
            _ => nodes.iter().for_each(|node| self.repair(*node)),
        }
        self.wait(&[0, 2, 6, 20]);
        self.write_everywhere();
    }

    fn freeze(&mut self, node: NodeId) {
        Daemon::ALL.into_iter().for_each(|daemon| self.cluster.fault(Fault::Pause(node, daemon)));
    }

    pub(super) fn repair(&mut self, node: NodeId) {
        Daemon::ALL.into_iter().for_each(|daemon| self.cluster.fault(Fault::Resume(node, daemon)));
        self.cluster.fault(Fault::DeviceLink(node, true));
        self.cluster.fault(Fault::Boot(node));
    }
}
