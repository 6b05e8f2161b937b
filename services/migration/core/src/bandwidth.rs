//! How much a migration may send: what the settings say, and the budget from which memory and all disks take.

use std::time::{Duration, Instant};

pub use quorate_formats::datacenter::migration_bwlimit as limit_of;

/// What may be saved up: whoever was held up, by a busy disk or processor, catches up with the limit. No second sees more than
/// half as much again.
const SAVED: Duration = Duration::from_millis(500);

/// A budget that fills with time. What is taken may exceed it: it is paid for by waiting afterwards.
#[derive(Debug)]
pub struct Budget {
    per_second: u64,
    /// When all that was taken is paid for; `None` before the first byte, when nothing was saved up.
    paid: Option<Instant>,
}

impl Budget {
    /// A budget of so many bytes per second, at least one. It begins with the first byte.
    #[must_use]
    pub fn new(per_second: u64) -> Self {
        Self { per_second: per_second.max(1), paid: None }
    }

    /// Takes bytes that are sent now; who took them waits for so long before the next.
    pub fn take(&mut self, now: Instant, bytes: u64) -> Duration {
        let begin = self.paid.unwrap_or(now).max(now.checked_sub(SAVED).unwrap_or(now));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.per_second);
        let paid = begin + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.paid = Some(paid);
        paid.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn several_senders_share_one_budget() {
        let begin = Instant::now();
        let mut budget = Budget::new(1000);
        let mut free = [begin; 3];
        let mut sent = 0;
        while free.iter().any(|at| *at < begin + Duration::from_secs(10)) {
            let next = (0..3).min_by_key(|index| free[*index]).expect("there are some");
            free[next] += budget.take(free[next], 100);
            sent += 100;
        }
        assert!((9_900..=10_400).contains(&sent), "{sent} bytes in 10 s");
    }

    #[test]
    fn what_was_not_used_is_saved_for_a_moment_only() {
        let begin = Instant::now();
        let mut budget = Budget::new(1000);
        assert_eq!(
            budget.take(begin, 100),
            Duration::from_millis(100),
            "nothing is saved up before it begins"
        );
        let later = begin + Duration::from_secs(60);
        assert_eq!(budget.take(later, 500), Duration::ZERO);
        assert_eq!(budget.take(later, 1000), Duration::from_secs(1));
        assert_eq!(budget.take(later, 500), Duration::from_millis(1500));
    }

    proptest! {
        #[test]
        fn no_amount_makes_a_budget_panic(per_second in any::<u64>(), bytes in 0..u64::from(u32::MAX)) {
            let now = Instant::now();
            let _ = Budget::new(per_second).take(now, bytes);
        }
    }
}
