//! The phases of a pull, their steps, and the response to a failure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The stored progress of a pull. It changes only by compare-and-swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The source is unchanged, and a placeholder here has the copies.
    Copying,
    /// The source may have shut the guest down and retired it.
    Switching,
    /// The guest belongs to this cluster, and is about to be started.
    Starting,
    /// The guest has arrived.
    Done,
    /// The switch has failed, so the source is getting the guest back.
    Returning,
    /// The source has the guest, and the copies wait for the next request.
    Paused,
    /// An undo has locked the guest that had arrived, and the source is getting the original back.
    Undoing,
    /// An undo is deleting the placeholder.
    Discarding,
    /// There is no record.
    #[serde(skip)]
    Gone,
}

/// What a run is to achieve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Goal {
    /// The guest runs here.
    Pull,
    /// The source has the guest.
    Undo,
    /// Whatever was interrupted is complete.
    Resume,
}

/// An action of the driver. Each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// Copy the disks while the guest runs.
    Copy,
    /// Check that the guest can start here, and enter [`Phase::Switching`] with the source's present state.
    Prepare,
    /// Shut the original down, and keep the source from starting it.
    Retire,
    /// Copy the difference, durably.
    CopyRest,
    /// Verify that the original is still stopped and retired.
    CheckRetired,
    /// Replace the placeholder with the guest, and enter [`Phase::Starting`] in the same transaction.
    Arrive,
    /// Start the guest here, if it ran there.
    Start,
    /// Shut the guest down here and lock it, and enter [`Phase::Undoing`] in the same transaction.
    Withdraw,
    /// Restore the original, and start it if it ran.
    GiveBack,
    /// Delete the placeholder with its copies.
    Discard,
    /// Store this phase.
    Enter(Phase),
}

/// A failure that may end by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The source or the config store cannot be reached.
    Connection,
    /// A command has failed on the source, or a storage is not ready here.
    Command,
}

/// One run of a driver. It is lost in a crash, after which a new one begins with the first step of the stored phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Run {
    goal: Goal,
    phase: Phase,
    index: usize,
    /// A step of this phase has failed.
    is_abandoned: bool,
}

impl Run {
    /// A run from the stored phase.
    #[must_use]
    pub const fn new(goal: Goal, phase: Phase) -> Self {
        Self { goal, phase, index: 0, is_abandoned: false }
    }

    /// The phase that was last reported.
    #[must_use]
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// The next step; `None` at the end.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        self.steps().get(self.index).copied()
    }

    /// Reports that the step is complete, and which phase is stored now.
    pub fn succeeded(&mut self, stored: Phase) {
        if stored == self.phase { self.index += 1 } else { self.enter(stored) }
    }

    /// Reports that the step has failed for good. Returns `false` if its write has taken effect all the same.
    pub fn failed(&mut self, stored: Phase) -> bool {
        if stored != self.phase {
            self.enter(stored);
            return false;
        }
        self.index = if self.is_abandoned || self.goal == Goal::Undo { usize::MAX } else { 0 };
        (self.goal, self.is_abandoned) = (Goal::Resume, true);
        true
    }

    /// Whether a cancellation makes the next step fail. The other steps get the guest running again.
    #[must_use]
    pub fn is_cancellable(&self) -> bool {
        matches!(self.phase, Phase::Copying | Phase::Switching)
            && !matches!(self.step(), Some(Step::Enter(_)))
    }

    /// How long a step is repeated after a fault. There is no limit while the guest is down and only a connection can help.
    #[must_use]
    pub const fn patience(&self, fault: Fault) -> Duration {
        match (self.phase, self.goal, fault) {
            (Phase::Starting | Phase::Done, Goal::Undo, _) => Duration::ZERO,
            (_, _, Fault::Command) => Duration::from_secs(120),
            (Phase::Copying, _, Fault::Connection) => Duration::from_secs(600),
            (_, _, Fault::Connection) => Duration::MAX,
        }
    }

    fn enter(&mut self, phase: Phase) {
        *self = Self::new(self.goal, phase);
    }

    /// The last step of each list changes the phase.
    const fn steps(&self) -> &'static [Step] {
        use Phase::{Copying, Discarding, Done, Gone, Paused, Returning, Starting, Switching, Undoing};
        use Step::{
            Arrive, CheckRetired, Copy, CopyRest, Discard, Enter, GiveBack, Prepare, Retire, Start, Withdraw,
        };
        match (self.phase, self.goal, self.is_abandoned) {
            (Copying, _, true) => &[Enter(Paused)],
            // The write excludes a late `Arrive`, so it must precede `GiveBack`.
            (Switching, _, true) | (Switching, Goal::Undo, _) => &[Enter(Returning)],
            (Starting, _, true) => &[Enter(Done)],
            (_, _, true) => &[],
            (Copying | Paused, Goal::Undo, _) => &[Enter(Discarding)],
            // The guest keeps running here unless the source can take it back.
            (Starting | Done, Goal::Undo, _) => &[CheckRetired, Withdraw],
            (Paused, Goal::Pull, _) => &[Enter(Copying)],
            (Copying, ..) => &[Copy, Prepare],
            (Switching, ..) => &[Retire, CopyRest, CheckRetired, Arrive],
            (Starting, ..) => &[Start, Enter(Done)],
            (Returning, ..) => &[GiveBack, Enter(Paused)],
            (Undoing, ..) => &[GiveBack, Enter(Gone)],
            (Discarding, ..) => &[Discard, Enter(Gone)],
            (Done | Paused | Gone, ..) => &[],
        }
    }
}
