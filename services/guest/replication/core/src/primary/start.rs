//! The decisions while this node has no QEMU: a start, an offline write, and the target's side of a migration.

use super::{
    Action, Grant, Intent, Launch, Primary, View,
    resync::{Stage, open},
};
use crate::{Cause, Error, Mismatch, Record, State};

/// The guest belongs to another node, after a takeover, a handover or a migration.
pub(super) fn not_primary(view: &View<'_>, record: &Record) -> Option<Action> {
    if view.vm.is_some() {
        return Some(Action::Kill);
    }
    let error = || Error::NotPrimary { node: view.node.to_owned(), primary: record.primary.clone() };
    (view.intent != Intent::Stop).then(|| Action::Reject(error()))
}

fn invalid_copy(view: &View<'_>, mismatch: Mismatch) -> Action {
    Action::Reject(Error::InvalidCopy { node: view.node.to_owned(), mismatch })
}

/// Stamps volumes that are new or were changed offline, and then has the record require that stamp.
pub(super) fn adopt_volumes(view: &View<'_>, record: &Record) -> Action {
    if view.copy.check_exact(record.generation).is_ok() {
        return Action::Commit(Record { min_stamp: Some(record.generation), ..record.successor() });
    }
    let stamp = view.copy.new_stamp(record.generation);
    stamp.map_or_else(|| invalid_copy(view, Mismatch::Offline), Action::WriteStamp)
}

/// The action for a primary whose copy does not match. That copy must neither run nor overwrite the replica.
fn check_copy(view: &View<'_>, record: &Record) -> Option<Action> {
    Some(match view.copy.check(record.min_stamp?, record.generation).err()? {
        Mismatch::Replaced | Mismatch::Reverted if record.state == State::Current => {
            let next = record.swapped().next_generation(Cause::CopyReplaced, view.unix_time);
            Action::HandOver(next)
        }
        // Nothing proves that this copy is bad, so it stays current until the other one has been used.
        Mismatch::Missing | Mismatch::Unstamped if record.state == State::Current => {
            Action::HandOver(record.handed_over(view.unix_time))
        }
        mismatch => invalid_copy(view, mismatch),
    })
}

impl Primary {
    pub(super) fn stopped(&mut self, view: &View<'_>, record: &Record) -> Option<Action> {
        if let Some(Grant::CleanStop { is_identical, saved }) = self.grant {
            if is_identical && record.state == State::Current {
                return Some(Action::Commit(Record { is_clean: true, ..record.successor() }));
            }
            if saved == Some(record.generation) {
                let stale = record.stale(Cause::ReplicaLost, view.unix_time);
                return Some(Action::Commit(Record { is_clean: true, ..stale }));
            }
        }
        match view.intent {
            // The export from this node's time as the replica may still apply writes of the former primary.
            _ if view.is_exporting => None,
            Intent::Write => Some(check_copy(view, record).unwrap_or_else(|| self.write(view, record))),
            Intent::Switchover { .. } => Some(Action::Reject(Error::CopyFailed)),
            Intent::Stop => self.catch_up(view, record),
            _ if record.min_stamp.is_none() => Some(adopt_volumes(view, record)),
            Intent::Run => Some(check_copy(view, record).unwrap_or_else(|| self.start(view, record))),
            Intent::Receive => None,
        }
    }

    fn write(&mut self, view: &View<'_>, record: &Record) -> Action {
        if self.grant == Some(Grant::Write) {
            return Action::AllowWrite;
        }
        let next = Record { min_stamp: None, ..record.next_generation(Cause::OfflineWrite, view.unix_time) };
        self.propose(next, Grant::Write)
    }

    fn start(&mut self, view: &View<'_>, record: &Record) -> Action {
        let Some(grant @ Grant::Launch { loads_bitmap, .. }) = self.grant else {
            (self.session, self.is_replica_lost) = (None, false);
            let loads_bitmap = record.state != State::Current;
            let knows_differences = !loads_bitmap || view.saved_bitmap == Some(record.generation);
            if record.is_clean && view.is_unchanged && knows_differences {
                let next = Record { is_clean: false, ..record.successor() };
                return self.propose(next, Grant::Launch { loads_bitmap, keeps_generation: true });
            }
            let cause =
                if record.is_clean && !view.is_unchanged { Cause::OfflineWrite } else { Cause::UncleanStop };
            let next = record.next_generation(cause, view.unix_time);
            return self.propose(next, Grant::Launch { loads_bitmap: false, keeps_generation: false });
        };
        let launch = Launch { export: None, generation: record.generation, loads_bitmap };
        if record.state != State::Current {
            return Action::Launch(launch);
        }
        let cause = match self.session.take() {
            _ if view.is_suspended => Cause::Planned,
            _ if self.is_replica_lost => Cause::ReplicaLost,
            None => return open(record),
            Some(session) if session.stage == Stage::Opened => Cause::CopyReplaced,
            Some(session) => return Action::Launch(Launch { export: Some(session.export), ..launch }),
        };
        // The copies are identical, so the empty bitmap is valid without a new generation.
        self.propose(record.stale(cause, view.unix_time), grant)
    }

    /// Starts the QEMU of an incoming migration on the replica's volumes, with the source's as its second copy. Its empty
    /// bitmap becomes valid at the switchover. That QEMU then belongs to the migration, until the intent changes.
    pub(super) fn receive(&mut self, view: &View<'_>, record: &Record) -> Option<Action> {
        if view.vm.is_some() {
            return None;
        }
        let (session, is_source_lost) = (self.session.take(), std::mem::take(&mut self.is_replica_lost));
        let error = if record.replica != view.node {
            Error::NotReplica { node: view.node.to_owned(), replica: record.replica.clone() }
        } else if record.state != State::Current {
            Error::NotCurrent { state: record.state, primary: record.primary.clone() }
        } else if let Err(mismatch) = view.copy.check_exact(record.generation) {
            return Some(invalid_copy(view, mismatch));
        } else {
            match session {
                None if !is_source_lost => return Some(open(record)),
                Some(session) if session.stage == Stage::Stamped => {
                    let (export, generation) = (Some(session.export), record.generation);
                    return Some(Action::Launch(Launch { export, generation, loads_bitmap: false }));
                }
                _ => Error::CopyFailed,
            }
        };
        Some(Action::Reject(error))
    }
}
