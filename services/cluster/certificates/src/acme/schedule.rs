//! When a certificate is renewed, and when a failed renewal is retried. Times are Unix time in seconds. No I/O.

use serde::{Deserialize, Serialize};

/// The time from an order to its certificate's expiry. A backdated certificate is therefore not due at once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    pub(super) ordered: u64,
    pub(super) expires: u64,
}

/// The failed renewals of one certificate.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Failures {
    pub(super) fingerprint: String,
    pub(super) count: u32,
    pub(super) last: u64,
    pub(super) cause: String,
}

/// The shortest time between two automatic orders.
const INTERVAL_MIN: u64 = 5;

impl Lifetime {
    /// The seconds until the next attempt. The first is after two thirds of the lifetime. For 90 days, the retries follow after
    /// an hour, doubling up to a day; for a shorter lifetime, proportionally sooner.
    pub(super) fn wait(self, failures: &Failures, now: u64) -> u64 {
        let length = self.expires.saturating_sub(self.ordered);
        let due = self.ordered.saturating_add((length / 3 * 2).max(INTERVAL_MIN));
        let factor =
            failures.count.checked_sub(1).map_or(0, |doublings| 2u64.saturating_pow(doublings).min(24));
        let backoff = (length / (90 * 24)).clamp(INTERVAL_MIN, 3600) * factor;
        // A failure that a wrong clock has dated far ahead delays nothing.
        due.saturating_sub(now).max(backoff.saturating_sub(now.abs_diff(failures.last)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn renewal_starts_after_two_thirds_and_backs_off_to_a_day() {
        let lifetime = Lifetime { ordered: 0, expires: 90 * DAY };
        let wait = |count, last, now| lifetime.wait(&Failures { count, last, ..Failures::default() }, now);
        assert_eq!([0, 60, 99].map(|day| wait(0, 0, day * DAY)), [60 * DAY, 0, 0]);
        assert_eq!(
            [1, 2, 5, 6, u32::MAX].map(|count| wait(count, 61 * DAY, 61 * DAY) / 3600),
            [1, 2, 16, 24, 24]
        );
        assert_eq!(wait(1, 999 * DAY, 61 * DAY), 0);
    }

    #[test]
    fn a_short_lifetime_has_a_short_backoff() {
        let text = include_str!("../../tests/data/acme-failures-v1.json");
        let failures: Failures = serde_json::from_str(text).unwrap();
        assert_eq!(crate::acme::to_json(&failures), text);
        assert_eq!(Lifetime { ordered: 0, expires: 6 * DAY }.wait(&failures, failures.last), 480);
    }
}
