//! Transfer rate and estimated time to completion.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Long enough for a steady value, short enough to follow changes in the network.
const WINDOW: Duration = Duration::from_secs(4);
const SAMPLES_MAX: usize = 64;
/// A rate that was measured over less time is too unsteady for an estimate.
const ESTIMATE_SPAN_MIN: Duration = Duration::from_secs(2);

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

    /// Time for `more` at the current rate, once that has been measured for long enough.
    #[must_use]
    pub fn time_for(&self, more: u64) -> Option<Duration> {
        let ((first, _), (last, _)) = (self.samples.front()?, self.samples.back()?);
        if last.saturating_duration_since(*first) < ESTIMATE_SPAN_MIN {
            return None;
        }
        let millis = (u128::from(more) * 1000).checked_div(u128::from(self.per_second()))?;
        u64::try_from(millis).ok().map(Duration::from_millis)
    }
}

/// Estimates the time to completion from the rate at which the remaining amount falls.
///
/// The transfer rate is no measure of that: QEMU sends a zero page as a header of a few bytes.
#[derive(Debug, Default)]
pub(crate) struct Estimator {
    /// Measures `completed`.
    meter: RateMeter,
    /// Bytes that were sent or skipped since the first sample.
    completed: u64,
    /// The sent and the remaining bytes of the latest sample.
    latest: Option<(u64, u64)>,
}

impl Estimator {
    /// Adds a sample of the bytes sent so far and the bytes that remain.
    pub(crate) fn sample(&mut self, now: Instant, sent: u64, left: u64) {
        if let Some((sent_before, left_before)) = self.latest.replace((sent, left)) {
            // The guest's writes hide part of the fall. The estimate assumes that they stop, so sent bytes always count.
            let step = left_before.saturating_sub(left).max(sent.saturating_sub(sent_before));
            self.completed = self.completed.saturating_add(step);
        }
        self.meter.sample(now, self.completed);
    }

    /// The estimate. There is none before about 1% is completed, because a slow start predicts nothing.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let (_, left) = self.latest?;
        self.meter.time_for(left).filter(|_| self.completed >= left / 100)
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
