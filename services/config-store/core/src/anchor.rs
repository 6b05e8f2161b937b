//! Anchors: the parts of the epoch table at which each node left a history, kept after the table has dropped them.
//!
//! Two histories part where the nodes of one left the other, so the anchors locate a fork of any age. The table itself cannot keep
//! these entries: releases up to 0.2.0 limit its length, and rely on it having no gaps.
//!
//! See `services/config-store/core/README.md`, "Two histories".

use std::collections::BTreeSet;

use bytes::{BufMut as _, BytesMut};
use quorate_types::NodeId;

use crate::{
    epoch::{EPOCHS_MAX, Epochs},
    message::{epochs, put_epochs},
    wire::{Put, Reader, WireError},
};

/// The table entries that an anchor keeps on each side of its version. A node may leave with an older state, or with the newer one of
/// a round that did not complete.
const REACH: usize = 8;
const PER_NODE_MAX: usize = 8;
/// Beyond this, the oldest anchors are dropped, such as those of removed nodes.
const ANCHORS_MAX: usize = 256;
/// The encoded size of an anchor without entries.
const ANCHOR_BYTES_MIN: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Anchor {
    node: NodeId,
    /// The version at which an epoch began with this node in the group.
    version: u64,
    /// Consecutive table entries around that version; empty until the table is about to drop the first of them.
    epochs: Epochs,
}

/// The anchors of one history, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Anchors(Vec<Anchor>);

impl Anchors {
    /// Notes an epoch that begins at `version` of the history with this table.
    ///
    /// A participant has adopted that version, so it needs one anchor. Any other member may enter late or never, so it keeps its
    /// first anchor and its newest ones.
    pub(crate) fn begin(
        &mut self,
        table: &Epochs,
        version: u64,
        participants: &BTreeSet<NodeId>,
        members: &[NodeId],
    ) {
        self.0.retain(|anchor| !participants.contains(&anchor.node));
        for &node in members {
            let own: Vec<usize> = (0..self.0.len()).filter(|index| self.0[*index].node == node).collect();
            if own.last().is_some_and(|index| self.0[*index].version == version) {
                continue;
            }
            if own.len() >= PER_NODE_MAX {
                self.0.remove(own[1]);
            }
            self.0.push(Anchor { node, version, epochs: Epochs::default() });
        }
        self.0.drain(..self.0.len().saturating_sub(ANCHORS_MAX));

        let starts = table.starts();
        if starts.len() < EPOCHS_MAX {
            return;
        }
        for anchor in self.0.iter_mut().filter(|anchor| anchor.epochs.starts().is_empty()) {
            let before = starts.partition_point(|(_, first)| *first <= anchor.version);
            if before <= REACH {
                anchor.epochs = Epochs::new(starts[..before + REACH].to_vec());
            }
        }
    }

    /// The kept parts of the table.
    pub(crate) fn excerpts(&self) -> impl Iterator<Item = &Epochs> {
        self.0.iter().map(|anchor| &anchor.epochs).filter(|excerpt| !excerpt.starts().is_empty())
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_count(self.0.len());
        for anchor in &self.0 {
            out.put_u32_le(anchor.node.get());
            out.put_u64_le(anchor.version);
            put_epochs(out, &anchor.epochs);
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, WireError> {
        let anchor = |reader: &mut Reader| {
            Ok(Anchor { node: reader.node()?, version: reader.u64()?, epochs: epochs(reader)? })
        };
        reader.list("anchors", ANCHOR_BYTES_MIN, ANCHORS_MAX, anchor).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{epoch::Epoch, quorum::tests::node};

    /// A history in which epoch `n` writes version `n + 1`.
    #[derive(Default)]
    struct History {
        table: Epochs,
        anchors: Anchors,
        seq: u64,
    }

    impl History {
        fn run(&mut self, count: usize, participants: &[u32], members: &[u32]) {
            let participants: BTreeSet<NodeId> = participants.iter().copied().map(node).collect();
            let members: Vec<NodeId> = members.iter().copied().map(node).collect();
            for _ in 0..count {
                self.seq += 1;
                self.anchors.begin(&self.table, self.seq, &participants, &members);
                self.table.note(Epoch { seq: self.seq, rep: 1, round: 0 }, self.seq + 1);
            }
        }

        /// The version shared with a replica that has this table and ends at `end`.
        fn common(&self, table: &Epochs, end: u64) -> Option<u64> {
            self.anchors.excerpts().find_map(|excerpt| excerpt.last_shared(None, table, Some(end)))
        }
    }

    #[test]
    fn an_anchor_outlives_the_table_until_its_node_takes_part_again() {
        let mut history = History::default();
        history.run(20, &[1, 2], &[1, 2]);
        let left = history.table.clone();
        history.run(100, &[1], &[1]);
        assert_eq!(history.anchors.excerpts().count(), 0);

        history.run(2 * EPOCHS_MAX, &[1], &[1]);
        assert_eq!(history.common(&left, 21), Some(21));
        assert_eq!(history.common(&left, 25), Some(21), "an uncommitted tail is not shared");

        history.run(3 * PER_NODE_MAX, &[1], &[1, 2]);
        assert_eq!((history.common(&left, 21), history.anchors.0.len()), (Some(21), 1 + PER_NODE_MAX));

        history.run(1, &[1, 2], &[1, 2]);
        assert_eq!((history.common(&left, 21), history.anchors.0.len()), (None, 2));
    }

    #[test]
    fn a_member_that_entered_late_has_an_anchor_there() {
        let mut history = History::default();
        history.run(1, &[1, 2], &[1, 2]);
        history.run(49, &[1], &[1, 2]);
        let left = history.table.clone();
        history.run(2 * EPOCHS_MAX, &[1], &[1]);
        history.run(1, &[1], &[1, 2]);
        assert_eq!(history.common(&left, 51), Some(51));
    }

    #[test]
    fn an_anchor_gives_no_version_if_the_histories_part_after_it() {
        let mut history = History::default();
        history.run(1, &[1, 2], &[1, 2]);
        history.run(49, &[1], &[1]);
        let later = history.table.clone();
        history.run(2 * EPOCHS_MAX, &[1], &[1]);
        assert_eq!((history.anchors.excerpts().count(), history.common(&later, 51)), (1, None));
    }
}
