//! The size of the pieces that a learner requests.
//!
//! It follows the speed of the link. So one short timeout suits every link, and a piece on the ring delays other writes only briefly.

use std::time::Duration;

use crate::message::PIECE_MAX;

/// The size of a transfer's first piece.
const PIECE_MIN: usize = 4 * 1024;
/// The size grows eightfold after a piece whose size cost at most this much time.
const VERY_FAST: Duration = Duration::from_millis(30);
/// The size doubles after a piece that took at most this much longer than the fastest.
const FAST: Duration = Duration::from_millis(250);
/// The size halves after a piece that took at least this much longer than the fastest.
const SLOW: Duration = Duration::from_millis(750);

/// The piece size of one transfer.
#[derive(Debug)]
pub(super) struct Pace {
    piece_bytes: usize,
    /// The shortest response time so far.
    latency: Option<Duration>,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self { piece_bytes: PIECE_MIN, latency: None }
    }

    pub(super) fn piece_bytes(&self) -> usize {
        self.piece_bytes
    }

    /// The part of a response time that a smaller piece would not save; zero before the first piece.
    pub(super) fn latency(&self) -> Duration {
        self.latency.unwrap_or_default()
    }

    /// Records a piece and its response time. The short last piece of a stream does not show that the link is fast.
    pub(super) fn record(&mut self, bytes: usize, time: Duration) {
        // A piece that is the fastest so far may have spent all its time on its size.
        let cost = self.latency.and_then(|latency| time.checked_sub(latency)).unwrap_or(time);
        let latency = self.latency.map_or(time, |latency| latency.min(time));
        self.latency = Some(latency);
        let excess = time.saturating_sub(latency);
        if excess >= SLOW {
            self.piece_bytes = (self.piece_bytes / 2).max(PIECE_MIN);
        } else if excess <= FAST && bytes >= self.piece_bytes {
            self.piece_bytes = (self.piece_bytes * if cost <= VERY_FAST { 8 } else { 2 }).min(PIECE_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The piece size in KiB after 20 full pieces over such a link.
    fn settle(pace: &mut Pace, latency_ms: u64, kib_per_second: u64) -> usize {
        for _ in 0..20 {
            let bytes = pace.piece_bytes();
            pace.record(
                bytes,
                Duration::from_millis(latency_ms + bytes as u64 / 1024 * 1000 / kib_per_second),
            );
        }
        pace.piece_bytes() / 1024
    }

    #[test]
    fn the_size_depends_on_the_bandwidth_and_not_on_the_latency() {
        let links = [(1, 100_000), (900, 100_000), (1, 100), (900, 100), (1, 20)];
        let sizes = links.map(|(latency, rate)| settle(&mut Pace::new(), latency, rate));
        assert_eq!(sizes, [256, 256, 32, 32, 16]);
    }

    #[test]
    fn the_size_shrinks_when_the_link_slows_down() {
        let mut pace = Pace::new();
        settle(&mut pace, 1, 100_000);
        assert_eq!(settle(&mut pace, 1, 100), 64);
        assert_eq!(settle(&mut pace, 1, 1), 4);
    }

    #[test]
    fn a_fast_link_has_the_full_size_after_two_pieces() {
        let mut pace = Pace::new();
        (0..2).for_each(|_| pace.record(pace.piece_bytes(), Duration::from_millis(2)));
        assert_eq!(pace.piece_bytes(), PIECE_MAX);
    }

    #[test]
    fn a_stalled_first_piece_does_not_permit_slow_ones() {
        let mut pace = Pace::new();
        pace.record(PIECE_MIN, Duration::from_millis(1400));
        assert_eq!(settle(&mut pace, 1, 20), 16);
    }

    #[test]
    fn a_short_piece_does_not_raise_the_size() {
        let mut pace = Pace::new();
        pace.record(100, Duration::ZERO);
        assert_eq!(pace.piece_bytes(), PIECE_MIN);
    }
}
