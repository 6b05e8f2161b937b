//! A member that was left out of a round follows it without sending anything.
//!
//! It receives the participants' states and `Ready` messages in the same order as they do, so it knows the winner, the epoch, and
//! where the epoch begins. With the winner's state it enters the epoch there; otherwise it becomes a learner.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{
    Replica,
    deciding::Blockers,
    phase::{EpochStart, Phase},
};
use crate::{
    checksum::Checksum,
    electorate::Proposal,
    epoch::Epoch,
    fork,
    io::Reason,
    lineage::Lineage,
    message::{MemberState, RoundId},
    sync::{self, CatchUp},
};

/// A round of other members.
#[derive(Debug)]
pub(super) struct Observer {
    round: RoundId,
    participants: BTreeSet<NodeId>,
    proposal: Option<Proposal>,
    states: BTreeMap<NodeId, MemberState>,
    ready: BTreeMap<NodeId, (Epoch, Checksum)>,
}

impl Observer {
    pub(super) fn new(round: RoundId, participants: BTreeSet<NodeId>, proposal: Option<Proposal>) -> Self {
        Self { round, participants, proposal, states: BTreeMap::new(), ready: BTreeMap::new() }
    }
}

impl Replica {
    /// The observer of this round, if `from` takes part in it. A round that makes progress is not interrupted.
    fn observer(&mut self, now: Instant, from: NodeId, round: RoundId) -> Option<&mut Observer> {
        let is_observed =
            |observer: &Observer| observer.round == round && observer.participants.contains(&from);
        if !matches!(&self.phase, Phase::Excluded(Some(observer)) if is_observed(observer)) {
            self.stats.messages_out_of_place += 1;
            return None;
        }
        if !self.is_demoted(self.settings.node) {
            self.arm(now, self.settings.rejoin_delay);
        }
        match &mut self.phase {
            Phase::Excluded(observer) => observer.as_deref_mut(),
            _ => None,
        }
    }

    pub(super) fn observe_state(&mut self, now: Instant, from: NodeId, round: RoundId, state: MemberState) {
        if let Some(observer) = self.observer(now, from, round) {
            observer.states.insert(from, state);
            self.contacts.note_response(from);
        }
    }

    pub(super) fn observe_ready(
        &mut self,
        now: Instant,
        from: NodeId,
        round: RoundId,
        ready: (Epoch, Checksum),
    ) {
        let Some(observer) = self.observer(now, from, round) else { return };
        observer.ready.insert(from, ready);
        let count = observer.participants.len();
        if (observer.states.len(), observer.ready.len()) == (count, count)
            && let Phase::Excluded(Some(observer)) = std::mem::replace(&mut self.phase, Phase::Excluded(None))
        {
            self.observed_epoch(now, *observer);
        }
    }

    /// Whether this replica's history would win against an epoch that begins with `target`. A slow replica must not lose
    /// such a history.
    fn would_win(&self, winner: NodeId, target: &MemberState, epoch: Epoch, lineage: &Lineage) -> bool {
        let mut theirs = MemberState { epoch, ..target.clone() };
        if let Some(report) = &mut theirs.report {
            report.lineage.clone_from(lineage);
        }
        let me = self.settings.node;
        sync::winner(&BTreeMap::from([(winner, theirs), (me, self.own_state())])) == me
    }

    /// Enters the observed epoch once all participants are ready. If this replica cannot, it requests a round later.
    fn observed_epoch(&mut self, now: Instant, observer: Observer) {
        let Observer { participants, proposal, states, ready, .. } = observer;
        let Some(group) = &self.group else { return };
        let (winner, epoch) = (sync::winner(&states), group.next_epoch(&states));
        let target = &states[&winner];
        let has_begun = ready.values().all(|ready| *ready == (epoch, target.checksum));
        if !has_begun || self.promises.promised().max(self.epoch()) >= epoch {
            return self.arm(now, self.settings.step);
        }
        let own = self.own_state();
        let mut lineage = target.report.as_ref().map(|report| report.lineage.clone()).unwrap_or_default();
        lineage.committed = fork::committed(target, states.values().chain([&own]));
        let lineage = lineage.of_epoch(epoch, target, &states, &self.receivers());
        if self.would_win(winner, target, epoch, &lineage) {
            tracing::warn!(node = %self.settings.node, "the others continue a history that loses to this replica's: requesting a round");
            return self.arm(now, self.settings.step);
        }
        self.levels.agree(&states);
        // After a downgrade. The others start another round when they get this replica's announcement.
        if self.cluster_level() > self.settings.level {
            return;
        }
        self.blockers = Blockers::default();
        self.start_at = None;
        self.demotion.allow();
        let start =
            EpochStart { lineage, epoch, electorate: proposal.map(|proposal| proposal.next), participants };
        let (common, diverged) = match sync::catch_up(target, &own) {
            // It enters no epoch before its promotion.
            CatchUp::Nothing if self.is_demoted(self.settings.node) => return self.arm(now, Duration::ZERO),
            CatchUp::Nothing => {
                self.epochs = target.epochs.clone();
                self.builder.put_epochs(&self.epochs);
                self.stats.epochs_followed += 1;
                return self.enter_late(start, 0);
            }
            CatchUp::Delta => (self.tree.version(), false),
            CatchUp::Index { common } => (common, self.detect_divergence(winner, target.version, common)),
        };
        self.reason = Reason::LeftOut;
        self.start_learning(start, common, diverged);
    }
}
