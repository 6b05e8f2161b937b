//! Detects a disk mirror that cannot keep up with the guest's writes.
//!
//! The remaining bytes may jump in a healthy mirror: QEMU discovers allocated blocks, or the guest writes a large file. So
//! neither a sample in which they fall nor elapsed time alone counts against the mirror.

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
