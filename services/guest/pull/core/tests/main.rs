//! Explores every order of steps, failures, crashes, late writes and requests against a model of both hosts.

use std::collections::HashSet;

use pull_core::{Goal, Phase, Run, Step};

/// The most writes of the guest, which bounds the states.
const WRITES_MAX: u8 = 3;

/// What this cluster has under the VMID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Here {
    Nothing,
    Placeholder,
    Guest { is_running: bool },
    Withdrawn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    phase: Phase,
    here: Here,
    runs_there: bool,
    is_retired: bool,
    /// The number of writes that the original has, and that the copy has. An interrupted copy has `None`.
    original: u8,
    copy: Option<u8>,
    /// A write that has timed out and may still arrive. Any change of the record voids it.
    late: Option<Step>,
    run: Option<Run>,
}

/// A deliberate bug, which the checks must find.
type Mutation = fn(Step) -> Step;

impl World {
    fn store(&mut self, phase: Phase) {
        (self.phase, self.late) = (phase, None);
    }

    /// The states that a step passes through. The last is its result.
    fn effects(mut self, step: Step) -> Vec<Self> {
        let mut states = vec![self];
        let mut then = |change: &dyn Fn(&mut Self)| {
            change(&mut self);
            states.push(self);
        };
        match step {
            Step::Copy | Step::CopyRest => {
                then(&|world| {
                    assert_eq!(world.here, Here::Placeholder, "a copy overwrites the guest");
                    // A pass writes only the blocks that differ.
                    world.copy = world.copy.filter(|copy| *copy == world.original);
                });
                then(&|world| world.copy = Some(world.original));
            }
            Step::Prepare => then(&|world| world.store(Phase::Switching)),
            Step::Retire => {
                then(&|world| world.runs_there = false);
                then(&|world| world.is_retired = true);
            }
            Step::CheckRetired => {}
            Step::Arrive => then(&|world| {
                world.here = Here::Guest { is_running: false };
                world.store(Phase::Starting);
            }),
            Step::Start => then(&|world| world.here = Here::Guest { is_running: true }),
            Step::Withdraw => {
                then(&|world| world.here = Here::Guest { is_running: false });
                then(&|world| {
                    world.here = Here::Withdrawn;
                    world.store(Phase::Undoing);
                });
            }
            Step::GiveBack => {
                then(&|world| world.is_retired = false);
                then(&|world| world.runs_there = true);
            }
            Step::Discard => then(&|world| {
                assert!(matches!(world.here, Here::Placeholder | Here::Nothing), "newer writes are deleted");
                world.here = Here::Nothing;
            }),
            Step::Enter(phase) => then(&|world| world.store(phase)),
        }
        states
    }

    fn successors(self, mutation: Mutation) -> Vec<Self> {
        let mut next = Vec::new();
        if self.runs_there && self.original < WRITES_MAX {
            next.push(Self { original: self.original + 1, ..self });
        }
        // An administrator or a reboot starts whatever the source can start.
        next.push(Self { runs_there: self.runs_there || !self.is_retired, ..self });
        next.extend(self.late.and_then(|step| self.effects(step).pop()));
        let Some((run, step)) = self.run.and_then(|run| Some((run, run.step()?))) else {
            let begin = |goal| Self { run: Some(Run::new(goal, self.phase)), ..self };
            next.extend([Goal::Pull, Goal::Undo, Goal::Resume].map(begin));
            return next;
        };
        // A late write has changed the record since the run has read it, so its own write fails.
        let is_outdated = self.phase != run.phase();
        let is_write = matches!(step, Step::Prepare | Step::Arrive | Step::Withdraw | Step::Enter(_));
        // The config lock rejects a start, and a pass checks the placeholder.
        let is_rejected = match step {
            Step::Start => self.here == Here::Withdrawn,
            Step::Copy | Step::CopyRest => is_outdated && self.here != Here::Placeholder,
            _ => is_outdated && is_write,
        };
        let states = if is_rejected { vec![self] } else { self.effects(mutation(step)) };
        let report = |state: &Self, result: fn(&mut Run, Phase)| {
            let mut run = run;
            result(&mut run, state.phase);
            Self { run: Some(run), ..*state }
        };
        for state in &states {
            next.push(Self { run: None, ..*state });
            next.push(report(state, |run, phase| _ = run.failed(phase)));
        }
        if is_write && !is_outdated {
            next.push(Self { late: Some(step), ..report(&self, |run, phase| _ = run.failed(phase)) });
            next.push(Self { late: Some(step), run: None, ..self });
        }
        next.extend(states.last().filter(|_| !is_rejected).map(|state| report(state, Run::succeeded)));
        next
    }

    fn violation(&self) -> Option<&'static str> {
        match self.here {
            Here::Guest { .. } if self.runs_there || !self.is_retired => Some("both sides can run the guest"),
            Here::Guest { .. } if self.copy != Some(self.original) => Some("a write is lost"),
            _ => None,
        }
    }

    /// The state after a run without faults.
    fn after(mut self, goal: Goal) -> Self {
        let mut run = Run::new(goal, self.phase);
        while let Some(step) = run.step() {
            self = self.effects(step).pop().unwrap_or(self);
            run.succeeded(self.phase);
        }
        self
    }
}

fn explore(mutation: Mutation) -> Result<HashSet<World>, &'static str> {
    let first = World {
        phase: Phase::Copying,
        here: Here::Placeholder,
        runs_there: true,
        is_retired: false,
        original: 0,
        copy: None,
        late: None,
        run: None,
    };
    let (mut seen, mut open) = (HashSet::from([first]), vec![first]);
    while let Some(world) = open.pop() {
        world.violation().map_or(Ok(()), Err)?;
        open.extend(world.successors(mutation).into_iter().filter(|next| seen.insert(*next)));
    }
    Ok(seen)
}

#[test]
fn no_crash_failure_or_late_write_loses_a_write_or_lets_both_sides_run_the_guest() {
    let worlds = explore(|step| step).unwrap();
    assert_eq!(HashSet::<Phase>::from_iter(worlds.iter().map(|world| world.phase)).len(), 9);
}

#[test]
fn from_every_state_a_pull_and_an_undo_reach_their_goals_and_a_restart_finishes() {
    for world in explore(|step| step).unwrap() {
        let (resumed, undone) = (world.after(Goal::Resume), world.after(Goal::Undo));
        assert!(matches!(resumed.phase, Phase::Done | Phase::Paused | Phase::Gone), "{world:?}");
        assert!(undone.phase == Phase::Gone && undone.runs_there && !undone.is_retired, "{world:?}");
        assert!(resumed.phase == Phase::Done || resumed.runs_there, "{world:?}");
        if !matches!(world.phase, Phase::Done | Phase::Undoing | Phase::Discarding | Phase::Gone) {
            assert_eq!(world.after(Goal::Pull).here, Here::Guest { is_running: true }, "{world:?}");
        }
    }
}

#[test]
fn the_checks_find_a_missing_step() {
    let no_rest = |step| if step == Step::CopyRest { Step::CheckRetired } else { step };
    assert_eq!(explore(no_rest).err(), Some("a write is lost"));
    let no_retirement = |step| if step == Step::Retire { Step::CheckRetired } else { step };
    assert!(explore(no_retirement).is_err());
    let early_return = |step| if step == Step::Enter(Phase::Returning) { Step::GiveBack } else { step };
    assert!(explore(early_return).is_err());
}
