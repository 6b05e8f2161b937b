//! Gather: nodes exchange joins until all of them propose the same members.

use std::{cmp::Ordering, collections::BTreeSet};

use quorate_types::{NodeId, RingId};
use tracing::debug;

use super::{
    Destination, Drop, OwnCopy, Reason, Ring, State,
    message::{Mcast, MembJoin, MembMergeDetect, PROCESSORS_MAX, RING_SEQ_LEAP_MAX, RING_SEQ_STEP},
    timer::Timer,
};

/// The ring sequence of a node that has stored none.
const FIRST_RING_SEQ: u64 = 1;

/// Data of the gather state.
#[derive(Debug)]
pub(super) struct Gather {
    /// Nodes whose join had the same lists as ours.
    consensus: BTreeSet<NodeId>,
}

impl Ring {
    /// Enters the gather state, or re-enters it with changed lists. Source: corosync `totemsrp.c`,
    /// `memb_state_gather_enter`.
    pub(super) fn enter_gather(&mut self, reason: Reason) {
        if matches!(self.state, State::Operational) {
            self.note_covered_transit();
        }
        self.proc_list.insert(self.me);
        let gather = Gather { consensus: BTreeSet::from([self.me]) };
        if let State::Recovery(recovery) = self.change_state(State::Gather(gather), reason) {
            self.give_up_recovery(*recovery);
        }
        self.keep_pace();
        self.note_degradation();
        self.rotation.forget_token();
        self.cancel_timers(&[
            Timer::Token,
            Timer::Heartbeat,
            Timer::TokenWarning,
            Timer::TokenRetransmit,
            Timer::TokenHold,
            Timer::OwnToken,
            Timer::Merge,
        ]);
        self.announce_join();
        self.set_timer(Timer::Join, self.pace.join);
        self.set_timer(Timer::Consensus, self.pace.consensus);
    }

    /// Handles the join timer: repeats the join, which may have been lost.
    pub(super) fn repeat_join(&mut self) {
        if matches!(self.state, State::Gather(_)) {
            self.announce_join();
            self.set_timer(Timer::Join, self.pace.join);
        }
    }

    fn announce_join(&mut self) {
        if self.pace.send_join.is_zero() {
            self.send_join();
        } else if !self.timers.is_set(Timer::SendJoin) {
            let delay = self.rng.up_to(self.pace.send_join);
            self.set_timer(Timer::SendJoin, delay);
        }
    }

    /// Sends a join with the current lists, if still in the gather state.
    pub(super) fn send_join(&mut self) {
        if !matches!(self.state, State::Gather(_)) {
            return;
        }
        let join = MembJoin {
            nodeid: Some(self.me),
            target_nodeid: 0,
            system_from: self.me,
            ring_seq: self.ring_id.seq.max(self.rejected_ring_seq),
            proc_list: self.proc_list.iter().copied().collect(),
            failed_list: self.failed_list.iter().copied().collect(),
        };
        self.stats.memb_join.tx += 1;
        self.send(Destination::All, self.marked(join.encode()));
        self.own_copies.push_back(OwnCopy::Join(join));
    }

    /// Broadcasts a leave message: a join without a node id whose failed list ends with this node.
    pub(super) fn send_leave(&mut self) {
        let me = self.me;
        let others = |list: &BTreeSet<NodeId>| list.iter().copied().filter(|n| *n != me).collect::<Vec<_>>();
        let mut failed_list = others(&self.failed_list);
        failed_list.push(me);
        let leave = MembJoin {
            nodeid: None,
            target_nodeid: 0,
            system_from: me,
            ring_seq: self.ring_id.seq,
            proc_list: others(&self.proc_list),
            failed_list,
        };
        self.stats.memb_join.tx += 1;
        self.send(Destination::All, leave.encode());
    }

    /// Handles a join or leave message. Source: corosync `totemsrp.c`, `memb_join_process`.
    pub(super) fn handle_join(&mut self, join: &MembJoin) {
        if self.joins_ignored_until.is_some_and(|until| self.now() < until) && join.system_from != self.me {
            return self.drop_packet(Drop::JoinAfterPause);
        }
        self.token_ring_id_seq = self.token_ring_id_seq.max(join.ring_seq.min(self.ring_seq_in_reach()));
        // A node that has lost its ring id file must learn the sequence from our joins before it forms a ring of its own.
        if join.is_leave() || join.ring_seq == FIRST_RING_SEQ {
            self.backoff.forget(join.system_from);
        }
        if self.must_ignore(join.system_from)
            || !self.concerns_this_state(join)
            || self.results_from_deferral(join)
            || self.suspects_healthier_node(join)
        {
            return self.drop_packet(Drop::StaleJoin);
        }
        if self.merge_lists(join) || !matches!(self.state, State::Gather(_)) {
            let reason = if join.is_leave() { Reason::LeaveReceived } else { Reason::JoinReceived };
            self.enter_gather(reason);
        }
        // Differs: corosync discards this join when it enters gather and waits for its retransmission. Processing it again
        // is equivalent to a duplicated datagram, and saves a join interval.
        self.count_consensus(join);
    }

    /// The highest ring sequence that this node accepts from one packet. Differs: corosync accepts any.
    pub(super) fn ring_seq_in_reach(&self) -> u64 {
        RING_SEQ_LEAP_MAX.max(self.token_ring_id_seq + RING_SEQ_STEP)
    }

    fn concerns_this_state(&self, join: &MembJoin) -> bool {
        let from = join.system_from;
        let seq = join.ring_seq.cmp(&self.ring_id.seq);
        match &self.state {
            State::Stopped => false,
            State::Operational => {
                let outdated = self.members.contains(&from) && seq == Ordering::Less;
                !outdated && !join.failed_list.contains(&self.me)
            }
            // Differs: corosync marks the sender as failed even if it is not part of this gather round. Its failed list is
            // then from an earlier round, and adopting it would keep the two nodes from agreeing with any third until the
            // consensus timeout.
            State::Gather(_) => self.proc_list.contains(&from) || !join.failed_list.contains(&self.me),
            State::Commit(commit) => {
                !commit.awaits_disk() && commit.members().contains(&from) && seq != Ordering::Less
            }
            State::Recovery(recovery) => recovery.members.contains(&from) && seq != Ordering::Less,
        }
    }

    /// Merges a join's lists into this node's; returns whether they changed.
    fn merge_lists(&mut self, join: &MembJoin) -> bool {
        let from = join.system_from;
        let proc_known = join.proc_list.iter().all(|n| self.proc_list.contains(n));
        let failed_known = join.failed_list.iter().all(|n| self.failed_list.contains(n));
        if (proc_known && failed_known) || self.failed_list.contains(&from) {
            return false;
        }
        let before = (self.proc_list.len(), self.failed_list.len());
        let room = |mine: &BTreeSet<NodeId>, theirs: &[NodeId]| {
            mine.len() + theirs.iter().filter(|n| !mine.contains(n)).count() <= PROCESSORS_MAX
        };
        if !room(&self.proc_list, &join.proc_list) || !room(&self.failed_list, &join.failed_list) {
            self.drop_packet(Drop::TooLong);
            return false;
        }
        self.proc_list.extend(&join.proc_list);
        if join.failed_list.contains(&self.me) {
            self.proc_list.insert(from);
            self.failed_list.insert(from);
        } else if self.members.contains(&from) {
            self.failed_list.extend(&join.failed_list);
        } else {
            // From a non-member's failed list, accept only the nodes that its ring has quarantined.
            let quarantined = |node: &NodeId| self.is_quarantined_by(from, *node);
            let accepted: Vec<NodeId> = join.failed_list.iter().copied().filter(quarantined).collect();
            self.failed_list.extend(accepted);
        }
        self.apply_quarantine();
        before != (self.proc_list.len(), self.failed_list.len())
    }

    fn count_consensus(&mut self, join: &MembJoin) {
        let same = |list: &[NodeId], mine: &BTreeSet<NodeId>| {
            list.iter().all(|n| mine.contains(n)) && mine.iter().all(|n| list.contains(n))
        };
        if !same(&join.proc_list, &self.proc_list) || !same(&join.failed_list, &self.failed_list) {
            return;
        }
        let State::Gather(gather) = &mut self.state else { return };
        if !join.is_leave() {
            gather.consensus.insert(join.system_from);
        }
        if !self.is_agreed() {
            return;
        }
        // Differs: corosync forms its first ring at once, with an id that it may have used before its file was lost. This
        // check runs again on the node's next own join.
        if self.candidates().eq([self.me]) && self.not_alone_until.is_some_and(|until| self.now() < until) {
            return;
        }
        if self.failed_to_recv {
            self.failed_to_recv = false;
            self.proc_list = BTreeSet::from([self.me]);
            self.failed_list.clear();
            self.create_commit_token();
        } else if self.candidates().next() == Some(self.me) {
            self.create_commit_token();
        }
    }

    /// The currently proposed members of the next ring, ascending.
    pub(super) fn candidates(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.proc_list.difference(&self.failed_list).copied()
    }

    fn is_agreed(&self) -> bool {
        match &self.state {
            State::Gather(gather) => self.candidates().all(|n| gather.consensus.contains(&n)),
            _ => false,
        }
    }

    /// Marks the nodes that have not agreed as failed; if all have, waits for the commit token.
    pub(super) fn handle_consensus_timeout(&mut self) {
        let agreed = self.is_agreed();
        let State::Gather(gather) = &mut self.state else { return };
        if agreed {
            gather.consensus = BTreeSet::from([self.me]);
            // The others may be storing the ring id, so allow the configured token timeout. Slow links may need more.
            self.set_timer(Timer::Token, self.params.token.max(self.pace.token));
            return;
        }
        let silent: Vec<NodeId> = self.proc_list.difference(&gather.consensus).copied().collect();
        debug!(me = %self.me, ?silent, "consensus timeout");
        self.failed_list.extend(silent);
        self.stats.consensus_timeouts += 1;
        self.enter_gather(Reason::ConsensusTimeout);
    }

    /// Handles a missing commit token: consensus was reached, but the representative sent none.
    pub(super) fn handle_commit_token_loss(&mut self) {
        let agreed = self.is_agreed();
        self.handle_consensus_timeout();
        if agreed {
            self.enter_gather(Reason::CommitTokenLost);
        }
    }

    /// Handles a message of another ring by gathering with its sender.
    pub(super) fn handle_foreign_mcast(&mut self, mcast: &Mcast) {
        self.merge_with(mcast.system_from, mcast.ring_id, Reason::ForeignMessage);
    }

    /// Handles another ring's merge detect message.
    pub(super) fn handle_merge_detect(&mut self, detect: &MembMergeDetect) {
        if detect.ring_id != self.ring_id {
            self.merge_with(detect.system_from, detect.ring_id, Reason::MergeDetected);
        }
    }

    /// Differs: a late copy from before this configuration, sent by one of its members, is dropped;
    /// in corosync it breaks the ring.
    fn merge_with(&mut self, sender: NodeId, ring: RingId, reason: Reason) {
        let wanted = match &self.state {
            State::Operational => !(self.members.contains(&sender) && ring.seq < self.ring_id.seq),
            State::Gather(_) => !self.proc_list.contains(&sender),
            State::Stopped | State::Commit(_) | State::Recovery(_) => false,
        };
        if !wanted || self.must_ignore(sender) || self.proc_list.len() >= PROCESSORS_MAX {
            return self.drop_packet(Drop::ForeignMessage);
        }
        self.proc_list.insert(sender);
        self.enter_gather(reason);
    }
}
