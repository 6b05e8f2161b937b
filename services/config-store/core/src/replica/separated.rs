//! A node that has permanently left its cluster keeps the config store and its file history, but discards all state that would
//! influence another cluster's synchronization.
//!
//! Epochs identify the history of one cluster. In another cluster they would be compared with unrelated epochs: the old
//! cluster's tree could win over the new one's, or count as a part of its history.

use super::{Replica, phase::Phase, promises::Promises};
use crate::{
    epoch::{Epoch, Epochs},
    lineage::Lineage,
    tree::EMPTY_VERSION,
};

impl Replica {
    /// Resets the history to one written in stand-alone mode. Has no effect unless the replica is stand-alone.
    pub(super) fn separated(&mut self) {
        let own = match self.tree.version() {
            EMPTY_VERSION => Epochs::default(),
            _ => Epochs::new(vec![(Epoch::LOCAL, EMPTY_VERSION + 1)]),
        };
        let is_own = self.promises.is_blank() && self.epochs == own;
        if is_own || !matches!(self.phase, Phase::Local(_)) {
            return;
        }
        tracing::info!(node = %self.settings.node, epoch = %self.epoch(), "discarded the epochs of the previous cluster");
        (self.promises, self.epochs) = (Promises::default(), own);
        self.lineage = Lineage::load(None, Epoch::LOCAL, &self.log);
        // Deleted files of the old cluster, including its keys, must not leak into another cluster.
        self.history.forget_gone(&mut self.builder, &self.tree);
        self.builder.put_epochs(&self.epochs);
        self.builder.touch_meta();
    }
}
