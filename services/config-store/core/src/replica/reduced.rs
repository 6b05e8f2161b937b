//! A group that lacks the votes to write, because members of its ring run no replica, continues as if those nodes were absent.
//!
//! This only admits a round. Rules 8 and 10 still decide whether it proceeds, all members of the group take part in it, and
//! all store each write. See `docs/internals/replication.md`, "Members without a replica".

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    level::Feature,
    quorum::{ChangingRule, QuorumView},
};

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
                && (self.overriding_group.as_deref() == Some(members)
                    || self.may_be_reduced_to(view, members))
        });
        self.reduced = reduced.map(|view| view.reduced_to(members));
    }

    /// Whether rule 8 or 10 keeps the other members of the ring from later continuing without the writes of these nodes.
    /// Older releases lack rule 10, and an override suspends both rules.
    pub(super) fn may_be_reduced_to(&self, view: &QuorumView, nodes: &[NodeId]) -> bool {
        let level = Feature::Lineage.level();
        let is_old = |node: &NodeId| self.levels.announced.get(node).is_some_and(|it| it.supported < level);
        if !self.supports_lineage() || view.is_overridden || view.votes.keys().any(is_old) {
            return false;
        }
        match &view.changing_rule {
            // Electorates would otherwise halve with each failed replica, and with them the number of copies.
            Some(rule) => !rule.is_forced && view.votes_of(nodes) >= view.expected_votes.div_ceil(2),
            None => self.could_be_quorate(|node| nodes.contains(&node)),
        }
    }

    /// A returning node raises expected votes that an override or `last_man_standing` has lowered.
    /// Until its replica has joined an epoch, it knows no more than while it was away.
    fn next_overriding_group(&self) -> Option<Vec<NodeId>> {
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
