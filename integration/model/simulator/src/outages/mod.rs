//! Whole-cluster outages with a QDevice (`device.rs`), and with overrides and `two_node` (`fork.rs`).
//!
//! Even seeds have a QDevice, and odd seeds a fork. The boot order is a permutation drawn from the seed. An override
//! together with a QDevice is scripted without a seed (`overrides.rs`). A member of the ring without a replica has seeds of its
//! own (`replica.rs`).

mod device;
mod fork;
mod overrides;
mod replica;

use std::time::Duration;

use quorate_types::NodeId;

pub use self::{
    overrides::OverrideScenario,
    replica::{Absence, Pair, ReplicaCase},
};
use crate::{
    checker::Violation,
    cluster::Cluster,
    fault::Fault,
    rng::{MILLION, Rng},
    setup::Setup,
    simulation::{Options, Report, heal},
};

/// The time within which nodes that may continue must be writable.
const BOUND: Duration = Duration::from_secs(60);

/// Runs a seed.
#[must_use]
pub fn run(options: Options) -> Report {
    let rng = Rng::new(options.seed);
    let mut story = if options.absent_replica {
        replica::run(options, rng)
    } else if options.seed.is_multiple_of(2) {
        device::run(options, rng)
    } else {
        fork::run(options, rng)
    };
    let healed_after = if story.cluster.violation().is_none() { heal(&mut story.cluster) } else { None };
    Report::of(options.seed, &story.cluster, healed_after)
}

/// A cluster under a script. After a violation, time stands still and all further steps have no effect.
struct Story {
    cluster: Cluster,
    rng: Rng,
    nodes: Vec<NodeId>,
    requests: u64,
}

impl Story {
    fn formed(setup: Setup, options: Options, mut rng: Rng) -> Self {
        let ipc_delay_max = rng.span(Duration::from_micros(50), Duration::from_millis(20));
        let setup = Setup { seed: rng.next_u64(), mutation: options.mutation, ipc_delay_max, ..setup };
        let nodes = setup.nodes();
        let mut story =
            Self { cluster: Cluster::new(setup, options.lines), rng, nodes: nodes.clone(), requests: 0 };
        story.expect_writable(&nodes, "the cluster forms");
        story
    }

    fn toss(&mut self) -> bool {
        self.rng.chance(MILLION / 2)
    }

    fn shuffled(&mut self) -> Vec<NodeId> {
        let mut nodes = self.nodes.clone();
        self.rng.shuffle(&mut nodes);
        nodes
    }

    fn each(&mut self, nodes: &[NodeId], fault: impl Fn(NodeId) -> Fault) {
        nodes.iter().for_each(|node| self.cluster.fault(fault(*node)));
    }

    fn set_connected(&mut self, one: &[NodeId], other: &[NodeId], is_connected: bool) {
        let fault = if is_connected { Fault::Unblock } else { Fault::Block };
        self.cluster.fault(fault(one.to_vec(), other.to_vec()));
        self.cluster.fault(fault(other.to_vec(), one.to_vec()));
    }

    /// Lets up to one of these numbers of seconds pass.
    fn wait(&mut self, seconds: &[u64]) {
        let most = Duration::from_secs(*self.rng.pick(seconds));
        let span = self.rng.span(most / 2, most);
        self.cluster.run_for(span);
    }

    fn require(&mut self, holds: bool, property: &'static str, what: String) {
        if !holds {
            self.cluster.report(Violation { checker: "outages", property, what });
        }
    }

    /// Waits until exactly these nodes share a ring and a tree, and accept writes.
    fn expect_writable(&mut self, nodes: &[NodeId], property: &'static str) {
        let holds = self.cluster.run_until(BOUND, |cluster| {
            let states: Vec<_> = cluster.states().filter(|state| nodes.contains(&state.node)).collect();
            states.iter().all(|state| {
                let has_counted = cluster.quorum(state.node).is_some_and(|status| status.ring == state.ring);
                let is_in_epoch =
                    state.position.zip(state.ring).is_some_and(|(at, ring)| at.epoch.0 >= ring.seq);
                let is_in_ring = state.members.len() == nodes.len() && has_counted && is_in_epoch;
                state.writable && is_in_ring && state.position == states[0].position
            })
        });
        self.require(holds, property, format!("{nodes:?} are not writable within {BOUND:?}"));
    }
}
