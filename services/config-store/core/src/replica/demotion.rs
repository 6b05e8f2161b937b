//! Far-behind replicas whose transfer blocks every write give up their votes, if the others can then continue as a reduced group.
//! See `services/config-store/core/README.md`, "Demotion".
//!
//! For all rules, a demotion is the replica's departure from the group, and its promotion is its return. The only difference is
//! that it still receives the group's messages, so that it can be a learner. When it leaves affects availability only.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    time::Instant,
};

use quorate_types::NodeId;

use super::{
    Replica,
    overriding::skipped_rounds,
    phase::{Exchange, Group, Phase, Update},
};
use crate::{
    epoch::Epoch,
    io::Reason,
    message::{MemberState, Message, RoundId},
    sync,
};

/// The demotions since the last delivered group membership. All members have the same.
#[derive(Debug, Default)]
pub(super) struct Demotions {
    /// Replicas that receive the group's messages, but do not count as members.
    nodes: Vec<NodeId>,
    /// The round of the last demotion, until the next promotion. Its other losers may follow.
    abandoned: Option<RoundId>,
    /// The highest epoch of an abandoned round. It exceeds all epochs and promises of the demoted replicas.
    skipped: Epoch,
}

/// When this replica may request its own demotion.
#[derive(Debug, Default)]
pub(super) struct OwnDemotion {
    /// It was demoted, and neither an epoch nor a group change has followed. Another demotion would be as useless.
    is_spent: bool,
    /// The first round that may have ended in a demotion, since this replica last had a winner's state.
    behind_since: Option<Instant>,
}

impl OwnDemotion {
    pub(super) fn allow(&mut self) {
        self.is_spent = false;
    }

    pub(super) fn note_behind(&mut self, now: Instant) {
        self.behind_since.get_or_insert(now);
    }

    pub(super) fn note_caught_up(&mut self) {
        self.behind_since = None;
    }
}

impl Group {
    /// Whether a message of this node counts. A demoted one only fetches, touches, and requests its return.
    pub(super) fn admits(&self, from: NodeId, message: &Message) -> bool {
        self.members.contains(&from)
            || (self.demotions.nodes.contains(&from)
                && matches!(
                    message,
                    Message::Fetch { .. }
                        | Message::Operation { .. }
                        | Message::Promote { .. }
                        | Message::SyncRequest
                ))
    }

    /// The epoch that a round with these states begins. The demoted replicas can enter it too.
    pub(super) fn next_epoch(&self, states: &BTreeMap<NodeId, MemberState>) -> Epoch {
        let next = sync::next_epoch(self.ring, states).max(Epoch::after(self.demotions.skipped, self.ring));
        // A narrowed round has its own quorum.
        let skipped = if states.len() == self.members.len() { skipped_rounds(states) } else { 0 };
        Epoch { round: next.round.saturating_add(skipped), ..next }
    }
}

impl Replica {
    pub(super) fn is_demoted(&self, node: NodeId) -> bool {
        self.group.as_ref().is_some_and(|group| group.demotions.nodes.contains(&node))
    }

    /// The members and the demoted replicas: all that may adopt the state of an epoch that begins now.
    pub(super) fn receivers(&self) -> Vec<NodeId> {
        let groups = self.group.iter();
        groups.flat_map(|group| group.members.iter().chain(&group.demotions.nodes)).copied().collect()
    }

    /// Whether all members take part in the round, which a demotion requires.
    pub(super) fn is_full_round(&self, states: &BTreeMap<NodeId, MemberState>) -> bool {
        states.len() == self.members().len()
    }

    /// The current round, if this replica's demotion would let the others write.
    fn blocked_round(&self) -> Option<&Update> {
        let Phase::Update(update) = &self.phase else { return None };
        let (me, window) = (self.settings.node, update.window.as_ref()?);
        let survivors = window.survivors.as_ref()?;
        // The survivors may promise where its last acknowledgement is delivered.
        let is_finishing = update.done || (update.adoption.is_some() && window.is_pending(me));
        // With a QDevice, a witness has missed no epoch. Under `two_node`, it may have lost a split.
        let has_missed_nothing = self.votes.device().is_some() && self.votes.has_kept_vote();
        (!self.demotion.is_spent && !is_finishing && !has_missed_nothing && !survivors.contains(&me))
            .then_some(update)
    }

    /// When [`Self::demote_if_overdue`] acts.
    pub(super) fn demotion_deadline(&self) -> Option<Instant> {
        let started = self.blocked_round()?.timer.started;
        // Without a view, only the others' silence shows that they could continue.
        let since = self.demotion.behind_since.filter(|_| self.has_quorate_view()).unwrap_or(started);
        Some(since + self.settings.transfer_wait)
    }

    pub(super) fn demote_if_overdue(&mut self, now: Instant) {
        if self.demotion_deadline().is_some_and(|deadline| deadline <= now) {
            self.abandon_transfer();
        }
    }

    fn abandon_transfer(&mut self) {
        if let Some(update) = self.blocked_round() {
            self.request_demotion(update.round, update.epoch, update.electorate.is_some());
        }
    }

    /// At a blank replica whose vote stops a round (rule 7). Returns whether it leaves the round to the others.
    pub(super) fn demote_if_blank(
        &mut self,
        exchange: &Exchange,
        epoch: Epoch,
        blanks: &BTreeSet<NodeId>,
    ) -> bool {
        let Exchange { round, states, proposal, .. } = exchange;
        let others = states.keys().copied().filter(|node| !blanks.contains(node)).collect();
        let is_useful = !self.demotion.is_spent
            && blanks.contains(&self.settings.node)
            && self.is_full_round(states)
            && self.could_continue(states, &others);
        if is_useful {
            self.request_demotion(*round, epoch, proposal.is_some());
        }
        is_useful
    }

    /// Abandons a round. The request precedes all later messages of this replica, so no round can make it a witness
    /// before the demotion takes effect.
    fn request_demotion(&mut self, round: RoundId, epoch: Epoch, has_proposal: bool) {
        // The loser of a split is the whole electorate of its own epoch. From now on, it must wait for the others too.
        if let Some(electorate) = self.device_electorate().filter(|_| !has_proposal) {
            self.promises.expect(epoch, electorate, self.epoch(), iter::empty());
            self.builder.touch_meta();
        }
        self.votes.end_witness();
        self.send_control(Message::Demote { round, epoch });
        self.enter(Phase::Excluded(None), Reason::LeftOut);
        // The request is delivered, or another round or group precedes it. Each of these sets the timer.
        self.start_at = None;
    }

    /// Handles a member's request, at the same position in the total order for all members.
    pub(super) fn demote(&mut self, now: Instant, node: NodeId, round: RoundId, epoch: Epoch) {
        let Some(group) = &self.group else { return };
        if group.round == Some(round) {
            // The other losers follow at once, instead of blocking one round each.
            self.abandon_transfer();
        } else if group.demotions.abandoned != Some(round) {
            return;
        }
        let Some(Group { ring, mut members, mut demotions, .. }) = self.group.take() else { return };
        tracing::info!(node = %self.settings.node, demoted = %node, "a member is far behind and catches up without its vote");
        if node == self.settings.node {
            self.demotion.is_spent = true;
            self.votes.end_witness();
            self.stats.demotions += 1;
        }
        members.retain(|member| *member != node);
        demotions.nodes.push(node);
        demotions.abandoned = Some(round);
        demotions.skipped = demotions.skipped.max(epoch);
        self.enter_group(now, ring, members, demotions);
    }

    /// At a demoted learner that has its snapshot.
    pub(super) fn request_promotion(&mut self) {
        if let Some(round) = self.group.as_ref().and_then(|group| group.round) {
            self.send_control(Message::Promote { round });
        }
    }

    /// Handles that request. It ends the others' epoch, so the replica adopts its snapshot here: it lacks none of their
    /// writes, and until now it has held no part of a history that they continue without it.
    pub(super) fn promote(&mut self, now: Instant, node: NodeId, round: RoundId) {
        if !self.is_demoted(node) || self.group.as_ref().is_none_or(|group| group.round != Some(round)) {
            return;
        }
        self.commit_before_group_change();
        if node == self.settings.node {
            self.join_epoch(now);
        }
        self.overriding.share(self.votes.of_group(), [node]);
        self.readmit(now, |demoted| demoted == node);
    }

    /// Handles the request for a round by a demoted replica that cannot catch up. The others may need more votes than its own.
    pub(super) fn end_demotions(&mut self, now: Instant) {
        self.commit_before_group_change();
        self.readmit(now, |_| true);
    }

    fn readmit(&mut self, now: Instant, is_readmitted: impl Fn(NodeId) -> bool) {
        let Some(Group { ring, mut members, mut demotions, .. }) = self.group.take() else { return };
        members.extend(demotions.nodes.extract_if(.., |node| is_readmitted(*node)));
        demotions.abandoned = None;
        self.enter_group(now, ring, members, demotions);
    }
}
