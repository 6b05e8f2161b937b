//! The state machine of the node that runs the VM.
//!
//! The driver works in rounds, under the guest lock: it observes a [`View`], executes the [next](Primary::next) action and
//! [reports](Primary::report) its outcome. A round ends when there is no action, or one fails or is still running. A new one
//! begins on each event and every second. Nothing here is stored: a restarted driver begins with a new [`Primary`], and at
//! worst repeats a resync.
//!
//! A commit that has timed out can still take effect, until the record changes. Two rules make that harmless:
//!
//! - The VM is detached only in state `stale`, from which no single commit leads to `current`.
//! - A start, an offline write and an empty bitmap each need a commit of their own, even if the record already fits.

mod action;
mod catch_up;
mod resync;
mod running;
mod start;
mod stop;
#[cfg(test)]
mod tests;
mod view;

use std::time::Duration;

pub use action::{Action, Launch, Outcome};
pub use view::{Bitmaps, Fault, Graph, Intent, Run, View, Vm};

use self::{
    catch_up::CatchUp,
    resync::{Session, Stage},
    stop::Flushes,
};
use crate::{Record, replica::Request};

/// The primary's intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Between rotations of the bitmap. After an outage, the writes of up to this long before it are copied again.
    pub rotation: Duration,
    /// Between attempts to reach the replica or to resume on a failed local disk, and before the first resync.
    pub retry: Duration,
    /// Each resync pauses the VM, so their delay doubles, up to this limit, until the replica stays current for a rotation.
    pub backoff_max: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            rotation: Duration::from_secs(30),
            retry: Duration::from_secs(2),
            backoff_max: Duration::from_secs(120),
        }
    }
}

/// A permission that holds for one version of the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Grant {
    /// The VM may start. With `keeps_generation`, that relies on the copy being as the last stop has left it.
    Launch { loads_bitmap: bool, keeps_generation: bool },
    /// The running VM may begin an empty bitmap.
    ResetBitmaps,
    /// An operation may change the volumes.
    Write,
    /// The replica of the stopped VM may be overwritten.
    CatchUp,
    /// The stop may be recorded as clean. `saved` is the generation of the bitmap that it has saved.
    CleanStop { is_identical: bool, saved: Option<u64> },
}

/// The state machine of one guest on one node. It also runs on the replica's node, to receive a migration.
#[derive(Debug, Clone, Default)]
pub struct Primary {
    timings: Timings,
    /// The sequence number of the last record that was read.
    sequence: Option<u64>,
    /// The permission for that record.
    grant: Option<Grant>,
    /// The last commit that carries a permission, until the record changes.
    proposal: Option<(Record, Grant)>,
    /// The export that this machine has opened or adopted.
    session: Option<Session>,
    /// An action on the replica has failed, and the record does not show that yet.
    is_replica_lost: bool,
    flushes: Flushes,
    catch_up: CatchUp,
    /// The last delay of a resync.
    backoff: Duration,
    resync_at: Duration,
    resume_at: Duration,
    rotate_at: Duration,
}

impl Primary {
    /// A machine that knows nothing about earlier actions.
    #[must_use]
    pub fn new(timings: Timings) -> Self {
        Self { timings, ..Self::default() }
    }

    /// The next action.
    pub fn next(&mut self, view: &View<'_>) -> Option<Action> {
        self.observe(view);
        let Some(record) = view.record else {
            // Only a stop needs no quorum.
            return view.vm.filter(|_| view.intent == Intent::Stop).map(|vm| self.stop(vm));
        };
        if view.intent == Intent::Receive {
            return self.receive(view, record);
        }
        if record.primary != view.node {
            (self.session, self.is_replica_lost, self.catch_up) = (None, false, CatchUp::default());
            return start::not_primary(view, record);
        }
        match view.vm {
            Some(vm) => self.running(view, record, vm),
            None => self.stopped(view, record),
        }
    }

    /// Takes the outcome of the action that [`Self::next`] has returned.
    pub fn report(&mut self, now: Duration, action: &Action, outcome: Outcome) {
        if outcome == Outcome::Running {
            return;
        }
        if self.catch_up.is_acting {
            return self.catch_up.report(now, self.timings, action, outcome);
        }
        let is_done = outcome != Outcome::Failed;
        self.flushes.report(action, is_done);
        match (action, outcome) {
            (&Action::Call(Request::Open { generation }), Outcome::Opened(offer)) => {
                let stage = if offer.is_stamped { Stage::Stamped } else { Stage::Opened };
                self.session = Some(Session { export: offer.export, generation, stage });
            }
            (Action::Call(Request::Open { .. }), _) => {
                self.is_replica_lost = true;
                self.resync_at = now + self.timings.retry;
            }
            (Action::Compare(_), _) => self.advance(now, is_done, Stage::Compared),
            (Action::Call(Request::Seal { .. }), _) => self.advance(now, is_done, Stage::Stamped),
            (Action::Attach(_), _) => self.advance(now, is_done, Stage::Stamped),
            (Action::Copy(_), _) => self.advance(now, is_done, Stage::Copied),
            (Action::FlushReplica(_), _) => self.advance(now, is_done, Stage::Flushed),
            (Action::Detach, _) => self.back_off(now),
            (Action::DropBitmap, Outcome::Done) => self.backoff = Duration::ZERO,
            _ => {}
        }
    }

    /// Ends the delay of the next resync, on an operator's request.
    pub fn retry_now(&mut self) {
        (self.resync_at, self.backoff) = (Duration::ZERO, Duration::ZERO);
        if !self.is_catching_up() {
            self.catch_up = CatchUp::default();
        }
    }

    /// Drops what the view has outdated, and activates the permission of a commit that has taken effect.
    fn observe(&mut self, view: &View<'_>) {
        if let Some(record) = view.record.filter(|record| self.sequence != Some(record.sequence)) {
            self.sequence = Some(record.sequence);
            self.grant = self.proposal.take().filter(|(sent, _)| sent == record).map(|(_, grant)| grant);
            self.session.take_if(|session| session.generation != record.generation);
        }
        let has_expired = |grant: Grant| match grant {
            Grant::Launch { keeps_generation: true, .. } if !view.is_unchanged => true,
            Grant::Launch { .. } | Grant::CleanStop { .. } => view.vm.is_some(),
            Grant::ResetBitmaps => view.vm.is_none(),
            Grant::CatchUp => view.vm.is_some() || view.intent != Intent::Stop,
            Grant::Write => view.intent != Intent::Write,
        };
        self.grant.take_if(|grant| has_expired(*grant));
        self.proposal.take_if(|(_, grant)| has_expired(*grant));
        self.flushes.observe(view);
        self.catch_up.observe(view);
    }

    /// Commits a record that carries a permission. A retry sends the same record, so that either attempt can take effect.
    fn propose(&mut self, record: Record, grant: Grant) -> Action {
        self.proposal.take_if(|(_, pending)| *pending != grant);
        Action::Commit(self.proposal.get_or_insert((record, grant)).0.clone())
    }

    fn advance(&mut self, now: Duration, is_done: bool, stage: Stage) {
        if !is_done {
            self.is_replica_lost = true;
            self.back_off(now);
        } else if let Some(session) = &mut self.session {
            session.stage = stage;
        }
    }

    /// Gives the export up, and delays the next resync. The failure of an action and the detach that follows count once.
    fn back_off(&mut self, now: Duration) {
        self.session = None;
        if now >= self.resync_at {
            self.backoff = (self.backoff * 2).max(self.timings.retry).min(self.timings.backoff_max);
            self.resync_at = now + self.backoff;
        }
    }
}
