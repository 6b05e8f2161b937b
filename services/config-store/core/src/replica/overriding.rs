//! An *overriding group* wrote with expected votes that an override or `last_man_standing` has lowered. A returning node raises
//! them again, but until its replica has the group's history, it knows no more than while it was away. So the group continues.
//!
//! See `services/config-store/core/README.md`, "Members without a replica".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    message::MemberState,
    quorum::ChangingRule,
    sync::{self, CatchUp},
};

/// A majority of the same ring that does not know an overriding group's epoch reaches its number only after this many rounds.
const SKIPPED_ROUNDS: u32 = 1000;

impl Replica {
    /// Whether this replica is in an overriding group, all of which is in the replica group.
    pub(super) fn is_overriding(&self) -> bool {
        self.overriding_group.as_ref().is_some_and(|nodes| {
            nodes.contains(&self.settings.node) && nodes.iter().all(|node| self.members().contains(node))
        })
    }

    /// Whether the replica group may continue for that reason.
    pub(super) fn is_admitted_by_override(&self) -> bool {
        self.is_overriding()
            && (self.may_extend_override || self.overriding_group.as_deref() == Some(self.members()))
    }

    /// Whether a round may proceed with these states. One that only the overriding group admits must continue its history.
    pub(super) fn may_follow_override(&mut self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        let members = self.members();
        let needs_override = self.is_overriding()
            && self.overriding_group.as_deref() != Some(members)
            && self
                .group_view
                .as_ref()
                .is_some_and(|view| view.check(members).is_err() && !self.may_be_reduced_to(view, members));
        if needs_override && !continues_override(states) {
            self.may_extend_override = false;
            self.recount();
            return false;
        }
        true
    }

    /// Whether the other nodes may be a majority that could continue a part of these nodes' history. Rule 8 would prevent that.
    pub(super) fn may_be_outvoted<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        self.group_view.as_ref().is_some_and(|view| {
            let device = view.device.as_ref().map_or(0, |device| device.votes);
            let all = view.votes.values().sum::<u32>().max(view.expected_votes.saturating_sub(device));
            // The votes of absent nodes are unknown.
            view.changing_rule.is_none()
                && (!view.absent.is_empty() || view.votes_of(nodes) < all.div_ceil(2))
        })
    }

    /// These replicas may now store a part of the group's history. A majority that continued it would undo the group's later
    /// writes, so a minority no longer writes without them.
    pub(super) fn share_override(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        if self.may_be_outvoted(self.overriding_group.iter().flatten())
            && let Some(group) = &mut self.overriding_group
        {
            group.extend(nodes);
            group.sort_unstable();
            group.dedup();
        }
    }

    /// At the end of a round: the replicas that have joined an overriding group belong to it, while together they lack the votes.
    pub(super) fn extend_overriding_group(&mut self, states: &BTreeMap<NodeId, MemberState>) {
        let members = self.members();
        let lacks_votes = self.group_view.as_ref().is_some_and(|view| view.check(members).is_err());
        if lacks_votes && states.keys().eq(members) && continues_override(states) {
            self.overriding_group = Some(members.to_vec());
        }
    }

    /// The overriding group after a change of the group, the view or the epoch.
    pub(super) fn next_overriding_group(&self) -> Option<Vec<NodeId>> {
        let members = &self.group.as_ref()?.members;
        let is_quorate = self.view.as_ref()?.quorate;
        let Some(view) = self.view_of_ring().filter(|_| matches!(self.phase, Phase::Active(_))) else {
            return self.overriding_group.clone().filter(|_| is_quorate);
        };
        let is_lowered = |rule: &ChangingRule| view.expected_votes < rule.configured.values().sum();
        let expects_fewer = view.is_overridden || view.changing_rule.as_ref().is_some_and(is_lowered);
        let has_begun = expects_fewer && view.check(members).is_ok();
        (has_begun || (is_quorate && self.overriding_group.as_ref() == Some(members)))
            .then(|| members.clone())
    }
}

/// The participants that belong to an overriding group; none if a participant's report is missing.
pub(super) fn overriding_nodes(states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
    let flags = states.iter().map(|(node, state)| Some((*node, state.report.as_ref()?.is_overriding)));
    let flags = flags.collect::<Option<Vec<_>>>().unwrap_or_default();
    flags.into_iter().filter_map(|(node, is_overriding)| is_overriding.then_some(node)).collect()
}

/// Whether an overriding group has the winner's state.
fn continues_override(states: &BTreeMap<NodeId, MemberState>) -> bool {
    let target = &states[&sync::winner(states)];
    let is_target = |state: &MemberState| {
        state.epoch == target.epoch && sync::catch_up(target, state) == CatchUp::Nothing
    };
    overriding_nodes(states).iter().any(|node| is_target(&states[node]))
}

/// How many round numbers the epoch of these participants skips.
pub(super) fn skipped_rounds(states: &BTreeMap<NodeId, MemberState>) -> u32 {
    if overriding_nodes(states).is_empty() { 0 } else { SKIPPED_ROUNDS }
}
