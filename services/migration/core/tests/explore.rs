//! Every fault at every step of a migration: the guest ends up in one place, whole, and nothing is left behind.
//!
//! Nothing is left to chance: a run without faults is cut at each of its steps, and at each of them every fault is tried.

use crate::world;

use migration_core::{Outcome, Output, Plan, State};
use quorate_types::Reason;
use world::{FAULTS, Fault, Mutation, World, plan};

/// What is moved, and how.
#[derive(Debug, Clone, Copy)]
struct Kind {
    disks: usize,
    guest: Guest,
    slow_commit: bool,
    has_detached_volumes: bool,
    /// Its first disk is sent as ZFS snapshots.
    sends_snapshots: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Guest {
    Runs,
    IsPaused,
    /// Before 10.0, only `cont` reactivates disks.
    IsPausedInOldQemu,
    IsOff,
}

impl Kind {
    const fn new(disks: usize, guest: Guest) -> Self {
        Self { disks, guest, slow_commit: false, has_detached_volumes: false, sends_snapshots: false }
    }

    /// It has a volume that it has not open, too.
    const fn has_detached_volumes(self) -> Self {
        Self { has_detached_volumes: true, ..self }
    }

    const fn sends_snapshots(self) -> Self {
        Self { sends_snapshots: true, ..self }
    }

    const fn slow(self) -> Self {
        Self { slow_commit: true, ..self }
    }

    fn world(self, mutation: Option<Mutation>) -> World {
        let paused = matches!(self.guest, Guest::IsPaused | Guest::IsPausedInOldQemu);
        let mut plan = Plan {
            sends_snapshots: self.sends_snapshots,
            paused,
            has_detached_volumes: self.has_detached_volumes,
            ..plan(self.disks, self.guest != Guest::IsOff)
        };
        plan.disks.iter_mut().take(1).for_each(|disk| disk.is_sent = self.sends_snapshots);
        let mut world = World::new(plan, mutation);
        world.slow_commit = self.slow_commit;
        world.has_old_qemu = self.guest == Guest::IsPausedInOldQemu;
        world
    }
}

const KINDS: [Kind; 11] = [
    Kind::new(0, Guest::Runs),
    Kind::new(0, Guest::Runs).slow(),
    Kind::new(2, Guest::Runs),
    Kind::new(1, Guest::Runs).has_detached_volumes(),
    Kind::new(1, Guest::IsPaused),
    Kind::new(1, Guest::IsPausedInOldQemu),
    Kind::new(0, Guest::IsOff),
    Kind::new(1, Guest::IsOff),
    Kind::new(1, Guest::IsOff).slow(),
    Kind::new(2, Guest::Runs).sends_snapshots(),
    Kind::new(1, Guest::IsOff).sends_snapshots(),
];

/// Runs with one fault before the step; `None` if the run has fewer steps.
fn run(kind: Kind, fault: Fault, at: usize, mutation: Option<Mutation>) -> Option<World> {
    let mut world = kind.world(mutation);
    let until = world.start + std::time::Duration::from_secs(600);
    for _ in 0..at {
        world.step(until);
        if world.outcome.is_some() {
            return None;
        }
    }
    world.inject(fault);
    world.settle();
    world.check_end(Some(fault));
    Some(world)
}

fn explore(mutation: Option<Mutation>) -> (usize, Vec<String>) {
    let (mut runs, mut violations) = (0, Vec::new());
    for kind in KINDS {
        for fault in FAULTS {
            let mut at = 0;
            while let Some(world) = run(kind, fault, at, mutation) {
                runs += 1;
                if let Some(violation) = world.violation {
                    violations.push(format!("{kind:?} {fault:?} at step {at}: {violation}"));
                }
                at += 1;
            }
        }
    }
    (runs, violations)
}

#[test]
fn after_any_fault_at_any_step_the_guest_is_whole_in_one_place() {
    let (runs, violations) = explore(None);
    assert!(runs > 300, "only {runs} runs");
    println!("{runs} runs");
    assert!(violations.is_empty(), "{} of {runs}:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn two_faults_at_any_two_steps_are_survived_too() {
    let mut violations = Vec::new();
    let mut runs = 0;
    for first in FAULTS {
        for second in [Fault::SourceDaemon, Fault::Quorum, Fault::Network, Fault::TargetDaemon] {
            for at in 0..40 {
                for gap in [0, 1, 3, 7] {
                    let mut world = World::new(plan(1, true), None);
                    let until = world.start + std::time::Duration::from_secs(600);
                    (0..at).for_each(|_| {
                        world.step(until);
                    });
                    world.inject(first);
                    (0..gap).for_each(|_| {
                        world.step(until);
                    });
                    world.inject(second);
                    world.settle();
                    world.check_end(Some(first));
                    runs += 1;
                    if let Some(violation) = world.violation {
                        violations.push(format!("{first:?} at {at}, {second:?} {gap} later: {violation}"));
                    }
                }
            }
        }
    }
    assert!(violations.is_empty(), "{} of {runs}:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn the_checks_see_what_is_built_wrong() {
    use Mutation::{CommitIsAssumed, TargetDoesNotAsk, TargetRunsByItself, VoidBindsNobody, VoidIsAssumed};
    for mutation in [TargetRunsByItself, TargetDoesNotAsk, VoidBindsNobody, VoidIsAssumed, CommitIsAssumed] {
        let (runs, violations) = explore(Some(mutation));
        assert!(!violations.is_empty(), "{mutation:?} was not noticed in {runs} runs");
        println!("{mutation:?}: {} of {runs} runs, e.g. {}", violations.len(), violations[0]);
    }
}

#[test]
fn without_a_fault_every_kind_of_guest_is_moved() {
    for kind in KINDS {
        let mut world = kind.world(None);
        world.settle();
        world.check_end(None);
        assert_eq!(world.violation, None, "{kind:?}");
        assert!(
            matches!(&world.outcome, Some(Outcome::Migrated { problems, .. }) if problems.is_empty()),
            "{kind:?}"
        );
    }
}

#[test]
fn a_guest_that_was_given_to_a_third_node_never_runs_at_the_source_again_and_keeps_its_disks_there() {
    // Given: it will belong to the target, which dies before it lets the guest go on.
    let mut world = Kind::new(1, Guest::Runs).world(None);
    let until = world.start + std::time::Duration::from_secs(600);
    while !world.sent.contains(&Output::Commit) {
        assert!(world.step(until), "it is never committed");
    }
    world.inject(Fault::TargetNode);
    while world.migration.as_ref().is_some_and(|migration| migration.state() != State::Committed) {
        assert!(world.step(until), "nobody knows that it is committed");
    }

    // When: a manager of high availability gives it to another one.
    world.store.taken = true;
    world.settle();

    // Then:
    assert_eq!(world.violation, None);
    assert!(
        matches!(&world.outcome, Some(Outcome::Failed(why)) if why.reason == Reason::GuestTaken),
        "{:?}",
        world.outcome
    );
    assert!(world.a.is_none() && !world.source_disks_deleted);
    assert!(world.sent.contains(&Output::ReleaseSource { with_disks: false }));
}

#[test]
fn a_guest_that_was_started_elsewhere_before_any_commit_ends_at_the_source_and_keeps_its_disks_there() {
    for kind in KINDS {
        for at in 0.. {
            let mut world = kind.world(None);
            let until = world.start + std::time::Duration::from_secs(600);
            (0..at).for_each(|_| {
                world.step(until);
            });
            if world.sent.contains(&Output::Commit) {
                assert!(at > 1, "{kind:?} is committed after {at} steps");
                break;
            }

            world.store.taken = true;
            world.settle();

            let (violation, outcome) = (&world.violation, &world.outcome);
            assert_eq!(violation, &None, "{kind:?} at step {at}");
            assert!(matches!(outcome, Some(Outcome::Failed(_))), "{kind:?} at step {at}: {outcome:?}");
            assert!(world.a.is_none() && !world.source_disks_deleted, "{kind:?} at step {at}");
        }
    }
}

#[test]
fn a_commit_is_not_retried_once_the_target_has_lost_its_qemu_or_may_have_lost_its_ha_lease() {
    for (seconds, fault) in [(1, Some(Fault::TargetQemu)), (8, None)] {
        let mut world = Kind::new(0, Guest::Runs).world(None);
        let until = world.start + std::time::Duration::from_secs(600);
        while !world.sent.contains(&Output::Commit) {
            assert!(world.step(until), "it is never committed");
        }
        world.inject(Fault::Quorum);
        if let Some(fault) = fault {
            world.inject(fault);
        }
        let end = world.now + std::time::Duration::from_secs(seconds);
        while world.now < end && world.step(until) {}

        (world.source_quorate, world.target_quorate) = (true, true);
        world.settle();

        assert_eq!(world.violation, None);
        assert!(
            matches!(world.outcome, Some(Outcome::Failed(_))) && world.a.is_some(),
            "{fault:?}: {:?}",
            world.outcome
        );
    }
}
