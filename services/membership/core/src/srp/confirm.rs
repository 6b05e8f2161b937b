//! Confirms with one token rotation that the ring is still intact.
//!
//! A paused or partitioned node does not know that the others have formed another ring. But if a token leaves it after a
//! confirmation request and returns, every member has handled it in between, so all were still in this ring at that time.
//! Also, every message that a member sent before the request has a sequence number no higher than the token's when it left.
//! Once those are delivered, this node has everything that was agreed before the request. A confirmation thus costs no
//! message, and one rotation serves all earlier requests.
//!
//! A request is never lost: if the ring changes, a rotation of the next ring serves it.

use super::{Output, Ring, State, order::seq_le};

/// Counters of confirmation requests. A confirmation is cumulative: it covers all requests up to a number.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    requested: u64,
    completed: u64,
}

impl Confirmations {
    pub(super) fn are_pending(&self) -> bool {
        self.requested > self.completed
    }
}

/// A rotation that serves confirmation requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Confirming {
    /// The number of requests made before the token left.
    requests: u64,
    /// The highest message sequence number at that time.
    seq: u32,
}

impl Ring {
    /// Registers a confirmation request. Requests complete in order, each by its own [`Output::Confirmed`] or a later one.
    pub(super) fn request_confirmation(&mut self) {
        self.confirmations.requested += 1;
        if matches!(self.state, State::Operational) {
            self.cancel_token_hold();
        }
    }

    /// Completes a confirming rotation when the token arrives with `seq`, and starts the next one if needed.
    pub(super) fn confirm_on_visit(&mut self, seq: u32) {
        if let Some(Confirming { requests, seq }) = self.rotation.confirming
            && seq_le(seq, self.order.high_delivered)
        {
            self.rotation.confirming = None;
            self.confirmations.completed = requests;
            self.outputs.push_back(Output::Confirmed { ring: self.ring_id, seq, requests });
        }
        self.begin_to_confirm(seq);
    }

    /// Starts a confirming rotation, if requests are pending as the token leaves.
    pub(super) fn begin_to_confirm(&mut self, seq: u32) {
        if self.rotation.confirming.is_none() && self.confirmations.are_pending() {
            self.rotation.confirming = Some(Confirming { requests: self.confirmations.requested, seq });
        }
    }
}
