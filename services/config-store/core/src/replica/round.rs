//! Synchronization rounds: starting one, and the state exchange.
//!
//! Any replica whose ring is quorate may start a round. Timers are staggered by node ID, and the last `SyncStart` in ring order
//! wins, so one node without quorumd blocks no round. A participant that does not respond in time (a stopped process, or a hung
//! disk) is excluded from the next round if the rest are quorate; with learners, sooner (`stragglers.rs`). An excluded replica
//! that cannot follow the new epoch requests another round. Without quorum no round starts, and no replica changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use super::{
    Replica, Settings,
    deciding::Blockers,
    demotion::Demotions,
    observer::Observer,
    phase::{Exchange, Group, Phase},
    stragglers::{StepTimer, quick_stagger, stagger},
    verdict::{Round, Verdict},
};
use crate::{
    electorate::Proposal,
    io::{Output, Reason},
    level::Announcement,
    lineage::Report,
    message::{MemberState, Message, RoundId},
};

/// The part that this replica and the other members have taken in rounds since the group last changed.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    /// A round has had this replica as a participant.
    was_invited: bool,
    /// This replica has sent a state, and with it its levels.
    has_announced: bool,
    /// The members that have sent a state. Their later starts are for the current group.
    responders: BTreeSet<NodeId>,
    /// The reports whose `State` message has not been delivered yet.
    reports: BTreeMap<NodeId, (RoundId, Box<Report>)>,
}

impl Contacts {
    pub(super) fn note_response(&mut self, from: NodeId) {
        self.responders.insert(from);
    }

    /// Takes the report that belongs to a member's state for this round.
    pub(super) fn take_report(&mut self, from: NodeId, round: RoundId) -> Option<Box<Report>> {
        self.reports.remove(&from).filter(|(of, _)| *of == round).map(|(_, report)| report)
    }
}

impl Replica {
    pub(super) fn group_changed(&mut self, now: Instant, ring: RingId, members: Vec<NodeId>) {
        if !self.wants_group() || matches!(self.phase, Phase::Local(_)) {
            return;
        }
        if !members.contains(&self.settings.node) {
            return self.detach(Reason::GroupChanged);
        }
        self.demotion.allow();
        self.enter_group(now, ring, members, Demotions::default());
    }

    /// Ends the epoch or the round, and starts over with these members.
    pub(super) fn enter_group(
        &mut self,
        now: Instant,
        ring: RingId,
        mut members: Vec<NodeId>,
        demotions: Demotions,
    ) {
        members.sort_unstable();
        members.dedup();
        self.outbox.reset();
        self.group = Some(Group { ring, members, demotions, round: None, settled: true });
        self.pacing.begin_series();
        self.overriding.note_group_change();
        self.levels.note_group_change();
        self.blockers = Blockers::default();
        self.contacts = Contacts::default();
        self.enter(Phase::Waiting, Reason::GroupChanged);
        self.recount();
        if self.is_demoted(self.settings.node) {
            // Only an epoch of the others cancels this timer: their rounds may fail forever.
            self.phase = Phase::Excluded(None);
            return self.arm(now, self.settings.rejoin_delay);
        }
        self.arm(now, Duration::ZERO);
    }

    pub(super) fn transitional(&mut self) {
        if matches!(self.phase, Phase::Failed | Phase::Local(_) | Phase::Detached) {
            return;
        }
        if let Some(group) = &mut self.group {
            group.settled = false;
        }
        self.start_at = None;
        self.enter(Phase::Waiting, Reason::RingChanging);
    }

    /// Whether this replica may start a round: its ring is stable and quorate, and enough replicas are in the group.
    pub(super) fn may_start(&self) -> bool {
        self.votes.of_ring(self.settled_ring()).is_some()
            && !self.is_demoted(self.settings.node)
            && self.check_quorum().is_ok()
    }

    pub(super) fn may_act_on_timer(&self) -> bool {
        matches!(self.phase, Phase::Excluded(_)) || self.may_start()
    }

    /// Arms the start timer: `wait`, plus a delay that grows with the number of members with a lower node ID.
    pub(super) fn arm(&mut self, now: Instant, wait: Duration) {
        let me = self.settings.node;
        // Only participants restart a round.
        let rank = match &self.phase {
            Phase::Exchange(exchange) => exchange.participants.range(..me).count(),
            Phase::Update(update) => update.states.range(..me).count(),
            _ => self.members().iter().position(|member| *member == me).unwrap_or_default(),
        };
        let (rank, step) = (u32::try_from(rank).expect("far fewer than 2^32 members"), self.settings.step);
        let delay = match self.phase {
            // The lower members may have no reason to request a round, and this node's HA lease is running out.
            Phase::Excluded(_) => quick_stagger(rank, step),
            // Writes are blocked until the round starts, and lower members may be slow.
            _ if wait.is_zero() && self.last_epoch.is_some() => stagger(rank, step),
            _ => step * rank,
        };
        self.start_at = Some(now + wait + delay);
    }

    pub(super) fn act_on_timer(&mut self, now: Instant) {
        if self.start_at.is_none_or(|at| at > now) || !self.may_act_on_timer() {
            return;
        }
        if matches!(self.phase, Phase::Excluded(_)) {
            // While its disk write is pending, this replica would only stall the round.
            if self.disk.is_busy() {
                return self.arm(now, self.settings.step);
            }
            self.send_control(Message::SyncRequest);
            self.phase = Phase::Waiting;
        } else {
            self.start_round();
            self.pacing.note_sent(now);
        }
        self.arm(now, self.pacing.exchange_timeout(&self.settings));
    }

    fn start_round(&mut self) {
        if matches!(self.phase, Phase::Exchange(_)) {
            self.pacing.note_exchange_timeout();
        }
        let participants = self.responding_members().unwrap_or_else(|| self.members().to_vec());
        self.start_round_of(participants);
    }

    pub(super) fn start_round_of(&mut self, participants: Vec<NodeId>) {
        let Some(ring) = self.ring() else { return };
        let round = self.pacing.next_round(&self.settings);
        tracing::debug!(node = %round.starter, ?participants, "starting a synchronization round");
        let proposal = self.proposal(&participants);
        self.send_control(Message::SyncStart { round, ring, participants, proposal });
    }

    /// After an exchange has timed out: the participants that responded, if they are a quorum, also of the last electorates.
    fn responding_members(&mut self) -> Option<Vec<NodeId>> {
        let Phase::Exchange(exchange) = &self.phase else { return None };
        let states = exchange.states.clone();
        let may_proceed = !states.is_empty()
            && !self.would_block_survivors(&states)
            && self.decide_and_record(Round::Responding(&states)) == Verdict::Proceed;
        may_proceed.then(|| states.into_keys().collect())
    }

    pub(super) fn sync_start(
        &mut self,
        now: Instant,
        round: RoundId,
        ring: RingId,
        participants: Vec<NodeId>,
        proposal: Option<Proposal>,
    ) {
        if round.starter == self.settings.node {
            self.pacing.note_delivered(now);
        }
        let Some(group) = &mut self.group else { return };
        let known = participants.iter().all(|node| group.members.contains(node));
        if ring != group.ring || !known || participants.is_empty() || matches!(self.phase, Phase::Failed) {
            self.stats.messages_out_of_place += 1;
            return;
        }
        group.round = Some(round);
        self.stats.rounds_started += 1;
        // The timer fires on one member only, so the backoff is applied here, where all members see it.
        let has_stalled =
            matches!(&self.phase, Phase::Update(update) if participants.len() >= update.states.len());
        let is_narrow = participants.len() < group.members.len();
        self.pacing.note_start(now, is_narrow, has_stalled);
        let again = is_narrow && self.is_round_requested();
        if is_narrow && round.starter == self.settings.node && self.needs_others(&participants) {
            // A reduced group started it, and has grown since. The new start precedes this replica's state, and so ends it.
            self.start_round_of(self.members().to_vec());
        }
        let participants: BTreeSet<NodeId> = participants.into_iter().collect();
        if !participants.contains(&self.settings.node) {
            tracing::info!(node = %self.settings.node, "the others continue without this replica, which is slow or far behind");
            self.stats.times_left_out += 1;
            // A round that was started before its starter knew this replica ignores its feature level, so it must request another.
            let is_stale = matches!(self.phase, Phase::Exchange(_))
                && !self.contacts.responders.contains(&round.starter);
            let is_demoted = self.is_demoted(self.settings.node);
            let observes = is_demoted || (self.contacts.was_invited && !is_stale);
            if observes && !is_demoted && !self.contacts.has_announced {
                self.send_state(round, &participants);
            }
            let observer = observes.then(|| Box::new(Observer::new(round, participants, proposal)));
            self.enter(Phase::Excluded(observer), Reason::LeftOut);
            self.overriding.end();
            self.recount();
            if is_demoted && self.start_at.is_some() {
                return;
            }
            return self.arm(now, if observes { self.settings.rejoin_delay } else { self.settings.step });
        }
        let states = BTreeMap::new();
        self.contacts.was_invited = true;
        let timer = StepTimer::new(now);
        let exchange = Exchange { round, participants, proposal, states, again, timer };
        self.enter(Phase::Exchange(exchange), Reason::RoundStarted);
        // The state does not wait for the disk: a slow replica is excluded at the next step.
        self.send_own_state();
        self.pacing.note_sent(now);
        self.arm(now, self.pacing.exchange_timeout(&self.settings));
    }

    /// Whether the group has the votes to write, but these members alone do not.
    fn needs_others(&self, participants: &[NodeId]) -> bool {
        self.may_start() && self.votes.counted().is_some_and(|view| view.check(participants).is_err())
    }

    fn is_round_requested(&self) -> bool {
        match &self.phase {
            Phase::Exchange(exchange) => exchange.again,
            Phase::Update(update) => update.again,
            _ => false,
        }
    }

    /// Whether this replica is blank and lacks the quorum view of its group's ring. It cannot check rule 7 without that view, so it
    /// withholds its state.
    pub(super) fn awaits_view(&self) -> bool {
        self.promises.is_blank() && self.view_of_ring().is_none()
    }

    pub(super) fn send_own_state(&mut self) {
        if let Phase::Exchange(exchange) = &self.phase
            && !self.awaits_view()
        {
            self.send_state(exchange.round, &exchange.participants.clone());
        }
    }

    /// Sends a state so that a member with an incompatible message format detects it, even if this replica joins no round.
    pub(super) fn announce_format(&mut self) {
        if matches!(self.phase, Phase::Waiting) && !self.contacts.has_announced {
            let Settings { node: starter, incarnation, .. } = self.settings;
            let members = self.members().iter().copied().collect();
            self.send_state(RoundId { starter, incarnation, count: 0 }, &members);
        }
    }

    fn send_state(&mut self, round: RoundId, participants: &BTreeSet<NodeId>) {
        self.contacts.has_announced = true;
        let (announcement, state) = (self.announcement(participants), self.own_state());
        if let Some(report) = &state.report {
            self.send_report(round, report);
        }
        let bytes = self.outbox.announcing(announcement, Message::State { round, state });
        self.outputs.push_back(Output::Multicast(bytes));
    }

    pub(super) fn own_state(&self) -> MemberState {
        MemberState {
            epoch: self.epoch(),
            promised: self.promises.promised(),
            version: self.tree.version(),
            chain: *self.log.chain(),
            checksum: self.tree.checksum(),
            log_first: self.log.first(),
            epochs: self.epochs.clone(),
            electorates: self.promises.electorates().clone(),
            report: Some(self.own_report()),
        }
    }

    /// Keeps a report for its sender's next message, which is the `State`.
    pub(super) fn member_report(&mut self, from: NodeId, round: RoundId, bytes: Bytes) {
        match Report::decode(bytes) {
            Ok(report) => drop(self.contacts.reports.insert(from, (round, Box::new(report)))),
            Err(error) => self.unreadable(from, &error),
        }
    }

    pub(super) fn member_state(
        &mut self,
        now: Instant,
        from: NodeId,
        round: RoundId,
        state: MemberState,
        announcement: Announcement,
    ) {
        if from == self.settings.node {
            self.pacing.note_delivered(now);
        }
        // Record the feature level even if the state is too late for its round.
        self.levels.note_announcement(from, announcement);
        let exchange = match &mut self.phase {
            Phase::Exchange(exchange) if exchange.round == round && exchange.participants.contains(&from) => {
                exchange
            }
            Phase::Excluded(Some(_)) => return self.observe_state(now, from, round, state),
            _ => {
                self.stats.messages_out_of_place += 1;
                return self.follow_level(now);
            }
        };
        exchange.states.insert(from, state);
        self.contacts.note_response(from);
        let complete = exchange.states.len() == exchange.participants.len();
        self.arm(now, self.pacing.exchange_timeout(&self.settings));
        if complete {
            self.begin_update(now);
        }
    }

    /// Handles an excluded member's request for a round, which starts now or after the current one.
    pub(super) fn sync_request(&mut self, now: Instant, from: NodeId) {
        match &mut self.phase {
            Phase::Active(_) => self.arm(now, Duration::ZERO),
            // The request has crossed a start that includes its sender.
            Phase::Exchange(exchange)
                if exchange.participants.contains(&from) && !exchange.states.contains_key(&from) => {}
            Phase::Exchange(exchange) => exchange.again = true,
            Phase::Update(update) => update.again = true,
            _ => {}
        }
    }
}
