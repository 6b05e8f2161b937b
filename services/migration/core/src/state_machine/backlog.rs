//! Detects a disk mirror that cannot keep up with the guest's writes.
//!
//! The remaining bytes may jump in a healthy mirror: QEMU discovers allocated blocks, or the guest writes a large file. So
//! neither a sample in which they fall nor elapsed time alone counts against the mirror.

use std::time::{Duration, Instant};

/// Samples without progress since the minimum before the mirror may be aborted.
const SAMPLES: u32 = 6;
/// The mirror must also have sent this multiple of the maximum backlog since the minimum.
const PASSES: u64 = 2;

/// History of the bytes that remain to be mirrored.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The minimum; 0 before the first sample.
    min: u64,
    /// Bytes copied at the time of the minimum.
    done: u64,
    /// The maximum since the minimum.
    max: u64,
    /// The previous sample.
    last: u64,
    /// Samples since the minimum in which the backlog did not fall.
    samples_without_gain: u32,
}

impl Backlog {
    /// Adds a sample of QEMU's job progress; returns whether to abort.
    pub(super) fn is_diverging(&mut self, done: u64, total: u64) -> bool {
        let left = total.saturating_sub(done);
        if self.min == 0 || left < self.min {
            *self = Self { min: left, done, max: left, last: left, samples_without_gain: 0 };
            return false;
        }
        if left < std::mem::replace(&mut self.last, left) {
            return false;
        }
        self.max = self.max.max(left);
        self.samples_without_gain = self.samples_without_gain.saturating_add(1);
        self.samples_without_gain >= SAMPLES
            && done.saturating_sub(self.done) >= self.max.saturating_mul(PASSES)
    }
}

/// Interval between the samples of a [`WriteThrottle`].
const THROTTLE_INTERVAL: Duration = Duration::from_secs(1);
/// Each time the mirror diverges, the guest's writes are limited to its rate divided by the next of these.
const LIMIT_DIVISORS: [u64; 3] = [4, 8, 16];

/// Decides when to limit the guest's writes. It samples more often than the check that aborts, and so acts first.
#[derive(Debug, Default)]
pub(super) struct WriteThrottle {
    backlog: Backlog,
    sampled_at: Option<Instant>,
    /// The time of the backlog's minimum.
    shrunk_at: Option<Instant>,
    steps: usize,
}

impl WriteThrottle {
    /// Adds a sample; returns a new limit for all disks together, in bytes per second.
    pub(super) fn observe(&mut self, now: Instant, done: u64, total: u64) -> Option<u64> {
        let divisor = LIMIT_DIVISORS.get(self.steps)?;
        if self.sampled_at.is_some_and(|at| now < at + THROTTLE_INTERVAL) {
            return None;
        }
        self.sampled_at = Some(now);
        if !self.backlog.is_diverging(done, total) {
            if self.backlog.samples_without_gain == 0 {
                self.shrunk_at = Some(now);
            }
            return None;
        }
        let seconds = now.saturating_duration_since(self.shrunk_at?).as_secs().max(1);
        let sent = done.saturating_sub(std::mem::take(&mut self.backlog).done);
        self.steps += 1;
        Some(sent / seconds / divisor)
    }
}
