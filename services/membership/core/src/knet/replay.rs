//! The anti-replay window over the counters of one sender's AEAD datagrams. Source: RFC 6479.

const WORDS: u64 = 256;
/// Datagrams by which one may be overtaken. It exceeds a full socket buffer, because links are read in turn.
const WINDOW: u64 = (WORDS - 1) * 64;

/// Accepts each counter at most once.
#[derive(Debug)]
pub(super) struct ReplayWindow {
    /// Lower counters are rejected.
    floor: u64,
    /// One more than the highest accepted counter.
    end: u64,
    seen: Box<[u64; WORDS as usize]>,
}

impl ReplayWindow {
    pub(super) fn new(floor: u64) -> Self {
        Self { floor, end: floor, seen: Box::new([0; WORDS as usize]) }
    }

    /// The counter from which on all are acceptable.
    pub(super) fn end(&self) -> u64 {
        self.end.max(self.floor)
    }

    pub(super) fn reject_below(&mut self, counter: u64) {
        self.floor = self.floor.max(counter);
    }

    /// Records the counter of an authenticated datagram. Returns `false` if it is a repeat or too old.
    pub(super) fn accept(&mut self, counter: u64) -> bool {
        let Some(end) = counter.checked_add(1).filter(|_| counter >= self.floor) else { return false };
        if end > self.end {
            for word in (self.end.div_ceil(64)..end.div_ceil(64)).take(WORDS as usize) {
                self.seen[(word % WORDS) as usize] = 0;
            }
            self.end = end;
            self.reject_below(end.saturating_sub(WINDOW));
        }
        let (word, bit) = (&mut self.seen[(counter / 64 % WORDS) as usize], 1 << (counter % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_window_agrees_with_a_set_of_all_counters(
            floor in prop_oneof![0u64..200, Just(u64::MAX - 50_000)],
            steps in prop::collection::vec(
                (-70i64..70, prop::sample::select(&[0i64, 0, 0, -16_384, -16_320, 16_320, 16_384, 40_000][..])),
                1..300,
            ),
        ) {
            let (mut window, mut seen, mut counter) = (ReplayWindow::new(floor), BTreeSet::<u64>::new(), floor);
            for (near, far) in steps {
                counter = counter.saturating_add_signed(near + far);
                let is_recent = seen.last().is_none_or(|highest| highest.saturating_sub(counter) < WINDOW);
                let expected = (floor..u64::MAX).contains(&counter) && is_recent && seen.insert(counter);
                prop_assert_eq!(window.accept(counter), expected, "{}", counter);
                prop_assert!(!window.accept(counter));
            }
        }
    }
}
