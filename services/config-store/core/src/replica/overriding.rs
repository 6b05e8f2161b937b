//! An *overriding group* wrote with expected votes that an override or `last_man_standing` has lowered. A returning node raises
//! them again, but until its replica has the group's history, it knows no more than while it was away. So the group continues.
//!
//! See `services/config-store/core/README.md`, "Members without a replica".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{NodeId, RingId};

use crate::{
    message::MemberState,
    quorum::{ChangingRule, QuorumView},
    sync::{self, CatchUp},
};

/// A majority of the same ring that does not know an overriding group's epoch reaches its number only after this many rounds.
const SKIPPED_ROUNDS: u32 = 1000;

/// How the replica group relates to a replica's overriding group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The replica has no overriding group, or a member of that group is missing.
    None,
    /// The two groups are the same.
    Alone,
    /// Further replicas have joined the overriding group.
    Joined,
    /// Further replicas have joined it, and a round has shown that its history would lose.
    Outranked,
}

/// A replica's overriding group.
#[derive(Debug, Default)]
pub(super) struct Overriding {
    /// The nodes that wrote with lowered expected votes, while they stay quorate and no other group begins an epoch.
    nodes: Option<BTreeSet<NodeId>>,
    /// A round has shown that the current replica group would not continue their history.
    is_outranked: bool,
}

impl Overriding {
    pub(super) fn standing(&self, me: NodeId, members: &[NodeId]) -> Standing {
        let is_present = |nodes: &&BTreeSet<NodeId>| {
            nodes.contains(&me) && nodes.iter().all(|node| members.contains(node))
        };
        match self.nodes.as_ref().filter(is_present) {
            None => Standing::None,
            Some(nodes) if nodes.len() == members.len() => Standing::Alone,
            Some(_) if self.is_outranked => Standing::Outranked,
            Some(_) => Standing::Joined,
        }
    }

    pub(super) fn note_outranked(&mut self) {
        self.is_outranked = true;
    }

    /// Lets a changed replica group try again.
    pub(super) fn note_group_change(&mut self) {
        self.is_outranked = false;
    }

    /// Ends the group, because others may now acknowledge writes that this replica never gets.
    pub(super) fn end(&mut self) {
        self.nodes = None;
    }

    /// Notes that these replicas may now store a part of the group's history. A majority that continued that part would undo the
    /// group's later writes, so a minority no longer writes without them.
    pub(super) fn share(&mut self, view: Option<&QuorumView>, others: impl IntoIterator<Item = NodeId>) {
        if let Some(nodes) = self.nodes.as_mut().filter(|nodes| may_be_outvoted(view, nodes)) {
            nodes.extend(others);
        }
    }

    /// Notes the end of a round. The replicas that have joined an overriding group belong to it, while together they lack the votes.
    pub(super) fn extend(
        &mut self,
        view: Option<&QuorumView>,
        members: &[NodeId],
        states: &BTreeMap<NodeId, MemberState>,
    ) {
        let lacks_votes = view.is_some_and(|view| view.check(members).is_err());
        if lacks_votes && states.keys().eq(members) && continues_override(states) {
            self.nodes = Some(members.iter().copied().collect());
        }
    }

    /// Begins or ends the group after a change of the replica group, the view or the epoch.
    pub(super) fn follow(
        &mut self,
        view: Option<&QuorumView>,
        ring: Option<RingId>,
        members: &[NodeId],
        is_in_epoch: bool,
    ) {
        let Some(view) = view.filter(|view| view.quorate && ring.is_some()) else { return self.end() };
        if !is_in_epoch || Some(view.ring) != ring {
            return;
        }
        let is_lowered = |rule: &ChangingRule| view.expected_votes < rule.configured.values().sum();
        let expects_fewer = view.is_overridden || view.changing_rule.as_ref().is_some_and(is_lowered);
        if expects_fewer && view.check(members).is_ok() {
            self.nodes = Some(members.iter().copied().collect());
        }
        self.nodes.take_if(|nodes| !nodes.iter().eq(members));
    }
}

/// Whether the other nodes may be a majority that could continue a part of these nodes' history. Rule 8 would prevent that.
pub(super) fn may_be_outvoted(view: Option<&QuorumView>, nodes: &BTreeSet<NodeId>) -> bool {
    view.is_some_and(|view| {
        let device = view.device.as_ref().map_or(0, |device| device.votes);
        let all = view.votes.values().sum::<u32>().max(view.expected_votes.saturating_sub(device));
        // The votes of absent nodes are unknown.
        view.changing_rule.is_none() && (!view.absent.is_empty() || view.votes_of(nodes) < all.div_ceil(2))
    })
}

/// The participants that belong to an overriding group; none if a participant's report is missing.
pub(super) fn overriding_nodes(states: &BTreeMap<NodeId, MemberState>) -> BTreeSet<NodeId> {
    let flags = states.iter().map(|(node, state)| Some((*node, state.report.as_ref()?.is_overriding)));
    let flags = flags.collect::<Option<Vec<_>>>().unwrap_or_default();
    flags.into_iter().filter_map(|(node, is_overriding)| is_overriding.then_some(node)).collect()
}

/// Whether an overriding group has the winner's state.
pub(super) fn continues_override(states: &BTreeMap<NodeId, MemberState>) -> bool {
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
