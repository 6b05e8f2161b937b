//! A node that has left its cluster for good keeps the tree with the past of its files, and nothing that gives it a say in
//! another cluster's.
//!
//! Epochs name the history of one cluster. In another one they would be compared with those of strangers: the tree of the
//! old cluster could win over the new one's, or count as a part of its history.

use super::{Replica, phase::Phase};
use crate::{
    electorate::Electorates,
    epoch::{Epoch, Epochs},
    lineage::Lineage,
    tree::EMPTY_VERSION,
};

impl Replica {
    /// Makes the history one that was written stand-alone. Only a stand-alone replica does so.
    pub(super) fn separated(&mut self) {
        let own = match self.tree.version() {
            EMPTY_VERSION => Epochs::default(),
            _ => Epochs::new(vec![(Epoch::LOCAL, EMPTY_VERSION + 1)]),
        };
        let is_own = (self.epoch, self.promised) == (Epoch::LOCAL, Epoch::LOCAL) && self.epochs == own;
        if is_own || !matches!(self.phase, Phase::Local(_)) {
            return;
        }
        tracing::info!(node = %self.settings.node, epoch = %self.epoch, "discarded the epochs of the previous cluster");
        (self.epoch, self.promised, self.epochs) = (Epoch::LOCAL, Epoch::LOCAL, own);
        self.electorates = Electorates::default();
        self.lineage = Lineage::load(None, Epoch::LOCAL, &self.log);
        // What was removed because it is the cluster's, its keys among it, is nobody's business in another one.
        self.history.forget_gone(&mut self.builder, &self.tree);
        self.builder.put_epochs(&self.epochs);
        self.builder.touch_meta();
    }
}
