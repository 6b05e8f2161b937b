//! Whether a learner fetches its pieces point to point or through the ring.

use std::time::{Duration, Instant};

use crate::message::PIECE_MAX;

/// After this many failed point-to-point calls, the pieces come through the ring.
const FAILURES_MAX: u32 = 2;
/// The time on the ring before the first retry of such a call. A retry that hangs costs only a small part of it.
const RING_PERIOD: Duration = Duration::from_secs(10);

/// The route of a learner's pieces in one epoch.
#[derive(Debug, Default)]
pub(super) struct Route {
    failures: u32,
    is_on_ring: bool,
    /// Since when entries come through the ring.
    ring_since: Option<Instant>,
    retries: u32,
}

impl Route {
    pub(super) fn is_direct(&self) -> bool {
        !self.is_on_ring
    }

    /// A point-to-point call has failed or timed out.
    pub(super) fn call_failed(&mut self) {
        self.failures += 1;
        self.is_on_ring = self.failures >= FAILURES_MAX;
    }

    /// Only a piece of the full size clears the failures: a path with a wrong MTU carries small ones.
    pub(super) fn call_returned(&mut self, bytes: usize) {
        if bytes >= PIECE_MAX {
            self.failures = 0;
        }
    }

    /// Leaves the ring, where pieces delay other writes, if a retry is due; returns whether it was. The period doubles each time.
    pub(super) fn retry_direct(&mut self, now: Instant) -> bool {
        let period = RING_PERIOD.saturating_mul(2_u32.saturating_pow(self.retries));
        let is_due =
            self.is_on_ring && now.saturating_duration_since(*self.ring_since.get_or_insert(now)) >= period;
        if is_due {
            (self.is_on_ring, self.ring_since, self.retries) = (false, None, self.retries + 1);
        }
        is_due
    }
}
