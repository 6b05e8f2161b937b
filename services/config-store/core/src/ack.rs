//! Tracks each member's durable position, and derives the committed position from them.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::NodeId;

use crate::{checksum::Checksum, electorate::Electorate, quorum::QuorumView};

/// How many positions back a replica can compare its checksum with another's report.
const CHECKPOINTS_MAX: usize = 4096;
/// Pending positions that start a batch even while the previous one is uncommitted.
const FULL_BATCH: u64 = 64;

/// The tree's version and checksum at a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Checkpoint {
    position: u64,
    version: u64,
    checksum: Checksum,
}

/// The applied, durable and committed positions of one epoch.
///
/// Position 0 is the activation. Every operation takes the next one, even if it is rejected, because a rejection must also be
/// committed before it is returned.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    position: u64,
    committed: Option<u64>,
    committed_version: u64,
    durable: BTreeMap<NodeId, u64>,
    checkpoints: VecDeque<Checkpoint>,
    /// Position and version that this replica's disk has: a slow one may always be further back than the checkpoints.
    stored: Option<(u64, u64)>,
    /// A commit also needs a quorum of this electorate, however the votes change.
    electorate: Option<Electorate>,
}

impl Ledger {
    /// A ledger at position 0 of a tree.
    pub(crate) fn new(version: u64, checksum: Checksum) -> Self {
        Self::starting_at(0, version, checksum)
    }

    /// The ledger of a replica that enters the epoch at `position`.
    pub(crate) fn starting_at(position: u64, version: u64, checksum: Checksum) -> Self {
        let checkpoints = VecDeque::from([Checkpoint { position, version, checksum }]);
        Self { position, checkpoints, ..Self::default() }
    }

    /// The same for an epoch that may have an electorate.
    pub(crate) fn with_electorate(self, electorate: Option<Electorate>) -> Self {
        Self { electorate, ..self }
    }

    pub(crate) fn electorate(&self) -> Option<&Electorate> {
        self.electorate.as_ref()
    }

    /// Whether the members other than `me` that have reported a position or a later one are enough.
    pub(crate) fn others_suffice(
        &self,
        reports: &BTreeMap<NodeId, u64>,
        me: NodeId,
        position: u64,
        view: &QuorumView,
    ) -> bool {
        let has_stored = |node: NodeId| node != me && reports.get(&node) >= Some(&position);
        view.votes_of(reports.keys().filter(|node| has_stored(**node))) >= view.votes_needed()
            && self.is_quorum(has_stored)
    }

    fn is_quorum(&self, has_stored: impl Fn(NodeId) -> bool) -> bool {
        self.electorate.as_ref().is_none_or(|electorate| electorate.is_quorum(has_stored))
    }

    /// The last applied position.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Takes the next position.
    pub(crate) fn advance(&mut self, version: u64, checksum: Checksum) -> u64 {
        self.position += 1;
        if self.checkpoints.len() == CHECKPOINTS_MAX {
            self.checkpoints.pop_front();
        }
        self.checkpoints.push_back(Checkpoint { position: self.position, version, checksum });
        self.position
    }

    /// The version and checksum at a position, if its checkpoint is still kept.
    pub(crate) fn at(&self, position: u64) -> Option<(u64, Checksum)> {
        let first = self.checkpoints.front()?.position;
        let index = usize::try_from(position.checked_sub(first)?).ok()?;
        self.checkpoints.get(index).map(|checkpoint| (checkpoint.version, checkpoint.checksum))
    }

    fn version_at(&self, position: u64) -> Option<u64> {
        match self.stored {
            Some((at, version)) if at == position => Some(version),
            _ => self.at(position).map(|(version, _)| version),
        }
    }

    /// Whether a position is beyond what this replica had stored so far.
    pub(crate) fn is_unstored(&self, position: u64) -> bool {
        self.stored.is_none_or(|(stored, _)| stored < position)
    }

    /// This replica has stored everything up to a position, where its tree had this version.
    pub(crate) fn report_own(&mut self, me: NodeId, position: u64, version: u64) {
        self.stored = Some((position, version));
        self.report(me, position);
    }

    /// Records that a member has stored everything up to a position.
    pub(crate) fn report(&mut self, member: NodeId, position: u64) {
        let known = self.durable.entry(member).or_default();
        *known = position.max(*known);
    }

    /// Whether the other members' reports suffice to commit a position.
    pub(crate) fn is_committed_without(&self, me: NodeId, position: u64, view: &QuorumView) -> bool {
        self.others_suffice(&self.durable, me, position, view)
    }

    /// Whether a member has stored uncommitted positions, and less than a full batch has followed them.
    pub(crate) fn is_ahead(&self, member: NodeId) -> bool {
        self.durable
            .get(&member)
            .is_some_and(|at| Some(*at) > self.committed && self.position - at < FULL_BATCH)
    }

    /// Whether `member` has reported a later position than `other`.
    pub(crate) fn has_stored_more(&self, member: NodeId, other: NodeId) -> bool {
        self.durable.get(&member) > self.durable.get(&other)
    }

    /// Commits the highest position that members with enough votes, and `also`, have stored. The result never decreases.
    pub(crate) fn commit(&mut self, view: &QuorumView, also: Option<NodeId>) -> Option<u64> {
        let most = match also {
            Some(member) => self.durable.get(&member),
            None => self.durable.values().max(),
        };
        let Some(&most) = most.filter(|most| Some(**most) > self.committed) else { return self.committed };
        // The usual case while reports are outstanding, which needs no sorting.
        let ahead = self.durable.iter().filter(|(_, at)| Some(**at) > self.committed);
        if view.votes_of(ahead.map(|(node, _)| node)) < view.votes_needed() {
            return self.committed;
        }
        let mut reports: Vec<(u64, NodeId)> = self.durable.iter().map(|(node, at)| (*at, *node)).collect();
        reports.sort_unstable_by(|a, b| b.cmp(a));
        let mut votes = 0;
        for (position, node) in reports {
            votes += view.votes_of([&node]);
            if votes >= view.votes_needed()
                && self.is_quorum(|node| self.durable.get(&node) >= Some(&position))
            {
                let position = position.min(most).min(self.position);
                // Without its version, a write could be acknowledged but not published. A later position will have one.
                if self.version_at(position).is_some() {
                    self.commit_to(position);
                }
                break;
            }
        }
        self.committed
    }

    /// Everything up to this position is committed.
    pub(crate) fn commit_to(&mut self, position: u64) {
        if self.committed.is_some_and(|committed| committed >= position) {
            return;
        }
        self.committed = Some(position);
        // A checkpoint that is no longer kept raises nothing: a later position will.
        if let Some(version) = self.version_at(position) {
            self.committed_version = version;
        }
    }

    /// The last committed position; `None` before the activation itself is.
    pub(crate) fn committed(&self) -> Option<u64> {
        self.committed
    }

    /// Version of the tree at the last committed position.
    pub(crate) fn committed_version(&self) -> Option<u64> {
        self.committed.map(|_| self.committed_version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::tests::{node, view};

    fn ledger(positions: u64) -> Ledger {
        let mut ledger = Ledger::new(100, Checksum::default());
        for step in 1..=positions {
            ledger.advance(100 + step, Checksum::default());
        }
        ledger
    }

    #[test]
    fn a_position_is_committed_once_a_majority_has_stored_it() {
        let view = view(3, 2, &[1, 2, 3]);
        let mut ledger = ledger(5);
        ledger.report(node(1), 5);
        assert_eq!(ledger.commit(&view, None), None);
        ledger.report(node(2), 3);
        assert_eq!((ledger.commit(&view, None), ledger.committed_version()), (Some(3), Some(103)));
        ledger.report(node(3), 4);
        assert_eq!(ledger.commit(&view, None), Some(4));
    }

    #[test]
    fn a_late_or_lower_report_does_not_lower_the_commit() {
        let view = view(3, 2, &[1, 2, 3]);
        let mut ledger = ledger(5);
        ledger.report(node(1), 5);
        ledger.report(node(2), 5);
        ledger.commit(&view, None);
        ledger.report(node(2), 1);
        assert_eq!(ledger.commit(&view, None), Some(5));
    }

    #[test]
    fn a_report_is_needed_unless_the_others_have_enough_votes() {
        let view = view(3, 2, &[1, 2, 3]);
        let mut ledger = ledger(5);
        ledger.report(node(3), 5);
        ledger.report(node(1), 5);
        assert!(!ledger.is_committed_without(node(3), 5, &view));
        ledger.report(node(2), 4);
        assert!(!ledger.is_committed_without(node(3), 5, &view));
        assert!(ledger.is_committed_without(node(3), 4, &view));
    }

    #[test]
    fn reports_count_by_votes_and_only_from_members() {
        let mut view = view(5, 3, &[1, 2, 3]);
        view.votes.insert(node(1), 3);
        let mut ledger = ledger(2);
        ledger.report(node(9), 2);
        ledger.report(node(2), 2);
        assert_eq!(ledger.commit(&view, None), None);
        ledger.report(node(1), 1);
        assert_eq!(ledger.commit(&view, None), Some(1));
    }

    #[test]
    fn only_applied_positions_are_committed() {
        let mut ledger = ledger(1);
        ledger.report(node(1), 40);
        assert_eq!(ledger.commit(&view(1, 1, &[1]), None), Some(1));
    }

    #[test]
    fn a_disk_that_is_further_back_than_the_checkpoints_still_commits() {
        let last = CHECKPOINTS_MAX as u64 + 10;
        let mut ledger = ledger(last);
        ledger.report(node(2), last);
        ledger.report(node(3), last);
        ledger.report_own(node(1), 5, 105);
        assert_eq!(ledger.commit(&view(3, 2, &[1, 2, 3]), Some(node(1))), Some(5));
        assert_eq!(ledger.committed_version(), Some(105));
    }

    #[test]
    fn checkpoints_are_bounded() {
        let ledger = ledger(CHECKPOINTS_MAX as u64 + 10);
        assert_eq!(ledger.at(5), None);
        assert_eq!(ledger.at(4000).map(|(version, _)| version), Some(4100));
    }
}
