//! A far-behind replica whose transfer blocks every write gives up its vote, if the others can then continue (`reduced.rs`).
//! See `docs/internals/replication.md`, "Demotion".
//!
//! For all rules, a demotion is the replica's departure from the group, and its promotion is its return. The only difference is
//! that it still receives the group's messages, so that it can be a learner. When it leaves affects availability only.

use std::{iter, time::Instant};

use quorate_types::NodeId;

use super::{
    Replica,
    phase::{Group, Phase, Update},
};
use crate::{
    io::Reason,
    message::{Message, RoundId},
};

impl Group {
    /// Whether a message of this node counts. A demoted one only fetches, touches, and requests its promotion.
    pub(super) fn admits(&self, from: NodeId, message: &Message) -> bool {
        self.members.contains(&from)
            || (self.demoted.contains(&from)
                && matches!(
                    message,
                    Message::Fetch { .. } | Message::Operation { .. } | Message::SyncRequest
                ))
    }
}

impl Replica {
    pub(super) fn is_demoted(&self, node: NodeId) -> bool {
        self.group.as_ref().is_some_and(|group| group.demoted.contains(&node))
    }

    /// The members and the demoted replicas: all that may adopt the state of an epoch that begins now.
    pub(super) fn receivers(&self) -> Vec<NodeId> {
        self.group.iter().flat_map(|group| group.members.iter().chain(&group.demoted)).copied().collect()
    }

    /// For [`Report::can_continue`](crate::lineage::Report::can_continue).
    pub(super) fn can_continue(&self) -> bool {
        if self.configured_votes().is_some() { self.has_kept_vote() } else { self.overriding_group.is_some() }
    }

    /// When [`Self::request_demotion`] acts.
    pub(super) fn demotion_deadline(&self) -> Option<Instant> {
        let Phase::Update(update) = &self.phase else { return None };
        // With a QDevice, a witness has missed no epoch. Under `two_node`, it may have lost a split.
        let has_missed_nothing = self.device.is_some() && self.has_kept_vote();
        let is_useful = self.may_demote
            && update.window.is_some()
            && !update.done
            && !has_missed_nothing
            && self.others_can_continue(update);
        is_useful.then(|| update.timer.started + self.settings.transfer_wait)
    }

    /// Whether all other participants are ready and need this one's vote, but could form a reduced group.
    fn others_can_continue(&self, update: &Update) -> bool {
        let Some(view) = self.view_of_ring().and(self.group_view.as_ref()) else { return false };
        let others: Vec<NodeId> =
            update.participants.iter().copied().filter(|node| *node != self.settings.node).collect();
        let are_ready = others.iter().all(|node| update.ready.contains(node));
        if !are_ready || !view.quorate || view.votes_of(&others) == 0 || view.check(&others).is_ok() {
            return false;
        }
        // They have promised this round's epoch, so its electorate binds them, and that includes this replica.
        if let Some(electorate) = &update.electorate {
            let mut states = update.states.clone();
            states
                .values_mut()
                .for_each(|state| state.electorates.0.push((update.epoch, electorate.clone())));
            return self.may_be_reduced_to(view, &others)
                && self.satisfies_electorates(&states, &others.into_iter().collect());
        }
        let mut reports = others.iter().filter_map(|node| update.states.get(node)?.report.as_deref());
        reports.any(|report| report.can_continue)
            && match self.configured_votes() {
                Some(_) => self.may_be_reduced_to(view, &others),
                // An override has no electorate that would keep this replica out of a majority of other nodes.
                None => !view.is_overridden && view.votes_of(&others) >= view.expected_votes.div_ceil(2),
            }
    }

    /// Abandons a round whose transfer takes too long. This replica sends no `Ready` for it, so it cannot become a witness
    /// before the demotion takes effect.
    pub(super) fn request_demotion(&mut self, now: Instant) {
        if self.demotion_deadline().is_some_and(|deadline| deadline <= now)
            && let Phase::Update(update) = &self.phase
        {
            let (round, epoch) = (update.round, update.epoch);
            // The loser of a split is the whole electorate of its own epoch. From now on, it must wait for the others too.
            if let Some(electorate) = self.device_electorate().filter(|_| update.electorate.is_none()) {
                self.electorates.promise(iter::empty(), self.epoch, (epoch, electorate));
                self.builder.touch_meta();
            }
            self.synced_tenure = None;
            self.send_control(Message::Demote { round });
            self.enter(Phase::Excluded(None), Reason::LeftOut);
            // The request is delivered, or another round or group precedes it. Each of these sets the timer.
            self.start_at = None;
        }
    }

    /// Handles a member's request, at the same position in the total order for all members.
    pub(super) fn demote(&mut self, now: Instant, node: NodeId, round: RoundId) {
        let Some(mut group) = self.group.take_if(|group| group.round == Some(round)) else { return };
        tracing::info!(node = %self.settings.node, demoted = %node, "a member is far behind and catches up without its vote");
        if node == self.settings.node {
            self.may_demote = false;
            self.stats.demotions += 1;
        }
        group.members.retain(|member| *member != node);
        group.demoted.push(node);
        self.enter_group(now, group.ring, group.members, group.demoted);
    }

    /// Handles a demoted replica's request for a round.
    pub(super) fn promote(&mut self, now: Instant, node: NodeId) {
        self.commit_before_group_change();
        let Some(mut group) = self.group.take() else { return };
        group.demoted.retain(|demoted| *demoted != node);
        group.members.push(node);
        self.enter_group(now, group.ring, group.members, group.demoted);
    }

    /// Leaves the epoch as soon as a demoted replica has caught up, before it reports or commits anything. It requests its
    /// promotion once that state is stored.
    pub(super) fn leave_epoch_if_demoted(&mut self, now: Instant) {
        if matches!(self.phase, Phase::Active(_)) && self.is_demoted(self.settings.node) {
            self.enter(Phase::Excluded(None), Reason::LeftOut);
            self.arm(now, self.settings.step);
        }
    }
}
