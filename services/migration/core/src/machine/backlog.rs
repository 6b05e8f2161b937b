//! Whether the copy of the disks gains on a guest that writes to them.
//!
//! What is left may leap while all is well: QEMU finds out what the disks hold, or the guest writes a large file. So a look at
//! which it falls never counts against the copy, and time alone does not either.

/// Looks without gain, since the least was left, before the copy may be given up.
const LOOKS: u32 = 6;
/// How many times over the most that was left since then must have been sent, too.
const PASSES: u64 = 2;

/// The bytes that were left to copy.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The least; 0 while nothing is known.
    least: u64,
    /// What was done by then.
    done: u64,
    /// The most since then.
    most: u64,
    /// At the last look.
    last: u64,
    /// Looks since the least at which it had not fallen.
    in_vain: u32,
}

impl Backlog {
    /// Takes QEMU's numbers; says whether the copy is to be given up.
    pub(super) fn look(&mut self, done: u64, total: u64) -> bool {
        let left = total.saturating_sub(done);
        if self.least == 0 || left < self.least {
            *self = Self { least: left, done, most: left, last: left, in_vain: 0 };
            return false;
        }
        if left < std::mem::replace(&mut self.last, left) {
            return false;
        }
        self.most = self.most.max(left);
        self.in_vain = self.in_vain.saturating_add(1);
        self.in_vain >= LOOKS && done.saturating_sub(self.done) >= self.most.saturating_mul(PASSES)
    }
}
