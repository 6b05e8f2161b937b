//! Chance that a seed decides: SplitMix64.

use std::time::Duration;

/// A row of numbers.
pub(crate) struct Rng {
    state: u64,
    /// Nothing takes long any more.
    pub(crate) is_calm: bool,
}

impl Rng {
    /// The row of a seed.
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15), is_calm: false }
    }

    /// A number below another.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) >> 33).expect("31 bits") % end
    }

    /// Once in so many times.
    pub(crate) fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// How long an answer takes that is often late.
    pub(crate) fn long_delay(&mut self) -> Duration {
        let most = if self.one_in(4) { 9000 } else { 200 };
        Duration::from_millis(self.below(most) as u64)
    }

    /// How long a call takes: mostly at once, sometimes seconds.
    pub(crate) fn delay(&mut self) -> Duration {
        let most = if !self.is_calm && self.one_in(12) { 6000 } else { 200 };
        Duration::from_millis(self.below(most) as u64)
    }
}
