//! The token bucket that a migration's memory and disk connections share.

use std::time::{Duration, Instant};

/// Bucket depth, as time at the full rate. It lets a delayed sender catch up, and keeps any second below 1.5 times the
/// limit.
const BURST: Duration = Duration::from_millis(500);

/// A token bucket that may go into debt; the sender repays by waiting.
#[derive(Debug)]
pub struct TokenBucket {
    per_second: u64,
    /// When the debt is repaid; `None` before the first byte.
    refilled_at: Option<Instant>,
}

impl TokenBucket {
    /// A bucket for this rate, at least one byte per second. It is empty until the first byte is sent.
    #[must_use]
    pub fn new(per_second: u64) -> Self {
        Self { per_second: per_second.max(1), refilled_at: None }
    }

    /// Accounts for bytes sent now; returns the delay before the next send.
    pub fn take(&mut self, now: Instant, bytes: u64) -> Duration {
        let begin = self.refilled_at.unwrap_or(now).max(now.checked_sub(BURST).unwrap_or(now));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.per_second);
        let refilled_at = begin + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.refilled_at = Some(refilled_at);
        refilled_at.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn several_senders_share_one_budget() {
        let begin = Instant::now();
        let mut bucket = TokenBucket::new(1000);
        let mut free = [begin; 3];
        let mut sent = 0;
        while free.iter().any(|at| *at < begin + Duration::from_secs(10)) {
            let next = (0..3).min_by_key(|index| free[*index]).expect("there are some");
            free[next] += bucket.take(free[next], 100);
            sent += 100;
        }
        assert!((9_900..=10_400).contains(&sent), "{sent} bytes in 10 s");
    }

    #[test]
    fn what_was_not_used_is_saved_for_a_moment_only() {
        let begin = Instant::now();
        let mut bucket = TokenBucket::new(1000);
        assert_eq!(
            bucket.take(begin, 100),
            Duration::from_millis(100),
            "nothing is saved up before it begins"
        );
        let later = begin + Duration::from_secs(60);
        assert_eq!(bucket.take(later, 500), Duration::ZERO);
        assert_eq!(bucket.take(later, 1000), Duration::from_secs(1));
        assert_eq!(bucket.take(later, 500), Duration::from_millis(1500));
    }

    proptest! {
        #[test]
        fn no_amount_makes_a_budget_panic(per_second in any::<u64>(), bytes in 0..u64::from(u32::MAX)) {
            let now = Instant::now();
            let _ = TokenBucket::new(per_second).take(now, bytes);
        }
    }
}
