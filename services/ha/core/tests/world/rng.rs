//! A seeded random number generator: SplitMix64.

use std::time::Duration;

/// A deterministic random sequence.
pub(crate) struct Rng {
    state: u64,
    /// Calls are no longer slow.
    pub(crate) is_fault_free: bool,
}

impl Rng {
    /// The sequence of a seed.
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15), is_fault_free: false }
    }

    /// A random number in `0..end`.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) >> 33).expect("31 bits") % end
    }

    /// True with a probability of 1 in `times`.
    pub(crate) fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// The delay of a response that is often late.
    pub(crate) fn long_delay(&mut self) -> Duration {
        let most = if self.one_in(4) { 9000 } else { 200 };
        Duration::from_millis(self.below(most) as u64)
    }

    /// The latency of a call: usually short, sometimes seconds.
    pub(crate) fn delay(&mut self) -> Duration {
        let most = if !self.is_fault_free && self.one_in(12) { 6000 } else { 200 };
        Duration::from_millis(self.below(most) as u64)
    }
}
