//! The second half of a round: the losers catch up, all participants store their promise, and the epoch begins where
//! the last `Ready` is delivered.
//!
//! 1. With all states, each participant computes the winner, the new epoch, and each loser's catch-up method.
//! 2. Each participant stores its promise of the new epoch; a loser stores the winner's state in the same batch.
//! 3. After all `Ready` messages the epoch begins. Its writes count as durable only once the epoch itself is stored, so
//!    an earlier epoch's unacknowledged writes are committed only as part of the new one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Instant,
};

use quorate_types::NodeId;

use super::{
    Replica,
    adopt::AdoptError,
    confirming::Confirmations,
    phase::{Active, EpochStart, Phase, Update},
    reports::Reports,
    stragglers::StepTimer,
    transfer_window::TransferWindow,
    verdict::{Round, Verdict},
};
use crate::{
    ack::Ledger,
    checksum::Checksum,
    epoch::Epoch,
    fork,
    io::{Output, Reason},
    lineage::Lineage,
    message::{MemberState, Message, PIECE_MAX, RoundId, StreamKind},
    sync::{self, CatchUp},
    transfer::{History, Job, Received},
};

/// The last epoch that this process entered.
#[derive(Debug)]
pub(super) struct LastEpoch {
    epoch: Epoch,
    participants: BTreeSet<NodeId>,
    /// Its participants, and the replicas that may have entered it late.
    members: BTreeSet<NodeId>,
}

impl Replica {
    /// The participants of the current epoch's round; `None` unless this replica is in an epoch.
    pub(super) fn participants(&self) -> Option<&BTreeSet<NodeId>> {
        let current = self.last_epoch.as_ref().filter(|_| matches!(self.phase, Phase::Active(_)));
        current.map(|epoch| &epoch.participants)
    }

    pub(super) fn begin_update(&mut self, now: Instant) {
        let (Phase::Exchange(exchange), Some(group)) =
            (std::mem::replace(&mut self.phase, Phase::Waiting), &self.group)
        else {
            unreachable!("states are complete only in an exchange within a group");
        };
        let epoch = group.next_epoch(&exchange.states);
        let verdict = self.decide_and_record(Round::Started(&exchange.states, exchange.proposal.as_ref()));
        // An epoch that is not above this replica's promise can only come from a replayed or corrupt state.
        if verdict != Verdict::Proceed || epoch <= self.promises.promised() {
            if !matches!(&verdict, Verdict::Wiped(blanks) if self.demote_if_blank(&exchange, epoch, blanks)) {
                self.arm(now, self.pacing.exchange_timeout(&self.settings));
            }
            return;
        }
        let states = exchange.states;
        let winner = sync::winner(&states);
        let target = &states[&winner];
        let catch_up = sync::catch_up(target, &states[&self.settings.node]);
        tracing::debug!(node = %self.settings.node, %winner, %epoch, version = target.version, ?catch_up, "states");
        let electorate = exchange.proposal.map(|proposal| proposal.next);
        let is_winner = winner == self.settings.node;
        let mut timer = StepTimer::new(now);
        timer.has_restarted = is_winner && self.leave_out_far_behind(target, &states);
        let serves = is_winner && !timer.has_restarted;
        let jobs = if serves { self.delta_jobs(target, &states) } else { VecDeque::new() };
        let window = self.transfer_window(target, &states);
        if window.is_some() && catch_up != CatchUp::Nothing {
            self.demotion.note_behind(now);
        }
        self.phase = Phase::Update(Box::new(Update {
            round: exchange.round,
            states,
            timer,
            winner,
            epoch,
            electorate,
            ready: BTreeSet::new(),
            again: exchange.again,
            jobs,
            window,
            wants: BTreeMap::new(),
            catch_up,
            received: Received::default(),
            adoption: None,
            surplus: Vec::new(),
            diverged: false,
            requested_all: false,
            done: false,
            ready_batch: None,
        }));
        self.begin_catch_up();
        self.promise_if_due();
        self.arm(now, self.pacing.update_timeout(&self.settings));
    }

    /// Creates one shared delta transfer for all replicas whose history is a prefix of this one.
    fn delta_jobs(&self, target: &MemberState, states: &BTreeMap<NodeId, MemberState>) -> VecDeque<Job> {
        let behind = states.iter().filter(|(_, state)| sync::catch_up(target, state) == CatchUp::Delta);
        let behind: Vec<(NodeId, u64)> = behind.map(|(node, state)| (*node, state.version)).collect();
        let Some(since) = behind.iter().map(|(_, version)| *version).min() else {
            return VecDeque::new();
        };
        let to = behind.into_iter().map(|(node, _)| node).collect();
        VecDeque::from([Job::delta(to, since, self.history(), &self.tree, &self.log)])
    }

    pub(super) fn history(&self) -> History {
        History {
            root: self.tree.root(),
            epoch: self.epoch(),
            chain: *self.log.chain(),
            epochs: self.epochs.clone(),
        }
    }

    fn begin_catch_up(&mut self) {
        let Phase::Update(update) = &self.phase else { return };
        let CatchUp::Index { common } = update.catch_up else { return };
        let diverged = self.detect_divergence(update.winner, update.target().version, common);
        if let Phase::Update(update) = &mut self.phase {
            update.diverged = diverged;
        }
        self.request_index(false);
    }

    /// Adopts the winner's state and promises the epoch, once this replica has that state and no demotion can follow.
    pub(super) fn promise_if_due(&mut self) {
        self.review_transfer();
        let Phase::Update(update) = &mut self.phase else { return };
        let waits = |window: &TransferWindow| window.defers_promise || window.is_pending(self.settings.node);
        if update.done || update.window.as_ref().is_some_and(waits) {
            return;
        }
        match update.adoption.take() {
            Some(adoption) => self.adopt(adoption),
            None if update.catch_up == CatchUp::Nothing => {
                self.promises.set_epoch(update.target().epoch);
                self.epochs = update.target().epochs.clone();
                self.builder.put_epochs(&self.epochs);
            }
            None => return,
        }
        self.promise();
    }

    /// Reports and returns whether this replica has diverged: its tree differs from the winner's despite an equal history.
    pub(super) fn detect_divergence(&mut self, winner: NodeId, version: u64, common: u64) -> bool {
        let diverged = common == version && common == self.tree.version();
        if diverged {
            tracing::error!(node = %self.settings.node, %winner, version, "replicas diverged");
            self.report_divergence(winner, version);
        }
        diverged
    }

    /// This replica has the winner's state, and promises the epoch in the same batch. An earlier promise would end a blank
    /// replica's status (rule 7) while its tree is still empty.
    fn promise(&mut self) {
        let device_electorate = self.device_electorate();
        let Phase::Update(update) = &mut self.phase else { return };
        update.done = true;
        self.promises.promise(update.epoch);
        match (&update.target().report, update.catch_up) {
            (Some(report), _) => {
                self.lineage.clone_from(&report.lineage);
                self.lineage.committed = fork::committed(update.target(), update.states.values());
            }
            (None, CatchUp::Index { .. }) => self.lineage = Lineage::default(),
            // Without the winner's report, the overrides of its history are unknown.
            (None, CatchUp::Nothing | CatchUp::Delta) => self.lineage.origin = None,
        }
        self.lineage.follow(&self.log, &[]);
        if let Some(electorate) = update.electorate.clone().or(device_electorate) {
            let known = update.states.values().map(|state| &state.electorates);
            self.promises.expect(update.epoch, electorate, update.target().epoch, known);
        }
        self.builder.touch_meta();
        self.overriding.share(self.votes.of_group(), update.states.keys().copied());
        self.demotion.note_caught_up();
    }

    /// Handles a message of the current round, after the exchange.
    pub(super) fn round_message(&mut self, now: Instant, from: NodeId, message: Message) {
        let round = match &message {
            Message::IndexRequest { round, .. }
            | Message::Want { round, .. }
            | Message::Piece { round, .. }
            | Message::Received { round, .. }
            | Message::Ready { round, .. } => *round,
            _ => return,
        };
        if let (Phase::Excluded(Some(_)), Message::Ready { epoch, checksum, .. }) = (&self.phase, &message) {
            return self.observe_ready(now, from, round, (*epoch, *checksum));
        }
        if !self.is_in_round(from, round) {
            self.stats.messages_out_of_place += 1;
            return;
        }
        self.arm(now, self.pacing.update_timeout(&self.settings));
        match message {
            Message::IndexRequest { sums, .. } => self.handle_index_request(from, &sums),
            Message::Want { last, inodes, .. } => self.handle_want(from, last, inodes),
            Message::Piece { to, kind, first, last, bytes, .. } => {
                if to.contains(&self.settings.node) {
                    self.handle_piece(now, kind, first, last, &bytes);
                }
                self.acknowledge_piece(bytes.len());
            }
            Message::Received { bytes, is_complete, .. } => self.handle_received(from, bytes, is_complete),
            Message::Ready { epoch, checksum, .. } => self.handle_ready(now, from, epoch, checksum),
            _ => {}
        }
        self.promise_if_due();
    }

    fn is_in_round(&self, from: NodeId, round: RoundId) -> bool {
        let Phase::Update(update) = &self.phase else { return false };
        update.round == round && update.states.contains_key(&from)
    }

    fn handle_index_request(&mut self, from: NodeId, sums: &[u64]) {
        let history = self.history();
        let Phase::Update(update) = &mut self.phase else { return };
        if update.winner == self.settings.node && !update.timer.has_restarted {
            update.jobs.push_back(Job::index(from, 0, sums, history, &self.tree, &self.log));
        }
    }

    fn handle_want(&mut self, from: NodeId, last: bool, mut inodes: Vec<u64>) {
        let Phase::Update(update) = &mut self.phase else { return };
        if update.winner != self.settings.node {
            return;
        }
        update.wants.entry(from).or_default().append(&mut inodes);
        if last {
            let inodes = update.wants.remove(&from).unwrap_or_default();
            update.jobs.push_back(Job::entries(from, &inodes));
        }
    }

    /// Sends the winner's pending transfers while the send window is open.
    pub(super) fn send_pieces(&mut self) {
        while self.outbox.has_room() {
            let Phase::Update(update) = &mut self.phase else { return };
            let Some(job) = update.jobs.front_mut() else { return };
            let Some(bytes_max) = update.window.as_ref().map_or(Some(PIECE_MAX), TransferWindow::room) else {
                return;
            };
            let piece = job.next_piece(&self.tree, &self.log, bytes_max);
            if let Some(window) = &mut update.window {
                window.sent += piece.bytes.len() as u64;
            }
            if piece.last {
                update.jobs.pop_front();
            }
            let round = update.round;
            self.stats.transfer_bytes_sent += piece.bytes.len() as u64;
            self.send_bulk(Message::Piece {
                round,
                to: piece.to,
                kind: piece.kind,
                first: piece.first,
                last: piece.last,
                bytes: piece.bytes,
            });
        }
    }

    fn handle_piece(&mut self, now: Instant, kind: StreamKind, first: bool, last: bool, bytes: &[u8]) {
        let Phase::Update(update) = &mut self.phase else { return };
        if update.done || update.adoption.is_some() {
            return;
        }
        if first && kind != StreamKind::Entries {
            update.received = Received::default();
        }
        self.has_seen_history |= !update.target().is_blank();
        self.stats.transfer_bytes_received += bytes.len() as u64;
        if let Err(error) = update.received.add(bytes) {
            return self.cannot_catch_up(now, &error.to_string());
        }
        if !last {
            return;
        }
        let outcome = match (kind, update.catch_up) {
            (StreamKind::Delta, CatchUp::Delta) => self.complete_delta(),
            (StreamKind::Index, CatchUp::Index { .. }) => self.compare_index(),
            (StreamKind::Entries, CatchUp::Index { .. }) => self.complete_index(),
            _ => Ok(()),
        };
        if let Err(problem) = outcome {
            self.retry_transfer(now, &problem);
        }
    }

    /// Handles a transfer that cannot be applied: falls back to an index comparison, then to a full index transfer, and then
    /// fails.
    fn retry_transfer(&mut self, now: Instant, problem: &AdoptError) {
        tracing::error!(node = %self.settings.node, %problem, "the winner's state does not apply to this replica");
        self.stats.divergences += 1;
        let version = self.tree.version();
        let Phase::Update(update) = &mut self.phase else { return };
        let (winner, all) = (update.winner, matches!(update.catch_up, CatchUp::Index { .. }));
        if update.requested_all {
            return self.cannot_catch_up(now, "a full index transfer failed too");
        }
        update.diverged = true;
        if !all {
            update.catch_up = CatchUp::Index { common: version };
        }
        self.outputs.push_back(Output::DivergenceDetected { node: winner, version });
        self.request_index(all);
    }

    fn cannot_catch_up(&mut self, now: Instant, problem: &str) {
        tracing::error!(node = %self.settings.node, problem, "cannot catch up");
        self.enter(Phase::Excluded(None), Reason::CannotRead);
        self.arm(now, self.settings.rejoin_delay);
    }

    fn handle_ready(&mut self, now: Instant, from: NodeId, epoch: Epoch, checksum: Checksum) {
        let Phase::Update(update) = &mut self.phase else { return };
        if (epoch, checksum) != (update.epoch, update.target().checksum) {
            self.stats.messages_out_of_place += 1;
            return;
        }
        update.ready.insert(from);
        if update.ready.len() == update.states.len() {
            self.begin_epoch(now);
        }
    }

    fn begin_epoch(&mut self, now: Instant) {
        let Phase::Update(update) = std::mem::replace(&mut self.phase, Phase::Waiting) else { return };
        assert!(update.done, "the Ready messages of all participants include this replica's");
        let Update { epoch, electorate, winner, again, states, .. } = *update;
        let (target, participants) = (&states[&winner], BTreeSet::from_iter(states.keys().copied()));
        let lineage = self.lineage.clone().of_epoch(epoch, target, &states, &self.receivers());
        self.votes.become_witness(self.reporting.tenure());
        let members = self.members().to_vec();
        self.overriding.extend(self.votes.of_group(), &members, &states);
        self.demotion.allow();
        self.levels.agree(&states);
        self.pacing.note_completed_round();
        // If no member of the last epoch is absent, the winner has its longest tail.
        let is_whole = |last: &LastEpoch| last.epoch == target.epoch && last.members.is_subset(&participants);
        let is_complete = self.last_epoch.as_ref().is_some_and(is_whole);
        self.activate(EpochStart { lineage, epoch, electorate, participants }, 0, false);
        if again {
            self.arm(now, std::time::Duration::ZERO);
        }
        self.resolve_requests(is_complete);
        self.follow_votes(now);
        self.follow_level(now);
        self.follow_report(now);
    }

    /// Enters an epoch without having taken part in its round. The tree must be the epoch's at `position`; it is stored in one
    /// batch with the epoch.
    pub(super) fn enter_late(&mut self, start: EpochStart, position: u64) {
        self.promises.promise(start.epoch);
        self.activate(start, position, true);
        self.resolve_requests(false);
    }

    fn activate(&mut self, start: EpochStart, position: u64, is_late: bool) {
        let EpochStart { lineage, epoch, electorate, participants } = start;
        self.promises.enter(epoch, electorate.clone().or_else(|| self.device_electorate()));
        self.reporting.note_epoch(&lineage);
        self.lineage = lineage;
        self.lineage.follow(&self.log, &[]);
        self.staging.release(&mut self.builder, &self.tree);
        self.builder.touch_meta();
        self.builder.put_level(self.levels.last(), epoch);
        self.stats.epochs_begun += 1;
        self.reason = Reason::EpochBegan(epoch);
        let ledger = Ledger::starting_at(position, self.tree.version(), self.tree.checksum());
        self.phase = Phase::Active(Box::new(Active {
            ledger: ledger.with_electorate(electorate),
            reports: Reports::default(),
            parts: BTreeMap::new(),
            sync_requested: false,
            is_late,
            snapshots: BTreeMap::new(),
            confirmations: Confirmations::default(),
        }));
        self.start_at = None;
        self.demotion.note_caught_up();
        self.pacing.begin_series();
        self.last_epoch =
            Some(LastEpoch { epoch, participants, members: self.receivers().into_iter().collect() });
        self.recount();
    }
}
