//! Hides changes from readers until they are committed.
//!
//! The replica applies and stores an operation when the group delivers it. The operation is committed only when members with
//! enough votes have stored it too. A reader that saw it earlier would see a rollback if the group continued without it, so
//! each step is queued here, in order, until then.

use std::collections::{BTreeSet, VecDeque};

use super::Replica;
use crate::{
    io::Output,
    tree::{Replacement, Step, Tree},
};

/// The committed version, and the steps after it. That version falls only when another history replaces committed writes.
#[derive(Debug)]
pub(super) struct Commits {
    committed: u64,
    /// The version at startup. The stored `committed` lags, so any write up to here may have been acknowledged.
    loaded_version: u64,
    /// Steps that are applied and not yet published, oldest first.
    steps: VecDeque<Replacement>,
}

impl Commits {
    pub(super) fn loaded(committed: u64, loaded_version: u64) -> Self {
        Self { committed, loaded_version, steps: VecDeque::new() }
    }

    pub(super) fn committed(&self) -> u64 {
        self.committed
    }

    /// Whether a write after this version may have been acknowledged.
    pub(super) fn may_have_acknowledged_after(&self, version: u64) -> bool {
        self.committed.max(self.loaded_version) > version
    }

    /// Notes that a history that ends at `version` replaces the writes after `common`. Returns whether some of them were committed.
    pub(super) fn discard_after(&mut self, common: u64, version: u64) -> bool {
        self.loaded_version = self.loaded_version.min(common);
        let was_committed = self.committed > common;
        if was_committed {
            self.committed = version;
        }
        was_committed
    }

    /// Queues the `steps` of one operation as a single step, so that readers see it atomically. `tree` is the result.
    pub(super) fn performed(&mut self, tree: &Tree, steps: &[Step]) {
        let entries = if let [step] = steps {
            step.after.iter().cloned().collect()
        } else {
            let inodes: BTreeSet<u64> = steps.iter().map(|step| step.effect.inode).collect();
            inodes.iter().filter_map(|inode| tree.entry(*inode).cloned()).collect()
        };
        let removed = steps.iter().filter_map(|step| step.effect.removed).collect();
        self.steps.push_back(Replacement { root: tree.root(), entries, removed });
    }

    /// Records that another tree was adopted, which differs from the previous one in `touched`. All queued steps are merged
    /// into the one step that leads to it, whether or not they are in its history.
    pub(super) fn replaced(&mut self, tree: &Tree, touched: impl Iterator<Item = u64>) {
        let mut inodes: BTreeSet<u64> = touched.collect();
        for step in self.steps.drain(..) {
            inodes.extend(step.entries.iter().map(crate::Entry::inode));
            inodes.extend(step.removed);
        }
        let entries = inodes.iter().filter_map(|inode| tree.entry(*inode).cloned()).collect();
        let removed = inodes.into_iter().filter(|inode| tree.entry(*inode).is_none()).collect();
        self.steps.push_back(Replacement { root: tree.root(), entries, removed });
    }
}

impl Replica {
    /// Raises the committed version, and notifies readers and watchers.
    pub(super) fn advance_committed(&mut self, version: u64) {
        let from = self.commits.committed;
        if version <= from {
            return;
        }
        assert!(version <= self.tree.version(), "only applied operations are committed");
        self.commits.committed = version;
        self.publish_committed();
        self.outputs.push_back(
            self.log.changes(from, version).map_or(Output::WatchReset { version }, Output::Changed),
        );
    }

    /// Emits the steps that have been committed since the last call.
    pub(super) fn publish_committed(&mut self) {
        let Commits { committed, steps, .. } = &mut self.commits;
        let count = steps.iter().take_while(|step| step.root.version <= *committed).count();
        if count > 0 {
            self.outputs.push_back(Output::Committed(steps.drain(..count).collect()));
        }
    }
}
