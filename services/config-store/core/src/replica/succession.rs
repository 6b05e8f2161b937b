//! With `last_man_standing` or `auto_tie_breaker`, an epoch is followed only by one that a quorum of its electorate begins.
//!
//! `services/config-store/core/README.md`, "When the rule for quorum changes".

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{electorate::Proposal, epoch::Epoch, message::MemberState};

impl Replica {
    /// The electorate that this replica would propose for a round of these nodes.
    pub(super) fn proposal(&self, participants: &[NodeId]) -> Option<Proposal> {
        Proposal::new(self.view.as_ref()?, self.electorates.newest(), participants)
    }

    /// Whether a round may proceed with these states. If not, `awaited_nodes` lists the nodes that it waits for.
    pub(super) fn may_succeed(
        &mut self,
        proposal: Option<&Proposal>,
        states: &BTreeMap<NodeId, MemberState>,
    ) -> bool {
        // The starter may have been offline when the option was set.
        let own = self.proposal(&Vec::from_iter(states.keys().copied()));
        let awaited = match proposal.or(own.as_ref()) {
            Some(proposal) => missing_voters(proposal, states),
            None => self.may_have_continued(states),
        };
        if !awaited.is_empty() && self.has_kept_vote() {
            // This replica is about to be a witness, so requests wait instead of failing.
            self.awaited_nodes.clear();
            return false;
        }
        if awaited != self.awaited_nodes && !awaited.is_empty() {
            tracing::warn!(node = %self.settings.node, unheard = ?awaited, "too few members of the last writing quorum are online: waiting for the others");
        }
        self.awaited_nodes = awaited;
        self.awaited_nodes.is_empty()
    }

    /// Whether a round of only these participants would satisfy rule 8.
    pub(super) fn satisfies_electorates(
        &self,
        states: &BTreeMap<NodeId, MemberState>,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        let Some(proposal) = self.proposal(&Vec::from_iter(nodes.iter().copied())) else { return true };
        let mut states = states.clone();
        states.retain(|node, _| nodes.contains(node));
        missing_voters(&proposal, &states).is_empty()
    }

    /// Starts a round if the votes have changed since the epoch got its electorate. Only one participant does, because two
    /// with different quorum views would restart each other's rounds forever.
    pub(super) fn follow_votes(&mut self, now: Instant) {
        let (Phase::Active(active), Some((_, participants))) = (&self.phase, &self.begun) else { return };
        if participants.first() != Some(&self.settings.node) || self.start_at.is_some() || !self.may_start() {
            return;
        }
        let wanted = self.proposal(&Vec::from_iter(participants.iter().copied()));
        if wanted.map(|proposal| proposal.next).as_ref() != active.ledger.electorate() {
            self.arm(now, Duration::ZERO);
        }
    }
}

fn missing_voters(proposal: &Proposal, states: &BTreeMap<NodeId, MemberState>) -> Vec<NodeId> {
    let winner = states.values().map(|state| state.epoch).max().unwrap_or_default();
    let known = states.iter().map(|(node, state)| (*node, &state.electorates)).collect();
    // Before the first epoch there is nothing to remember.
    let has_history =
        |node| states.get(&node).is_some_and(|state| winner == Epoch::LOCAL || !state.is_blank());
    proposal.awaited_nodes(&known, winner, has_history).into_iter().collect()
}
