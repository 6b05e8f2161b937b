//! Transfer rate and estimated time to completion.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Long enough for a steady value, short enough to follow changes in the network.
const WINDOW: Duration = Duration::from_secs(4);
const SAMPLES_MAX: usize = 64;

/// Measures the rate of a growing counter over a sliding window.
#[derive(Debug, Default)]
pub struct RateMeter {
    samples: VecDeque<(Instant, u64)>,
}

impl RateMeter {
    /// A meter without samples.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a sample. A decrease resets the meter.
    pub fn sample(&mut self, now: Instant, amount: u64) {
        if self.samples.back().is_some_and(|(_, last)| amount < *last) {
            self.samples.clear();
        }
        // Idle time before the first byte does not count.
        if self.samples.len() == 1 && self.samples.front().is_some_and(|(_, first)| amount == *first) {
            self.samples.clear();
        }
        self.samples.push_back((now, amount));
        // Keep the newest sample older than the window, so that the samples span all of it.
        let is_old = |sample: Option<&(Instant, u64)>| {
            sample.is_some_and(|(at, _)| now.saturating_duration_since(*at) > WINDOW)
        };
        while is_old(self.samples.get(1)) || self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// The rate per second; 0 if unknown.
    #[must_use]
    pub fn per_second(&self) -> u64 {
        let (Some((first, begin)), Some((last, end))) = (self.samples.front(), self.samples.back()) else {
            return 0;
        };
        let millis = last.saturating_duration_since(*first).as_millis();
        let moved = u128::from(end.saturating_sub(*begin));
        (moved * 1000).checked_div(millis).map_or(0, |rate| u64::try_from(rate).unwrap_or(u64::MAX))
    }

    /// Time for `more` at the current rate, if known.
    #[must_use]
    pub fn time_for(&self, more: u64) -> Option<Duration> {
        let millis = (u128::from(more) * 1000).checked_div(u128::from(self.per_second()))?;
        u64::try_from(millis).ok().map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn nothing_is_told_of_a_single_look() {
        let mut meter = RateMeter::new();
        assert_eq!((meter.per_second(), meter.time_for(1)), (0, None));
        meter.sample(Instant::now(), 100);
        assert_eq!((meter.per_second(), meter.time_for(1)), (0, None));
    }

    #[test]
    fn the_rate_is_that_of_the_last_seconds() {
        let (begin, mut meter) = (Instant::now(), RateMeter::new());
        for second in 0..10 {
            meter.sample(begin + SECOND * second, u64::from(second) * 1000);
        }
        assert_eq!(meter.per_second(), 1000);
        assert_eq!(meter.time_for(5000), Some(5 * SECOND));
        // Ten times as fast from now on: after the window the old pace is forgotten.
        for second in 10..16 {
            meter.sample(begin + SECOND * second, 9000 + u64::from(second - 9) * 10_000);
        }
        assert_eq!(meter.per_second(), 10_000);
    }

    #[test]
    fn the_wait_before_the_first_byte_does_not_count() {
        let (begin, mut meter) = (Instant::now(), RateMeter::new());
        for second in 0..3 {
            meter.sample(begin + SECOND * second, 100);
        }
        meter.sample(begin + SECOND * 3, 600);
        assert_eq!(meter.per_second(), 500);
    }

    #[test]
    fn an_amount_that_shrinks_begins_anew() {
        let (begin, mut meter) = (Instant::now(), RateMeter::new());
        meter.sample(begin, 5000);
        meter.sample(begin + SECOND, 0);
        meter.sample(begin + 2 * SECOND, 300);
        assert_eq!(meter.per_second(), 300);
    }
}
