//! Brings a stale replica up to date while the VM runs.
//!
//! A replica without a stamp of the record's generation is first compared and sealed; the bitmap records the guest's writes
//! meanwhile. From there on both kinds of resync are the same: attach, so that new writes reach both copies, then copy the
//! bitmap's blocks once, flush, and commit.

use super::{Action, Graph, Primary, View, Vm};
use crate::{
    Record, Stamp, State,
    replica::{ExportId, Request},
};

/// The use of one export.
#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    pub(super) export: ExportId,
    /// The generation for which it was opened.
    pub(super) generation: u64,
    pub(super) stage: Stage,
}

/// The last step that has succeeded on an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The copy may differ anywhere.
    Opened,
    /// It differs only in the bitmap's blocks, but not durably.
    Compared,
    /// It durably differs only in the bitmap's blocks.
    Stamped,
    /// It has every acknowledged write.
    Copied,
    /// The writes before the last flush are durable.
    Flushed,
}

pub(super) fn open(record: &Record) -> Action {
    Action::Call(Request::Open { generation: record.generation })
}

impl Primary {
    /// The VM has valid bitmaps and no failed request. It is attached only if the replica is syncing.
    pub(super) fn resync(&mut self, view: &View<'_>, record: &Record, vm: Vm) -> Option<Action> {
        let generation = record.generation;
        if let Graph::Attached(export) = vm.graph {
            // Only a stamped replica is ever attached, so a restarted driver repeats just the copy.
            let session = self.session.filter(|session| session.export == export);
            let adopted = Session { export, generation, stage: Stage::Stamped };
            return Some(match self.session.insert(session.unwrap_or(adopted)).stage {
                Stage::Opened | Stage::Compared | Stage::Stamped => Action::Copy(export),
                Stage::Copied => Action::FlushReplica(export),
                Stage::Flushed => {
                    self.rotate_at = view.now + self.timings.rotation;
                    Action::Commit(record.current())
                }
            });
        }
        if view.is_suspended || view.now < self.resync_at {
            return None;
        }
        // The guest's disks are the volumes that QEMU has open. One that was recreated since must not get a stamp.
        let stamp = Stamp { generation, volumes: view.open_volumes?.clone() };
        if view.copy.stamp.as_ref() != Some(&stamp) {
            return Some(Action::WriteStamp(stamp));
        }
        let Some(Session { export, stage, .. }) = self.session else { return Some(open(record)) };
        Some(match stage {
            _ if record.state == State::Stale => Action::Commit(record.syncing()),
            Stage::Opened => Action::Compare(export),
            Stage::Compared => Action::Call(Request::Seal { export, generation }),
            Stage::Stamped | Stage::Copied | Stage::Flushed => Action::Attach(export),
        })
    }
}
