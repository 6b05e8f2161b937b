//! The two ways in which a QEMU ends without invalidating the bitmap: a clean stop, and the switchover of a live migration.
//!
//! Both first make the paused VM's writes durable on each copy. The next QEMU starts with an empty bitmap, which could not
//! repair a write that a copy loses from its cache later.

use super::{Action, Fault, Grant, Graph, Intent, Primary, Run, View, Vm};
use crate::{Error, Record, State};

/// Whether each step has succeeded since the VM was paused; `None` until it is tried.
#[derive(Debug, Clone, Default)]
pub(super) struct Flushes {
    /// The intent for which they count.
    intent: Option<Intent>,
    local: Option<bool>,
    replica: Option<bool>,
    bitmap: Option<bool>,
}

impl Flushes {
    pub(super) fn observe(&mut self, view: &View<'_>) {
        let intent = view.vm.filter(|vm| vm.run != Run::Running).map(|_| view.intent);
        if intent.is_none() || intent != self.intent {
            *self = Self { intent, ..Self::default() };
        }
    }

    pub(super) fn report(&mut self, action: &Action, is_done: bool) {
        match action {
            Action::FlushLocal => self.local = Some(is_done),
            Action::FlushReplica(_) => self.replica = Some(is_done),
            Action::SaveBitmap => self.bitmap = Some(is_done),
            _ => {}
        }
    }

    /// The flush that is still due.
    fn next(&self, vm: Vm) -> Option<Action> {
        match (self.local, self.replica, vm.graph) {
            (None, ..) => Some(Action::FlushLocal),
            (Some(true), None, Graph::Attached(export)) if vm.fault.is_none() => {
                Some(Action::FlushReplica(export))
            }
            _ => None,
        }
    }

    /// Whether both copies have all writes durably, provided that the replica was current.
    fn are_complete(&self, vm: Vm) -> bool {
        self.local == Some(true) && self.replica == Some(true) && vm.fault.is_none()
    }
}

impl Primary {
    /// No failure prevents a stop; it only leaves the flag unset. The flag is committed after QEMU has exited, so that it
    /// never describes a VM that could still write.
    pub(super) fn stop(&mut self, vm: Vm) -> Action {
        // If the stop is cancelled, its flush must not count as the last step of a resync.
        self.session = None;
        if vm.run == Run::Running {
            return Action::Pause;
        }
        if let Some(flush) = self.flushes.next(vm) {
            return flush;
        }
        // A write that has failed locally may have reached the replica without setting a bit.
        if self.flushes.local == Some(true) && matches!(vm.fault, None | Some(Fault::Replica)) {
            // It is saved even for a current replica, which may become stale while the VM is stopped.
            if vm.bitmaps.is_some() && self.flushes.bitmap.is_none() {
                return Action::SaveBitmap;
            }
            let saved = vm.bitmaps.filter(|_| self.flushes.bitmap == Some(true));
            self.grant = Some(Grant::CleanStop {
                is_identical: self.flushes.are_complete(vm),
                saved: saved.map(|bitmaps| bitmaps.generation),
            });
        }
        Action::Kill
    }

    pub(super) fn switchover(&self, record: &Record, vm: Vm) -> Action {
        // The monitor can resume it. Its disks have then moved on from the memory that the target has.
        if vm.run == Run::Running {
            return Action::Reject(Error::Resumed);
        }
        if record.state != State::Current {
            return Action::Reject(Error::NotCurrent {
                state: record.state,
                primary: record.primary.clone(),
            });
        }
        self.flushes.next(vm).unwrap_or_else(|| {
            if self.flushes.are_complete(vm) {
                Action::CommitMigration(record.swapped())
            } else {
                Action::Reject(Error::CopyFailed)
            }
        })
    }
}
