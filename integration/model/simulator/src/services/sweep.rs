//! The sweep: a fault on every node that takes part, at every step of an update, a recovery and a migration.
//!
//! A rehearsal without that fault lists the steps. Runs are deterministic, so each case repeats the rehearsal up to its step.

use std::fmt;

use quorate_types::GuestKind::{Container, Vm};
use update_core::Reboot;

use super::{
    Program, Strike,
    layout::{Layout, Rule},
    task::{Node, index, name},
};
use crate::{
    checker::Violation,
    mutation::Mutation,
    rng::Rng,
    setup::Setup,
    simulation::{Report, caught},
    trace::Lines,
};

/// Longer than a failover, and than the update's patience with a node.
const LONG: u64 = 40_000;
/// Shorter than a lease.
const SHORT: u64 = 3000;
/// The update's node timeout, in seconds.
const NODE_TIMEOUT: u64 = 25;

/// What happens in the cases of a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Story {
    /// A rolling update with reboots of hp2 and then of hp1, which started it and is the HA master. hp3 is a bystander.
    Update,
    /// One of five nodes is cut off while its HA guests run, and they are recovered.
    Recovery,
    /// HA migrates a VM and then a container from hp2 to hp3; hp1 is the master.
    Migration,
}

impl Story {
    /// All three.
    pub const ALL: [Self; 3] = [Self::Update, Self::Recovery, Self::Migration];

    fn layout(self) -> Layout {
        let mut layout = Layout::new(vec![8; if self == Self::Recovery { 5 } else { 3 }]);
        let (vm, container) = (layout.add(1, Vm, true, 2), layout.add(1, Container, true, 1));
        layout.add(0, Vm, true, 2);
        match self {
            Self::Update => {
                layout.add(1, Vm, false, 2);
                layout.add(0, Container, false, 1);
                layout.rules.push(Rule::Together([vm, container]));
            }
            // hp3 is the target, and hp4 takes its place if it fails.
            Self::Recovery => {
                layout.capacities[3] = 3;
                layout.rules.extend([Rule::Only(vm, vec![1, 2, 3]), Rule::Together([vm, container])]);
            }
            Self::Migration => {}
        }
        layout
    }

    async fn play(self, node: Node) {
        let master = node.with(|world| world.latest.files.manager().master_node.clone());
        assert_eq!(index(&master), 0, "the first node is the HA master");
        match self {
            Self::Update => {
                _ = node.start_update(vec![name(1), name(0)], Reboot::IfNeeded, NODE_TIMEOUT).await
            }
            Self::Recovery => {
                node.at(1).strike(Strike::Partition(0, LONG));
                node.step("hp2 is cut off".to_owned()).await;
            }
            Self::Migration => {
                for guest in node.with(|world| [100, 101].map(|vmid| world.layout.guest(vmid))) {
                    _ = node.request_migration(guest.sid, 2).await;
                    node.come_to_rest().await;
                }
            }
        }
    }

    fn run(
        self,
        trap: Option<(String, usize, Strike)>,
        lines: Lines,
        mutation: Option<Mutation>,
    ) -> (Report, Vec<String>) {
        let mut steps = Vec::new();
        let report = caught(
            0,
            std::panic::AssertUnwindSafe(|| {
                let layout = self.layout();
                let setup = Setup { mutation, ..Setup::created(layout.capacities.len() as u32) };
                let mut world = super::world(setup, layout, Rng::new(1), lines);
                world.trap = trap;
                let mut world = super::play(world, move |node| self.play(node));
                if let Some((step, ..)) = world.trap.take() {
                    world.cluster.report(Violation {
                        checker: "sweep",
                        property: "every step is reached",
                        what: step,
                    });
                }
                steps = world.steps.take().unwrap_or_default();
                super::report(0, world)
            }),
        );
        (report, steps)
    }

    /// Plays the story without a further fault, and returns its steps in order.
    #[must_use]
    pub fn rehearse(self, lines: Lines, mutation: Option<Mutation>) -> (Report, Vec<String>) {
        self.run(None, lines, mutation)
    }

    /// The cases for these steps: each of the first three nodes crashes at each. A quick sweep makes every third outage long, and
    /// takes of the update only hp2's own steps, and of the recovery only the VM's. The full one adds kills, pauses and partitions.
    #[must_use]
    pub fn cases(self, steps: &[String], is_full: bool) -> Vec<Case> {
        let is_quick = |step: &&String| match self {
            Self::Update => step.starts_with("update of hp2") || step.starts_with("maintenance of hp2"),
            Self::Recovery => !step.starts_with("ct:"),
            Self::Migration => true,
        };
        let mut cases = Vec::new();
        for (number, step) in steps.iter().filter(|step| is_full || is_quick(step)).enumerate() {
            for node in 0..3 {
                let mut strikes = [SHORT, LONG].map(Strike::Crash).to_vec();
                if is_full {
                    strikes.extend(
                        [Program::Had, Program::Guestd, Program::Clusterd]
                            .map(|program| Strike::Kill(program, SHORT)),
                    );
                    strikes.extend([Strike::PauseAll(LONG), Strike::Partition(0, LONG)]);
                } else {
                    strikes.remove(usize::from(!(number + node).is_multiple_of(3)));
                }
                cases.extend(strikes.into_iter().map(|strike| Case {
                    story: self,
                    step: step.clone(),
                    node,
                    strike,
                }));
            }
        }
        cases
    }
}

/// One fault at one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    /// The story.
    pub story: Story,
    /// The step, as the rehearsal names it.
    pub step: String,
    /// The node that is struck, counted from 0.
    pub node: usize,
    /// The fault.
    pub strike: Strike,
}

impl Case {
    /// Runs the case. It fails if its step is never reached.
    #[must_use]
    pub fn run(&self, lines: Lines, mutation: Option<Mutation>) -> Report {
        self.story.run(Some((self.step.clone(), self.node, self.strike)), lines, mutation).0
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:?} of {} at '{}'", self.story, self.strike, name(self.node), self.step)
    }
}
