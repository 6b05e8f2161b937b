//! Ring sequences are reserved ahead on stable storage, so that forming a ring does not wait for any member's disk.
//!
//! The stored value is an upper bound of the sequences that this node has used. Each new ring raises it in the background.
//! A restarted node continues above its bound, and thus above that of the others: only then, when it meets a ring that is far
//! ahead, or after 256 rings without a completed write, does a node need its disk to enter a ring.
//!
//! Differs: corosync stores each sequence in the commit state, while all members wait.

use super::{Output, Reason, Ring, message::RING_SEQ_STORED_MAX, timer::Timer};

/// How far the stored sequence is ahead of the current one. A ring takes four.
pub const RING_SEQS_RESERVED: u64 = 1024;

/// The state of the stored sequence.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    /// Sequences up to this one may be used.
    durable: u64,
    /// The write in progress. There is at most one, so that a slow disk builds up no queue.
    writing: Option<u64>,
    /// The node begins to gather when that write completes.
    pub(super) starting: bool,
}

impl Reservation {
    pub(super) fn covers(&self, ring_seq: u64) -> bool {
        ring_seq <= self.durable
    }
}

impl Ring {
    /// Extends the reservation from the current sequence; during a write, once that completes.
    pub(super) fn reserve(&mut self) {
        let seq = self.ring_id.seq;
        let wanted = (seq + RING_SEQS_RESERVED).min(RING_SEQ_STORED_MAX).max(seq);
        if self.reservation.writing.is_none() && !self.reservation.covers(wanted) {
            self.reservation.writing = Some(wanted);
            self.outputs.push_back(Output::StoreRingSeq(wanted));
        }
    }

    /// The sequence is stored: a crash can no longer make this node reuse any up to it.
    pub(super) fn handle_stored(&mut self, ring_seq: u64) {
        if self.reservation.writing.take_if(|writing| *writing == ring_seq).is_none() {
            return;
        }
        self.reservation.durable = ring_seq;
        if std::mem::take(&mut self.reservation.starting) {
            self.begin_to_gather();
        }
        self.reserve();
        self.continue_commit();
    }

    /// Enters the gather state for the first time in this process.
    pub(super) fn begin_to_gather(&mut self) {
        self.set_timer(Timer::Pause, self.pace.token / 5);
        self.enter_gather(Reason::Started);
    }
}
