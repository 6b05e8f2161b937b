//! A far-behind replica whose transfer blocks every write gives up its vote, if the others can then continue (`reduced.rs`).
//! See `docs/internals/replication.md`, "Demotion".
//!
//! For all rules, a demotion is the replica's departure from the group, and its promotion is its return. It only keeps
//! receiving the group's messages, so that it can be a learner. Leaving is always safe, so when it happens affects availability only.

use std::time::Instant;

use quorate_types::NodeId;

use super::{
    Replica,
    phase::{Group, Phase},
};
use crate::{
    io::Reason,
    level::Feature,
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

    /// When [`Self::request_demotion`] acts.
    pub(super) fn demotion_deadline(&self) -> Option<Instant> {
        let Phase::Update(update) = &self.phase else { return None };
        let supports = |node: &NodeId| self.levels.supported_by(*node) >= Feature::Demotion.level();
        let is_possible = self.may_demote
            && !update.done
            && update.participants.len() == self.members().len()
            && update.participants.iter().all(supports)
            // A witness is not far behind, and could no longer continue alone.
            && !self.has_kept_vote()
            && self.view_of_ring().is_some()
            && self.blocks_others();
        is_possible.then(|| update.timer.started + self.settings.transfer_wait)
    }

    /// Abandons a round whose transfer takes too long. This replica sends no `Ready` for it, so it cannot become a witness
    /// before the demotion takes effect.
    pub(super) fn request_demotion(&mut self, now: Instant) {
        if self.demotion_deadline().is_some_and(|deadline| deadline <= now)
            && let Phase::Update(update) = &self.phase
        {
            self.send_control(Message::Demote { round: update.round });
            self.synced_tenure = None;
            self.await_round(now);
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

    /// Waits for the others' round, and requests another if none completes.
    pub(super) fn await_round(&mut self, now: Instant) {
        self.enter(Phase::Excluded(None), Reason::LeftOut);
        self.arm(now, self.settings.rejoin_delay);
    }
}
