//! Operational: messages are queued, received and delivered on an installed ring.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_types::NodeId;

use super::{
    Delivery, Destination, Drop, Guarantee, Output, Phase, Queued, Ring, State,
    message::{Mcast, MembMergeDetect},
    order::Stored,
    timer::Timer,
};

impl Ring {
    /// Adds a packet of the packing layer to its send queue.
    pub(super) fn queue(&mut self, payload: Bytes, phase: Phase, guarantee: Guarantee) {
        if self.queue_room(phase) == 0 {
            return self.drop_packet(Drop::QueueFull);
        }
        let queued = Queued { payload, guarantee };
        match phase {
            Phase::Normal => self.normal_queue.push_back(queued),
            Phase::Transitional => self.transitional_queue.push_back(queued),
        }
        if (phase == Phase::Transitional) == self.waiting_trans_ack {
            self.cancel_token_hold();
        }
    }

    /// Switches to the normal queue after synchronisation has finished.
    pub(super) fn end_transition(&mut self) {
        self.waiting_trans_ack = false;
        self.update_health();
        if !self.normal_queue.is_empty() {
            self.cancel_token_hold();
        }
    }

    /// Handles a message. Source: corosync `totemsrp.c`, `message_handler_mcast`.
    ///
    /// Differs: recovery copies are accepted only in recovery, and other messages only outside of it, so that a late packet
    /// of a failed attempt never mixes with the old ring's messages.
    pub(super) fn handle_mcast(&mut self, mcast: Mcast, raw: Bytes) {
        if mcast.ring_id != self.ring_id {
            return self.handle_foreign_mcast(&mcast);
        }
        let wanted = match &self.state {
            State::Operational => true,
            State::Gather(_) => self.order.ring_id == self.ring_id,
            State::Recovery(_) => mcast.encapsulated,
            State::Stopped | State::Commit(_) => false,
        };
        if !wanted {
            return self.drop_packet(Drop::WrongState);
        }
        if !self.is_from_member(&mcast) {
            return self.drop_packet(Drop::ForeignMessage);
        }
        if let Err(reason) = self.order.receive(Stored { raw, mcast }) {
            return self.drop_packet(reason);
        }
        if matches!(self.state, State::Operational) {
            self.deliver_contiguous();
        }
    }

    /// Whether originator and sender are in the ring that the message claims to belong to. Upper layers keep state per
    /// originator, so their number must be bounded.
    ///
    /// Differs: corosync accepts any originator.
    fn is_from_member(&self, mcast: &Mcast) -> bool {
        let members = self.ring_members();
        members.contains(&mcast.nodeid) && members.contains(&mcast.system_from)
    }

    /// The members of the ring whose packets are accepted; in recovery, that is the new ring.
    pub(super) fn ring_members(&self) -> &BTreeSet<NodeId> {
        match &self.state {
            State::Recovery(recovery) => &recovery.members,
            _ => &self.members,
        }
    }

    /// Delivers in order until a message is missing.
    pub(super) fn deliver_contiguous(&mut self) {
        while let Some(stored) = self.order.deliver_next() {
            let stored = stored.clone();
            self.deliver(&stored);
        }
    }

    /// Delivers one message to the upper layer. Recovery copies are skipped: they were unpacked when their ring was
    /// installed.
    pub(super) fn deliver(&mut self, stored: &Stored) {
        let mcast = &stored.mcast;
        if mcast.encapsulated {
            return;
        }
        self.stats.delivered += 1;
        self.rotation.demand.delivered(mcast.nodeid, mcast.guarantee());
        self.outputs.push_back(Output::Deliver(Delivery {
            ring: mcast.ring_id,
            seq: mcast.seq,
            origin: mcast.nodeid,
            guarantee: mcast.guarantee(),
            payload: mcast.payload.clone(),
        }));
    }

    /// Handles the merge timer: an idle ring announces itself to other rings.
    pub(super) fn announce_ring(&mut self) {
        if !matches!(self.state, State::Operational) || !self.is_representative() {
            return;
        }
        let detect = MembMergeDetect {
            nodeid: self.me,
            target_nodeid: 0,
            system_from: self.me,
            ring_id: self.ring_id,
        };
        self.stats.memb_merge_detect.tx += 1;
        self.send(Destination::All, self.marked(detect.encode()));
    }

    /// An idle token starts the merge timer, a busy one stops it.
    pub(super) fn note_merge_timer(&mut self, idle: bool) {
        if !idle {
            self.timers.cancel(Timer::Merge);
        } else if !self.timers.is_set(Timer::Merge) {
            self.set_timer(Timer::Merge, self.params.merge);
        }
    }
}
