//! The network delay to one node, estimated from its pongs.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

/// The longest round trip with which a node enters a forming ring at once. A formation stalls writes for some 30 rotations,
/// which the shortest HA lease must outlast.
pub(super) const ENTRY_MAX: Duration = Duration::from_millis(200);
/// A longer delay must have been in the ring's status for this long before its node enters, so that leases have grown.
pub(super) const NOTICE: Duration = Duration::from_secs(5);
/// A peak counts for one to two such periods.
const PERIOD: Duration = Duration::from_secs(5);

/// The highest recent round trip. It rises with two slow pongs in a row, and falls only with new samples.
#[derive(Debug, Clone, Copy)]
pub(super) struct Delay {
    latest: Duration,
    sampled: Instant,
    /// The peaks of the current period and of the one before.
    peaks: [Duration; 2],
    period_start: Instant,
    /// Since when the peak has been tolerated, but too long for entering at once.
    high_since: Option<Instant>,
}

impl Delay {
    pub(super) fn new(now: Instant) -> Self {
        let zero = Duration::ZERO;
        Self { latest: zero, sampled: now, peaks: [zero; 2], period_start: now, high_since: None }
    }

    /// A peak within `notice` has to be announced.
    pub(super) fn add(&mut self, now: Instant, sample: Duration, notice: Range<Duration>) {
        if !self.is_fresh(now) {
            *self = Self::new(now);
        } else if now >= self.period_start + PERIOD {
            (self.peaks, self.period_start) = ([Duration::ZERO, self.peaks[0]], now);
        }
        self.peaks[0] = self.peaks[0].max(sample.min(self.latest));
        (self.latest, self.sampled) = (sample, now);
        self.high_since = notice.contains(&self.peak()).then(|| self.high_since.unwrap_or(now));
    }

    pub(super) fn peak(&self) -> Duration {
        self.peaks[0].max(self.peaks[1])
    }

    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        now < self.sampled + PERIOD
    }

    pub(super) fn needs_sample(&self, now: Instant) -> bool {
        now >= self.sampled + PERIOD / 3
    }

    /// Whether the delay has been known for long enough that leases account for it.
    pub(super) fn is_announced(&self, now: Instant) -> bool {
        self.is_fresh(now) && self.high_since.is_some_and(|since| now >= since + NOTICE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peak in milliseconds, and whether it is announced, after one sample per second.
    fn after(samples: &[u64]) -> (u128, bool) {
        let mut now = Instant::now();
        let mut delay = Delay::new(now);
        for &sample in samples {
            now += Duration::from_secs(1);
            delay.add(now, Duration::from_millis(sample), ENTRY_MAX..Duration::from_millis(500));
        }
        (delay.peak().as_millis(), delay.is_announced(now))
    }

    #[test]
    fn the_peak_ignores_one_outlier_and_expires() {
        assert_eq!(after(&[1, 400, 1]), (1, false));
        assert_eq!(after(&[130, 140, 1, 1, 1, 1, 1, 1, 1]), (130, false));
        assert_eq!(after(&[130, 140, 1, 1, 1, 1, 1, 1, 1, 1]), (1, false));
    }

    #[test]
    fn a_high_delay_is_announced_after_five_seconds() {
        assert_eq!([after(&[300; 6]), after(&[300; 7])], [(300, false), (300, true)]);
        assert_eq!(after(&[600; 7]), (600, false));
    }
}
