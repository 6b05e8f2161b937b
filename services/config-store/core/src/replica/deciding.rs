//! Puts a replica's questions to [`verdict::decide`], and keeps the nodes that stopped the last round for error messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{
    Replica,
    overriding::{may_be_outvoted, overriding_nodes},
    phase::{Phase, Update},
    verdict::{self, Round, Situation, Verdict},
};
use crate::{
    electorate::{Electorate, Proposal},
    message::MemberState,
    quorum::Shortfall,
};

/// The nodes that stopped the last round of the current group.
#[derive(Debug, Default)]
pub(super) struct Blockers {
    /// Blank replicas (rule 7).
    wiped: BTreeSet<NodeId>,
    /// Absent nodes (rules 8 and 10).
    awaited: Vec<NodeId>,
}

impl Blockers {
    pub(super) fn is_empty(&self) -> bool {
        self.wiped.is_empty() && !self.awaits_absent_nodes()
    }

    pub(super) fn awaits_absent_nodes(&self) -> bool {
        !self.awaited.is_empty()
    }
}

impl Replica {
    pub(super) fn situation(&self) -> Situation<'_> {
        Situation {
            votes: &self.votes,
            ring: self.ring(),
            members: self.members(),
            standing: self.overriding.standing(self.settings.node, self.members()),
            last_electorate: self.promises.electorates().newest(),
            is_blank: self.promises.is_blank(),
            store_was_lost: self.settings.store_was_lost,
            has_seen_history: self.has_seen_history,
        }
    }

    pub(super) fn decide(&self, round: Round<'_>) -> Verdict {
        verdict::decide(&self.situation(), round)
    }

    /// Decides on a round that this replica is about to continue or to start, and records what stops it.
    pub(super) fn decide_and_record(&mut self, round: Round<'_>) -> Verdict {
        let (verdict, me) = (self.decide(round), self.settings.node);
        if let Round::Started(..) = round
            && !matches!(verdict, Verdict::Wiped(_))
        {
            self.blockers.wiped.clear();
        }
        match &verdict {
            Verdict::LacksVotes => {}
            Verdict::Wiped(nodes) => {
                if std::mem::replace(&mut self.blockers.wiped, nodes.clone()) != *nodes {
                    let absent = self.votes.last().map(|view| view.absent.as_slice()).unwrap_or_default();
                    tracing::warn!(node = %me, forgot = ?nodes, ?absent, "members have an empty store: waiting for the offline nodes");
                }
            }
            // A replica that has kept the vote is about to be a witness, so its requests wait instead of failing.
            Verdict::Awaits(nodes) if !self.votes.has_kept_vote() => {
                if std::mem::replace(&mut self.blockers.awaited, nodes.clone()) != *nodes {
                    tracing::warn!(node = %me, unheard = ?nodes, "too few members of the last writing quorum are online: waiting for the others");
                }
            }
            _ => self.blockers.awaited.clear(),
        }
        if verdict == Verdict::BreaksOverride {
            self.overriding.note_outranked();
            self.recount();
        }
        verdict
    }

    /// Whether these participants could continue while the others stay in the group.
    pub(super) fn suffice(&self, states: &BTreeMap<NodeId, MemberState>, nodes: &BTreeSet<NodeId>) -> bool {
        self.may_start() && self.decide(Round::Narrowed(states, nodes)) == Verdict::Proceed
    }

    /// Whether these participants lack the votes, but could begin an epoch if the others left the group.
    pub(super) fn could_continue(
        &self,
        states: &BTreeMap<NodeId, MemberState>,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        self.decide(Round::Remaining(states, nodes)) == Verdict::ProceedReduced
    }

    /// Counts the votes again after a change of the group, the view or the epoch.
    pub(super) fn recount(&mut self) {
        let (ring, members) = (self.ring(), self.members().to_vec());
        let is_active = matches!(self.phase, Phase::Active(_));
        if is_active && !self.is_demoted(self.settings.node) {
            self.votes.note_in_sync(ring);
        }
        self.overriding.follow(self.votes.last(), ring, &members, is_active);
        self.votes.recount(ring, &members);
        if self.decide(Round::Group) == Verdict::ProceedReduced {
            self.votes.reduce_to(&members);
        }
    }

    /// Checks that the group has the votes to write.
    ///
    /// # Errors
    /// [`Shortfall`] with the vote counts.
    pub fn check_quorum(&self) -> Result<(), Shortfall> {
        let view = self.votes.counted().ok_or_else(Shortfall::default)?;
        view.check(if Some(view.ring) == self.ring() { self.members() } else { &[] })
    }

    /// The reason why the store is read-only: missing votes, blank replicas, or absent members of the last electorate.
    #[must_use]
    pub fn shortfall(&self) -> Shortfall {
        let Blockers { wiped, awaited } = &self.blockers;
        if let Some(view) = self.votes.of_group().filter(|_| self.votes.is_reduced())
            && let Err(shortfall) = view.check(self.members())
            && wiped.is_empty()
            && awaited.iter().all(|node| view.votes.contains_key(node))
        {
            // An override cannot exclude a member of the ring, so the remedy is to start its replica.
            return shortfall;
        }
        let shortfall = self.check_quorum().err().unwrap_or_else(|| {
            let absent = self.votes.last().map(|view| view.absent.clone());
            Shortfall { absent: absent.unwrap_or_default(), ..Shortfall::default() }
        });
        Shortfall {
            wiped_nodes: wiped.iter().copied().collect(),
            awaited_nodes: awaited.clone(),
            ..shortfall
        }
    }

    /// The electorate that this replica would propose for a round of these nodes; `None` unless the rule for quorum changes.
    pub(super) fn proposal(&self, participants: &[NodeId]) -> Option<Proposal> {
        Proposal::new(self.votes.last()?, self.promises.electorates().newest(), participants)
    }

    /// With a QDevice or `two_node`, the electorate of an epoch of the current group. Until quorumd responds, a stored
    /// electorate shows that the cluster needs one.
    pub(super) fn device_electorate(&self) -> Option<Electorate> {
        let stored = self.promises.electorates().newest().filter(|_| self.votes.last().is_none());
        let configured = self.votes.configured().or(stored.map(|it| &it.votes))?;
        let votes = self.members().iter().map(|node| (*node, configured.get(node).copied().unwrap_or(0)));
        Some(Electorate { votes: votes.collect(), tie_breaker: None })
    }

    /// Starts a round if the votes have changed since the epoch got its electorate. Only one participant does, because two
    /// with different quorum views would restart each other's rounds forever.
    pub(super) fn follow_votes(&mut self, now: Instant) {
        let (Phase::Active(active), Some(participants)) = (&self.phase, self.participants()) else { return };
        if participants.first() != Some(&self.settings.node) || self.start_at.is_some() || !self.may_start() {
            return;
        }
        let wanted = self.proposal(&Vec::from_iter(participants.iter().copied()));
        if wanted.map(|proposal| proposal.next).as_ref() != active.ledger.electorate() {
            self.arm(now, Duration::ZERO);
        }
    }

    /// The states of a round, with the effects of the promises that its ready participants have made since.
    pub(super) fn states_with_promises(&self, update: &Update) -> BTreeMap<NodeId, MemberState> {
        let electorate = update.electorate.clone().or_else(|| self.device_electorate());
        let mut states = update.states.clone();
        for (_, state) in states.iter_mut().filter(|(node, _)| update.ready.contains(node)) {
            state.electorates.0.extend(electorate.clone().map(|it| (update.epoch, it)));
        }
        // An overriding minority that has promised needs all participants.
        let overriding = overriding_nodes(&states);
        if !overriding.is_disjoint(&update.ready) && may_be_outvoted(self.votes.of_group(), &overriding) {
            states.values_mut().flat_map(|state| &mut state.report).for_each(|it| it.is_overriding = false);
        }
        states
    }
}
