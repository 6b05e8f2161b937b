//! Decides whether a round may proceed. [`decide`] is a pure function, and the only place that applies rules 2, 7, 8 and 10 of
//! `services/config-store/core/README.md`, and its section "Members without a replica", to a round.
//!
//! An epoch begins only if the starter's verdict on [`Round::Group`] lets the round start, and each participant's verdict on
//! [`Round::Started`] lets it continue. The other kinds of [`Round`] only predict whether a smaller round is worth starting.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{NodeId, RingId};

use super::{
    overriding::{Standing, continues_override, overriding_nodes},
    votes::Votes,
};
use crate::{
    electorate::{Electorate, Electorates, Proposal},
    epoch::Epoch,
    lineage::Report,
    message::MemberState,
    quorum::QuorumView,
    tree::EMPTY_VERSION,
};

/// The facts about a replica and its group that a verdict depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) votes: &'a Votes,
    /// The group's ring; `None` outside the group.
    pub(super) ring: Option<RingId>,
    pub(super) members: &'a [NodeId],
    pub(super) standing: Standing,
    /// The electorate of the highest epoch that the replica has promised.
    pub(super) last_electorate: Option<&'a Electorate>,
    /// The replica has neither an epoch nor a promise.
    pub(super) is_blank: bool,
    /// The replica found its store damaged, so it must not begin a new history.
    pub(super) store_was_lost: bool,
    /// The replica has begun to copy another one's history, so the cluster is not new.
    pub(super) has_seen_history: bool,
}

/// The round to decide on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Round<'a> {
    /// A round of the whole group, before it starts. Only the votes are known.
    Group,
    /// A round whose participants have all sent their states, with its starter's proposal.
    Started(&'a BTreeMap<NodeId, MemberState>, Option<&'a Proposal>),
    /// A round of the members that have sent their states before an exchange timed out.
    Responding(&'a BTreeMap<NodeId, MemberState>),
    /// A round of only these participants, while the others stay in the group and catch up on their own.
    Narrowed(&'a BTreeMap<NodeId, MemberState>, &'a BTreeSet<NodeId>),
    /// A round of only these participants, after the others have left the group.
    Remaining(&'a BTreeMap<NodeId, MemberState>, &'a BTreeSet<NodeId>),
}

/// Whether a round may proceed, and if not, the first rule that stops it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It may proceed.
    Proceed,
    /// It lacks the votes of members that run no replica, but may proceed as a reduced group.
    ProceedReduced,
    /// The ring is not quorate, or the participants have too few of its votes (rule 2).
    LacksVotes,
    /// These blank participants may have acknowledged a write that now exists only on absent nodes (rule 7).
    Wiped(BTreeSet<NodeId>),
    /// These absent nodes may have continued without the participants (rules 8 and 10).
    Awaits(Vec<NodeId>),
    /// Only an overriding group admits this round, and another history would win it.
    BreaksOverride,
}

/// The states of the nodes that take part in a round.
type Participants<'a> = BTreeMap<NodeId, &'a MemberState>;

/// Decides whether a round may proceed.
pub(super) fn decide(situation: &Situation<'_>, round: Round<'_>) -> Verdict {
    let members = situation.members;
    let (participants, nodes): (Participants<'_>, Vec<NodeId>) = match round {
        Round::Group => Default::default(),
        Round::Started(states, _) | Round::Responding(states) => {
            states.iter().map(|(node, state)| ((*node, state), *node)).unzip()
        }
        Round::Narrowed(states, nodes) | Round::Remaining(states, nodes) => {
            nodes.iter().map(|node| ((*node, &states[node]), *node)).unzip()
        }
    };
    let unless_awaited = |verdict, proposal| match situation.awaited_nodes(&participants, &nodes, proposal) {
        awaited if awaited.is_empty() => verdict,
        awaited => Verdict::Awaits(awaited),
    };
    let has_changing_rule = situation.votes.last().is_some_and(|view| view.changing_rule.is_some());
    match round {
        Round::Group => {
            situation.count_votes(members, matches!(situation.standing, Standing::Alone | Standing::Joined))
        }
        // The starter has counted the votes. A participant does not count them again, because it may have no quorumd.
        Round::Started(states, proposal) => {
            let wiped = situation.blocking_blanks(&participants);
            if !wiped.is_empty() {
                return Verdict::Wiped(wiped);
            }
            let breaks_override = situation.depends_on_override() && !continues_override(states);
            unless_awaited(if breaks_override { Verdict::BreaksOverride } else { Verdict::Proceed }, proposal)
        }
        Round::Responding(_) => match situation.count_votes(&nodes, false) {
            Verdict::Proceed => unless_awaited(Verdict::Proceed, None),
            _ => Verdict::LacksVotes,
        },
        Round::Narrowed(..) => {
            // Blank participants do not count, which satisfies rule 7.
            let voters = nodes.iter().copied().filter(|node| !participants[node].is_blank());
            match situation.count_votes(&Vec::from_iter(voters), false) {
                Verdict::Proceed if has_changing_rule => unless_awaited(Verdict::Proceed, None),
                Verdict::Proceed => Verdict::Proceed,
                _ => Verdict::LacksVotes,
            }
        }
        Round::Remaining(states, remaining) => {
            let overriding = overriding_nodes(states);
            // A participant that has kept the QDevice's vote will be a witness by the time of that round.
            let has_witness = !has_changing_rule && reports(&participants).any(|report| report.has_kept_vote);
            match situation.count_votes(&nodes, !overriding.is_empty() && overriding.is_subset(remaining)) {
                Verdict::LacksVotes => Verdict::LacksVotes,
                verdict if has_witness => verdict,
                verdict => unless_awaited(verdict, None),
            }
        }
    }
}

impl Situation<'_> {
    /// The quorum view, if it belongs to the group's ring.
    fn view(&self) -> Option<&QuorumView> {
        self.votes.of_ring(self.ring)
    }

    /// Rule 2. Nodes that lack the votes may be a reduced group, if they are an overriding group or another rule protects their writes.
    fn count_votes(&self, nodes: &[NodeId], is_overriding: bool) -> Verdict {
        let Some(view) = self.view().and(self.votes.of_group()) else { return Verdict::LacksVotes };
        if view.check(nodes).is_ok() {
            Verdict::Proceed
        } else if view.quorate && view.votes_of(nodes) > 0 && (is_overriding || self.protects(view, nodes)) {
            Verdict::ProceedReduced
        } else {
            Verdict::LacksVotes
        }
    }

    /// Whether rule 8 or 10 keeps the other members of the ring from later continuing without the writes of these nodes.
    /// An override suspends both rules.
    fn protects(&self, view: &QuorumView, nodes: &[NodeId]) -> bool {
        match &view.changing_rule {
            _ if view.is_overridden => false,
            // Electorates would otherwise halve with each failed replica, and with them the number of copies.
            Some(rule) => !rule.is_forced && view.votes_of(nodes) >= view.expected_votes.div_ceil(2),
            None => self.votes.are_quorum_with_device(|node| nodes.contains(&node)),
        }
    }

    /// Whether further replicas have joined an overriding group, and nothing but that group admits their round.
    fn depends_on_override(&self) -> bool {
        let lacks_votes =
            |view: &QuorumView| view.check(self.members).is_err() && !self.protects(view, self.members);
        matches!(self.standing, Standing::Joined | Standing::Outranked)
            && self.votes.of_group().is_some_and(lacks_votes)
    }

    /// Rule 7: the blank participants whose lost data makes it unsafe to continue; empty if it is safe.
    fn blocking_blanks(&self, participants: &Participants<'_>) -> BTreeSet<NodeId> {
        let blank = participants.iter().filter(|(_, state)| state.is_blank()).map(|(node, _)| *node);
        let blank: BTreeSet<NodeId> = blank.collect();
        let could_have_acknowledged = |view: &QuorumView| {
            let all_present =
                view.absent.is_empty() && view.votes.keys().all(|node| participants.contains_key(node));
            let blank_votes = view.votes_of(&blank);
            let offline_votes = view.expected_votes.saturating_sub(view.votes_of(participants.keys()));
            !all_present && blank_votes > 0 && blank_votes + offline_votes > view.expected_votes / 2
        };
        let is_unsafe = if blank.len() == participants.len() {
            !self.may_be_new_cluster(participants)
        } else {
            // A blank replica needs its ring's view to check this rule. It may have lost that view after it sent its state.
            (self.is_blank && self.view().is_none()) || self.votes.last().is_some_and(could_have_acknowledged)
        };
        if is_unsafe { blank } else { BTreeSet::new() }
    }

    /// Whether blank participants may begin the first history. Its epoch would supersede that of a node that returns.
    fn may_be_new_cluster(&self, participants: &Participants<'_>) -> bool {
        let is_empty = participants.values().all(|state| state.version <= EMPTY_VERSION);
        // With `two_node` or a tie breaker, one wiped node is quorate on its own.
        let lacks_majority = self.votes.last().is_some_and(|view| {
            (view.two_node.is_some() || view.changing_rule.is_some())
                && !view.absent.is_empty()
                && view.votes_of(participants.keys()) <= view.expected_votes / 2
        });
        let is_doubtful = self.has_seen_history || (is_empty && lacks_majority);
        !self.store_was_lost && (!is_doubtful || reports(participants).any(|report| report.asserts_override))
    }

    /// The absent nodes that a round must wait for: by rule 8 if the rule for quorum changes, and otherwise by rule 10.
    fn awaited_nodes(
        &self,
        participants: &Participants<'_>,
        nodes: &[NodeId],
        proposal: Option<&Proposal>,
    ) -> Vec<NodeId> {
        // The starter may have been offline when the option was set, and then proposes nothing.
        let own = self.votes.last().and_then(|view| Proposal::new(view, self.last_electorate, nodes));
        let Some(proposal) = proposal.or(own.as_ref()) else { return self.possible_survivors(participants) };
        let winner = participants.values().map(|state| state.epoch).max().unwrap_or_default();
        let known = participants.iter().map(|(node, state)| (*node, &state.electorates)).collect();
        // Before the first epoch there is nothing to remember, so blank participants count too.
        let has_history =
            |node| participants.get(&node).is_some_and(|state| winner == Epoch::LOCAL || !state.is_blank());
        proposal.awaited_nodes(&known, winner, has_history).into_iter().collect()
    }

    /// Rule 10: the nodes outside a round that may have continued with the QDevice's vote, or alone under `two_node`.
    fn possible_survivors(&self, participants: &Participants<'_>) -> Vec<NodeId> {
        let is_outside = |node: NodeId| !participants.contains_key(&node);
        // An override from an earlier ring excluded other nodes than those that have left since.
        let overrides = |report: &Report| report.asserts_override && !report.overridden.is_empty();
        if !self.votes.are_quorum_with_device(is_outside)
            || reports(participants).any(|report| report.is_witness || overrides(report))
        {
            return Vec::new();
        }
        let voters = last_voters(participants);
        // Under `two_node`, a node that is alone in its ring does not wait for one that it has not met. Nor does it wait if its
        // last epoch has no electorate, as in a store of an older release.
        let starts_alone = self.view().is_some_and(|view| {
            view.device.is_none()
                && !view.absent.is_empty()
                && view.two_node.as_ref().is_some_and(|two_node| !two_node.has_met || voters.is_none())
        });
        let configured = self.votes.configured().filter(|_| !starts_alone).into_iter().flatten();
        configured
            .filter(|(node, votes)| **votes > 0 && is_outside(**node))
            .map(|(node, _)| *node)
            .filter(|node| voters.as_ref().is_none_or(|voters| voters.contains(node)))
            .collect()
    }
}

fn reports<'a>(participants: &Participants<'a>) -> impl Iterator<Item = &'a Report> {
    participants.values().filter_map(|state| state.report.as_deref())
}

/// The members of the newest epoch and of all later ones that were promised; `None` if some were not recorded.
fn last_voters(participants: &Participants<'_>) -> Option<BTreeSet<NodeId>> {
    let newest = participants.values().map(|state| state.epoch).max()?;
    let known = participants.values().map(|state| (state.promised, &state.electorates));
    Electorates::voters_since(newest, known)
}

#[cfg(test)]
mod tests;
