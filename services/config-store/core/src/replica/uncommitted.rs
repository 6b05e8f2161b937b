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

/// Steps that are applied and not yet committed, oldest first.
#[derive(Debug, Default)]
pub(super) struct Uncommitted(VecDeque<Replacement>);

impl Uncommitted {
    /// Queues the `steps` of one operation as a single step, so that readers see it atomically. `tree` is the result.
    pub(super) fn performed(&mut self, tree: &Tree, steps: &[Step]) {
        let entries = if let [step] = steps {
            step.after.iter().cloned().collect()
        } else {
            let inodes: BTreeSet<u64> = steps.iter().map(|step| step.effect.inode).collect();
            inodes.iter().filter_map(|inode| tree.entry(*inode).cloned()).collect()
        };
        let removed = steps.iter().filter_map(|step| step.effect.removed).collect();
        self.0.push_back(Replacement { root: tree.root(), entries, removed });
    }

    /// Records that another tree was adopted, which differs from the previous one in `touched`. All queued steps are merged
    /// into the one step that leads to it, whether or not they are in its history.
    pub(super) fn replaced(&mut self, tree: &Tree, touched: impl Iterator<Item = u64>) {
        let mut inodes: BTreeSet<u64> = touched.collect();
        for step in self.0.drain(..) {
            inodes.extend(step.entries.iter().map(crate::Entry::inode));
            inodes.extend(step.removed);
        }
        let entries = inodes.iter().filter_map(|inode| tree.entry(*inode).cloned()).collect();
        let removed = inodes.into_iter().filter(|inode| tree.entry(*inode).is_none()).collect();
        self.0.push_back(Replacement { root: tree.root(), entries, removed });
    }

    fn up_to(&mut self, version: u64) -> Vec<Replacement> {
        let count = self.0.iter().take_while(|step| step.root.version <= version).count();
        self.0.drain(..count).collect()
    }
}

impl Replica {
    /// Emits the steps that have been committed since the last call.
    pub(super) fn publish_committed(&mut self) {
        let steps = self.uncommitted.up_to(self.committed);
        if !steps.is_empty() {
            self.outputs.push_back(Output::Committed(steps));
        }
    }
}
