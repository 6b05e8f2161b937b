//! Read barriers, which make a read linearizable.
//!
//! A barrier requests a confirmation of the ring ([`Output::Confirm`]). It arrives in order with the messages, so this replica
//! has then applied every operation that any member had delivered before the request. The barrier completes when that position
//! is committed. Concurrent barriers share a confirmation, but only one that is requested after their arrival.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use quorate_types::RingId;

use super::{Replica, phase::Phase};
use crate::{io::Output, operation::RequestId};

/// After a confirmation that took less than this, only one is in flight at a time, so that more reads share a token rotation.
/// Otherwise two are, which can save a read the time of a rotation.
const FAST_CONFIRMATION: Duration = Duration::from_millis(20);

/// A requested confirmation, and the barriers that it completes.
#[derive(Debug)]
struct Confirmation {
    number: u64,
    requested_at: Instant,
    barriers: Vec<RequestId>,
}

/// The barriers of the current epoch.
#[derive(Debug, Default)]
pub(super) struct Barriers {
    /// The number of the last request. It is never reused, not even in another epoch.
    last_requested: u64,
    /// The number of the last request that the driver has taken from the outputs.
    last_sent: u64,
    queued: Vec<RequestId>,
    in_flight: VecDeque<Confirmation>,
    is_ring_fast: bool,
}

impl Barriers {
    /// Queues a barrier, or adds it to a request that has not been sent yet.
    pub(super) fn add(&mut self, barrier: RequestId) {
        match self.in_flight.back_mut() {
            Some(last) if last.number > self.last_sent => last.barriers.push(barrier),
            _ => self.queued.push(barrier),
        }
    }

    pub(super) fn mark_sent(&mut self, number: u64) {
        self.last_sent = number;
    }

    /// Moves the queued barriers into a new request if the limit permits, and returns its number.
    fn request(&mut self, now: Instant) -> Option<u64> {
        let limit = if self.is_ring_fast { 1 } else { 2 };
        if self.queued.is_empty() || self.in_flight.len() >= limit {
            return None;
        }
        self.last_requested += 1;
        let (number, barriers) = (self.last_requested, std::mem::take(&mut self.queued));
        self.in_flight.push_back(Confirmation { number, requested_at: now, barriers });
        Some(number)
    }

    /// Removes the oldest request if confirmation `number` covers it, and returns its barriers.
    fn pop_confirmed(&mut self, now: Instant, number: u64) -> Option<Vec<RequestId>> {
        let oldest = self.in_flight.front().filter(|oldest| oldest.number <= number)?;
        self.is_ring_fast = now < oldest.requested_at + FAST_CONFIRMATION;
        self.in_flight.pop_front().map(|oldest| oldest.barriers)
    }

    /// Drops all barriers at the end of an epoch. The next epoch adds them again.
    pub(super) fn clear(&mut self) {
        self.queued.clear();
        self.in_flight.clear();
        self.is_ring_fast = false;
    }
}

impl Replica {
    pub(super) fn request_confirmation(&mut self, now: Instant) {
        if let Some(request) = self.barriers.request(now) {
            self.outputs.push_back(Output::Confirm { request });
        }
    }

    /// Handles the confirmation that `ring` was intact after request `number`.
    pub(super) fn confirmed(&mut self, now: Instant, ring: RingId, number: u64) {
        let Phase::Active(active) = &self.phase else { return };
        if self.settled_ring() != Some(ring) {
            return;
        }
        let position = active.ledger.position();
        let applied = self.unchanged();
        while let Some(barriers) = self.barriers.pop_confirmed(now, number) {
            for barrier in barriers {
                self.stats.barriers += 1;
                self.requests.record(barrier, position, Ok(applied.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(barriers: &mut Barriers, now: Instant, id: u8) -> Option<u64> {
        barriers.add(RequestId([id; 16]));
        barriers.request(now)
    }

    #[test]
    fn a_barrier_shares_a_request_only_until_it_is_sent() {
        let (mut barriers, now) = (Barriers::default(), Instant::now());
        assert_eq!([1, 2].map(|id| read(&mut barriers, now, id)), [Some(1), None]);
        barriers.mark_sent(1);
        assert_eq!(read(&mut barriers, now, 3), Some(2));
        assert_eq!(barriers.pop_confirmed(now, 1), Some(vec![RequestId([1; 16]), RequestId([2; 16])]));
        assert_eq!(barriers.pop_confirmed(now, 1), None);
    }

    #[test]
    fn only_a_slow_ring_has_two_requests_in_flight() {
        for (took, second) in [(Duration::ZERO, None), (FAST_CONFIRMATION, Some(3))] {
            let (mut barriers, start) = (Barriers::default(), Instant::now());
            read(&mut barriers, start, 1);
            barriers.mark_sent(1);
            barriers.pop_confirmed(start + took, 1);
            let send = |id| read(&mut barriers, start + took, id).inspect(|sent| barriers.mark_sent(*sent));
            assert_eq!([2, 3, 4].map(send), [Some(2), second, None]);
        }
    }
}
