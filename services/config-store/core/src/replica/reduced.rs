//! A group that lacks the votes to write, because members of its ring run no replica, continues as if those nodes were absent.
//!
//! This only admits a round. Rules 8 and 10 still decide whether it proceeds, all members of the group take part in it, and
//! all store each write. See `services/config-store/core/README.md`, "Members without a replica".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::{Replica, overriding::overriding_nodes, phase::Update};
use crate::{message::MemberState, quorum::QuorumView};

impl Replica {
    /// The view by which the group's votes are counted.
    pub(super) fn counted_view(&self) -> Option<&QuorumView> {
        self.reduced.as_ref().or(self.group_view.as_ref())
    }

    /// A replica can be in the group before quorumd lists its node. It can become a witness, and is in the electorate, so
    /// rule 10 requires its copy of each write like any other member's.
    fn with_all_replicas(&self, view: Option<&QuorumView>) -> Option<QuorumView> {
        let mut view = view?.clone();
        let group = self.group.as_ref().filter(|group| group.ring == view.ring);
        if let Some((group, configured)) = group.zip(self.configured_votes()) {
            view.include(&group.members, configured);
        }
        Some(view)
    }

    /// Updates [`Self::counted_view`] after a change of the group, the view or the epoch.
    pub(super) fn recount(&mut self) {
        self.follow_two_node();
        self.overriding_group = self.next_overriding_group();
        self.group_view = self.with_all_replicas(self.view.as_ref());
        self.quorate_view = self.with_all_replicas(self.quorate_view.as_ref());
        let members = self.members();
        let reduced = self.view_of_ring().and(self.group_view.as_ref()).filter(|view| {
            view.quorate
                && view.check(members).is_err()
                && view.votes_of(members) > 0
                && (self.is_admitted_by_override() || self.may_be_reduced_to(view, members))
        });
        self.reduced = reduced.map(|view| view.reduced_to(members));
    }

    /// Whether rule 8 or 10 keeps the other members of the ring from later continuing without the writes of these nodes.
    /// An override suspends both rules.
    pub(super) fn may_be_reduced_to(&self, view: &QuorumView, nodes: &[NodeId]) -> bool {
        if view.is_overridden {
            return false;
        }
        match &view.changing_rule {
            // Electorates would otherwise halve with each failed replica, and with them the number of copies.
            Some(rule) => !rule.is_forced && view.votes_of(nodes) >= view.expected_votes.div_ceil(2),
            None => self.could_be_quorate(|node| nodes.contains(&node)),
        }
    }

    /// Whether these participants of a round lack the votes, but could begin an epoch as a reduced group.
    pub(super) fn could_continue(
        &self,
        states: &BTreeMap<NodeId, MemberState>,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        let Some(view) = self.view_of_ring().and(self.group_view.as_ref()) else { return false };
        let list = Vec::from_iter(nodes.iter().copied());
        if !view.quorate || view.votes_of(&list) == 0 || view.check(&list).is_ok() {
            return false;
        }
        let overriding = overriding_nodes(states);
        if !self.may_be_reduced_to(view, &list) && (overriding.is_empty() || !overriding.is_subset(nodes)) {
            return false;
        }
        if view.changing_rule.is_some() {
            return self.satisfies_electorates(states, nodes);
        }
        let states: BTreeMap<_, _> = nodes.iter().map(|node| (*node, states[node].clone())).collect();
        let mut reports = states.values().filter_map(|state| state.report.as_deref());
        reports.any(|report| report.has_kept_vote) || self.may_have_continued(&states).is_empty()
    }

    /// The states of a round, with the effects of the promises that its ready participants have made since.
    pub(super) fn states_with_promises(&self, update: &Update) -> BTreeMap<NodeId, MemberState> {
        let electorate = update.electorate.clone().or_else(|| self.device_electorate());
        let mut states = update.states.clone();
        for (_, state) in states.iter_mut().filter(|(node, _)| update.ready.contains(node)) {
            state.electorates.0.extend(electorate.clone().map(|it| (update.epoch, it)));
        }
        // A minority that has promised needs all participants.
        let overriding = overriding_nodes(&states);
        if !overriding.is_disjoint(&update.ready) && self.may_be_outvoted(&overriding) {
            states.values_mut().flat_map(|state| &mut state.report).for_each(|it| it.is_overriding = false);
        }
        states
    }
}
