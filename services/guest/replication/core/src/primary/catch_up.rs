//! Brings the replica of a stopped VM up to date.
//!
//! Nothing writes, so a comparison alone makes the copies identical, and the last commit sets the clean-stop flag too. A start,
//! an offline write and a migration each begin with a commit of their own, which excludes that one, so they need not wait. The
//! comparison writes only what the primary has, so a saved bitmap stays valid if it is interrupted.

use std::time::Duration;

use super::{Action, Grant, Intent, Outcome, Primary, Timings, View, resync::open, start::adopt_volumes};
use crate::{
    Cause, Record, State,
    replica::{ExportId, Request},
};

/// The attempt that is under way, and the delay of the next.
#[derive(Debug, Clone, Default)]
pub(super) struct CatchUp {
    /// The last action was chosen here, so its outcome belongs here.
    pub(super) is_acting: bool,
    attempt: Option<Attempt>,
    backoff: Duration,
    due_at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    export: ExportId,
    /// The generation for which the export was opened.
    generation: u64,
    stage: Stage,
}

/// The last step that has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Opened,
    /// The local volumes are durable, and any later write to them shows in the view.
    Settled,
    Compared,
    Flushed,
    Sealed,
}

impl CatchUp {
    /// Gives the attempt up as soon as anything else may use the volumes.
    pub(super) fn observe(&mut self, view: &View<'_>) {
        self.is_acting = false;
        if view.vm.is_some() || view.intent != Intent::Stop {
            *self = Self::default();
        } else if !view.is_idle || view.is_suspended {
            self.attempt = None;
        }
    }

    pub(super) fn report(&mut self, now: Duration, timings: Timings, action: &Action, outcome: Outcome) {
        let stage = match (action, outcome) {
            // The next view shows whether it has taken effect.
            (Action::Commit(_), _) => return,
            (_, Outcome::Failed) => return self.back_off(now, timings),
            (&Action::Call(Request::Open { generation }), Outcome::Opened(offer)) => {
                self.attempt = Some(Attempt { export: offer.export, generation, stage: Stage::Opened });
                return;
            }
            (Action::Settle, _) => Stage::Settled,
            (Action::Compare(_), _) => Stage::Compared,
            (Action::FlushReplica(_), _) => Stage::Flushed,
            (Action::Call(Request::Seal { .. }), _) => Stage::Sealed,
            _ => return,
        };
        if let Some(attempt) = &mut self.attempt {
            attempt.stage = stage;
        }
    }

    /// No VM is paused for an attempt, so the delay stays shorter than that of a resync.
    fn back_off(&mut self, now: Duration, timings: Timings) {
        self.attempt = None;
        self.backoff = (self.backoff * 2).max(timings.retry).min(timings.rotation);
        self.due_at = now + self.backoff;
    }
}

impl Primary {
    /// Whether the replica of the stopped VM is being brought up to date.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.catch_up.attempt.is_some()
    }

    /// The time before which no further attempt at that begins.
    #[must_use]
    pub fn catch_up_at(&self) -> Duration {
        self.catch_up.due_at
    }

    /// This node has no QEMU and no export, and the VM is to stay stopped.
    pub(super) fn catch_up(&mut self, view: &View<'_>, record: &Record) -> Option<Action> {
        let generation = record.generation;
        if record.state == State::Current {
            self.catch_up = CatchUp::default();
            return None;
        }
        self.catch_up.is_acting = true;
        let is_granted = self.grant == Some(Grant::CatchUp);
        // Only the first commit of an attempt may change the record, and nothing may change the volumes.
        let is_outdated = |attempt: &mut Attempt| {
            attempt.generation != generation
                || view.copy.check_exact(generation).is_err()
                || attempt.stage != Stage::Opened && !(is_granted && view.is_unchanged)
        };
        if self.catch_up.attempt.take_if(is_outdated).is_some() {
            self.catch_up.back_off(view.now, self.timings);
        }
        if !view.is_idle {
            return None;
        }
        if self.catch_up.attempt.is_none() && record.state == State::Syncing {
            return Some(Action::Commit(record.stale(Cause::Planned, view.unix_time)));
        }
        if view.now < self.catch_up.due_at {
            return None;
        }
        let Some(min_stamp) = record.min_stamp else { return Some(adopt_volumes(view, record)) };
        if view.is_suspended {
            return None;
        }
        // Any other copy must not overwrite the replica. A start reports it.
        let stamped = view.copy.check(min_stamp, generation).ok()?;
        if record.is_clean && !view.is_unchanged {
            return Some(Action::Commit(record.next_generation(Cause::OfflineWrite, view.unix_time)));
        }
        if stamped != generation {
            return view.copy.new_stamp(generation).map(Action::WriteStamp);
        }
        let Some(Attempt { export, stage, .. }) = &mut self.catch_up.attempt else {
            return Some(open(record));
        };
        let export = *export;
        if !is_granted {
            if record.state == State::Stale {
                return Some(self.propose(record.syncing(), Grant::CatchUp));
            }
            return Some(Action::Commit(record.stale(Cause::Planned, view.unix_time)));
        }
        // A clean stop has settled the volumes. A new proof could hide a write from the saved bitmap.
        if record.is_clean && *stage == Stage::Opened {
            *stage = Stage::Settled;
        }
        Some(match stage {
            Stage::Opened => Action::Settle,
            Stage::Settled => Action::Compare(export),
            Stage::Compared => Action::FlushReplica(export),
            Stage::Flushed => Action::Call(Request::Seal { export, generation }),
            Stage::Sealed => Action::Commit(Record { is_clean: true, ..record.current() }),
        })
    }
}
