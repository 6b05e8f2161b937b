//! Protects acknowledged writes after a replica has lost its store.
//!
//! A replica with an empty store is *blank*: it has no record of any promise. A joining node is blank too, but has no vote
//! until it is in sync. A blank replica with votes may have acknowledged writes on its lost disk. If the blank and the
//! offline members together could have been the majority that acknowledged a write, a round must wait for the offline
//! members, which may have the only copy. It does not wait if no member is offline, or if the operator has lowered the
//! expected votes.
//!
//! A blank replica checks this itself before it adopts any state, so it needs its ring's quorum view to take part in a
//! round.
//! `services/config-store/core/README.md`, "A disk that forgets".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{epoch::Epoch, message::MemberState, quorum::QuorumView, tree::EMPTY_VERSION};

impl MemberState {
    /// Whether this replica has never been in an epoch, or has lost the record of it.
    pub(super) fn is_blank(&self) -> bool {
        (self.epoch, self.promised) == (Epoch::LOCAL, Epoch::LOCAL)
    }
}

impl Replica {
    /// Whether this replica is blank and lacks the quorum view of its group's ring. It then withholds its state.
    pub(super) fn awaits_view(&self) -> bool {
        let has_view =
            self.view.as_ref().zip(self.group.as_ref()).is_some_and(|(view, group)| view.ring == group.ring);
        !has_view && (self.epoch, self.promised) == (Epoch::LOCAL, Epoch::LOCAL)
    }

    /// Sends the withheld state. `awaited` is the value of [`Replica::awaits_view`] before the new view arrived.
    pub(super) fn send_withheld_state(&mut self, awaited: bool) {
        if let Phase::Exchange(exchange) = &self.phase
            && awaited
        {
            self.send_own_state(exchange.round);
        }
    }

    /// Whether a round may continue with these states. If not, records the blocking blank members for error messages.
    pub(super) fn may_continue_with_blanks(&mut self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        let blanks = self.blocking_blanks(states);
        if blanks != self.wiped_nodes && !blanks.is_empty() {
            let absent = self.view.as_ref().map(|view| view.absent.as_slice()).unwrap_or_default();
            tracing::warn!(node = %self.settings.node, forgot = ?blanks, ?absent, "members have an empty store: waiting for the offline nodes");
        }
        self.wiped_nodes = blanks;
        self.wiped_nodes.is_empty()
    }

    /// Whether blank participants may begin the first history. Its epoch would supersede that of a node that returns.
    fn may_be_new_cluster(&self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        let view = self.view.as_ref();
        let is_empty = states.values().all(|state| state.version <= EMPTY_VERSION);
        // With `two_node` or a tie breaker, one wiped node is quorate on its own.
        let lacks_majority = view.is_some_and(|view| {
            (view.two_node.is_some() || view.changing_rule.is_some())
                && !view.absent.is_empty()
                && view.votes_of(states.keys()) <= view.expected_votes / 2
        });
        let is_doubtful = self.has_seen_history || (is_empty && lacks_majority);
        let mut reports = states.values().filter_map(|state| state.report.as_deref());
        !self.settings.store_was_lost && (!is_doubtful || reports.any(|report| report.asserts_override))
    }

    /// The blank participants whose lost data makes it unsafe to continue; empty if it is safe.
    fn blocking_blanks(&self, states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
        let blank: BTreeSet<NodeId> =
            states.iter().filter(|(_, state)| state.is_blank()).map(|(node, _)| *node).collect();
        if blank.len() == states.len() {
            return if self.may_be_new_cluster(states) { BTreeSet::new() } else { blank };
        }
        match &self.view {
            // The view was lost after this replica sent its state.
            _ if self.awaits_view() => blank,
            Some(view) if could_have_acknowledged(view, states, &blank) => blank,
            _ => BTreeSet::new(),
        }
    }
}

/// Whether the blank participants and the offline members together have enough votes to have acknowledged a write.
fn could_have_acknowledged(
    view: &QuorumView,
    states: &BTreeMap<NodeId, MemberState>,
    blank: &BTreeSet<NodeId>,
) -> bool {
    let all_present = view.absent.is_empty() && view.votes.keys().all(|node| states.contains_key(node));
    let blank_votes = view.votes_of(blank);
    let offline_votes = view.expected_votes.saturating_sub(view.votes_of(states.keys()));
    !all_present && blank_votes > 0 && blank_votes + offline_votes > view.expected_votes / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checksum::Checksum,
        epoch::Epochs,
        quorum::tests::{node, view},
    };

    fn states(intact: &[u32], blank: &[u32]) -> BTreeMap<NodeId, MemberState> {
        let state = |seq| MemberState {
            epoch: Epoch { seq, ..Epoch::LOCAL },
            promised: Epoch { seq, ..Epoch::LOCAL },
            version: 1 + seq,
            chain: [0; 32],
            checksum: Checksum::default(),
            log_first: 2,
            epochs: Epochs::default(),
            electorates: Default::default(),
            report: None,
        };
        let with = |ids: &[u32], seq| ids.iter().map(|id| (node(*id), state(seq))).collect::<Vec<_>>();
        [with(intact, 4), with(blank, 0)].into_iter().flatten().collect()
    }

    fn blocks(expected: u32, intact: &[u32], blank: &[u32]) -> bool {
        let present: Vec<u32> = [intact, blank].concat();
        let blank_nodes = blank.iter().copied().map(node).collect();
        let view = view(expected, expected / 2 + 1, &present);
        could_have_acknowledged(&view, &states(intact, blank), &blank_nodes)
    }

    #[test]
    fn blank_and_offline_members_block_a_round_if_together_they_are_a_majority() {
        assert!(blocks(3, &[3], &[1]));
        assert!(blocks(4, &[3], &[1, 2]));
        assert!(blocks(5, &[1, 2], &[3]));
        assert!(!blocks(5, &[1, 2, 3], &[4]));
        assert!(!blocks(7, &[1, 2, 3, 4], &[5]));
    }

    #[test]
    fn a_round_does_not_wait_if_no_member_is_offline() {
        assert!(!blocks(2, &[1], &[2]));
        assert!(!blocks(3, &[1], &[2, 3]));
    }

    #[test]
    fn a_blank_member_without_votes_does_not_block_a_round() {
        let mut view = view(3, 2, &[1, 2]);
        view.votes.insert(node(4), 0);
        assert!(!could_have_acknowledged(&view, &states(&[1, 2], &[4]), &BTreeSet::from([node(4)])));
    }

    #[test]
    fn lowering_the_expected_votes_unblocks_a_round() {
        let mut lowered = view(3, 2, &[1, 3]);
        assert!(could_have_acknowledged(&lowered, &states(&[3], &[1]), &BTreeSet::from([node(1)])));
        lowered.expected_votes = 2;
        assert!(!could_have_acknowledged(&lowered, &states(&[3], &[1]), &BTreeSet::from([node(1)])));
    }
}
