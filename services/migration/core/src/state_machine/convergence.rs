//! Decides whether precopy converges, and which downtime limit it needs.
//!
//! QEMU sends all memory once, then resends dirty pages in passes until the remainder fits into the downtime limit. Each
//! pass is compared with the last one that made progress. Meanwhile, auto-converge throttles the vCPUs step by step, and a
//! migration is aborted only after the last step has had its time.

use std::time::{Duration, Instant};

use crate::qmp::MigrateInfo;

/// QEMU uses the whole downtime limit, even for memory that it could send while the guest runs, and most guests need far
/// less than they allow. So the limit starts low.
const INITIAL_DOWNTIME_MS: u64 = 5;
/// The pass after all memory was sent once.
const FIRST_COMPARABLE_PASS: u64 = 3;
/// Passes and time without progress after which the downtime limit is raised to what the guest needs.
const RAISE_DOWNTIME_AFTER: (u32, Duration) = (2, Duration::from_secs(1));
/// Passes and time without progress after which the migration is aborted. Long enough to ride out a load spike.
const ABORT_AFTER: (u32, Duration) = (4, Duration::from_secs(10));

/// Progress of the precopy passes.
#[derive(Debug)]
pub(super) struct Convergence {
    pass: u64,
    /// Bytes remaining at the start of the last pass that made progress, or the maximum since.
    left: u64,
    /// Passes without gain, and since when.
    stuck: Option<(u32, Instant)>,
    /// Bytes sent until the last pass that made progress.
    sent: u64,
    /// The vCPU throttle in percent, and the pass and time at which it last rose.
    throttle: Option<(u64, u64, Instant)>,
    /// The current downtime limit.
    downtime_ms: u64,
    /// `migrate_downtime` of the guest; applied if two passes were not enough.
    allowed_ms: u64,
}

/// The result of [`Convergence::observe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Continue unchanged.
    Wait,
    /// Set the downtime limit, in milliseconds.
    SetDowntime(u64),
    /// Precopy does not converge.
    Abort,
}

impl Convergence {
    pub(super) fn new(allowed_ms: u64) -> Self {
        Self {
            pass: 0,
            left: 0,
            stuck: None,
            sent: 0,
            throttle: None,
            downtime_ms: allowed_ms.min(INITIAL_DOWNTIME_MS),
            allowed_ms,
        }
    }

    /// The current downtime limit.
    pub(super) fn downtime_ms(&self) -> u64 {
        self.downtime_ms
    }

    /// Returns whether QEMU has raised the vCPU throttle since the last call.
    pub(super) fn note_throttle(&mut self, now: Instant, info: &MigrateInfo) -> bool {
        let has_risen = info.cpu_throttle_percentage > self.throttle.map_or(0, |(percent, ..)| percent);
        if has_risen {
            self.throttle = Some((info.cpu_throttle_percentage, info.ram.dirty_sync_count, now));
        }
        has_risen
    }

    /// Evaluates a `query-migrate` response. `max` is the highest acceptable downtime in milliseconds.
    pub(super) fn observe(&mut self, now: Instant, info: &MigrateInfo, max: u64) -> Decision {
        if info.ram.dirty_sync_count == self.pass {
            return Decision::Wait;
        }
        let before = std::mem::replace(&mut self.left, info.ram.remaining);
        self.pass = info.ram.dirty_sync_count;
        if self.pass >= FIRST_COMPARABLE_PASS && self.downtime_ms < self.allowed_ms {
            self.downtime_ms = self.allowed_ms;
            return Decision::SetDowntime(self.allowed_ms);
        }
        // A reduction of 10% counts as progress.
        if self.pass < FIRST_COMPARABLE_PASS || self.left < before - before / 10 {
            (self.stuck, self.sent) = (None, info.ram.transferred);
            return Decision::Wait;
        }
        self.left = self.left.max(before);
        let (passes, since) = self.stuck.unwrap_or((0, now));
        let passes = passes + 1;
        self.stuck = Some((passes, since));
        let is_stuck =
            |limit: (u32, Duration)| passes >= limit.0 && now.saturating_duration_since(since) >= limit.1;
        let needed = (info.expected_downtime + info.expected_downtime / 2).min(max);
        if info.expected_downtime <= max && needed > self.downtime_ms && is_stuck(RAISE_DOWNTIME_AFTER) {
            self.downtime_ms = needed;
            return Decision::SetDowntime(needed);
        }
        let is_throttle_final = self.throttle.is_none_or(|(_, pass, since)| {
            self.pass >= pass + u64::from(ABORT_AFTER.0)
                && now.saturating_duration_since(since) >= ABORT_AFTER.1
        });
        // With auto-converge, QEMU 9.2 and later count a pass every 5 s, however little of it was sent.
        let has_resent = info.ram.transferred.saturating_sub(self.sent) / 2 >= info.ram.remaining;
        if is_stuck(ABORT_AFTER) && is_throttle_final && has_resent {
            Decision::Abort
        } else {
            Decision::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qmp::Ram;

    const MOST: u64 = 2000;

    /// Simulates two passes per second; returns the decisions after the configured downtime was applied.
    fn passes(left: impl Fn(u64) -> u64, expected_downtime: u64) -> Vec<Decision> {
        let (begun, mut convergence) = (Instant::now(), Convergence::new(100));
        let observe = |pass: u64| {
            let ram = Ram {
                dirty_sync_count: pass,
                remaining: left(pass),
                transferred: pass * 1000,
                ..Ram::default()
            };
            let info = MigrateInfo { ram, expected_downtime, ..MigrateInfo::default() };
            let now = begun + Duration::from_millis(500 * pass);
            // A second sample of the same pass changes nothing.
            let decision = convergence.observe(now, &info, MOST);
            assert_eq!(convergence.observe(now, &info, MOST), Decision::Wait);
            decision
        };
        let mut decisions = (1..40).map(observe);
        let at_first: Vec<_> = decisions.by_ref().take(3).collect();
        assert_eq!(at_first, [Decision::Wait, Decision::Wait, Decision::SetDowntime(100)]);
        decisions.filter(|decision| *decision != Decision::Wait).collect()
    }

    #[test]
    fn a_short_stop_is_tried_first_and_never_a_longer_one_than_is_allowed() {
        assert_eq!([100, 2].map(|allowed| Convergence::new(allowed).downtime_ms()), [5, 2]);
    }

    #[test]
    fn passes_that_become_shorter_are_left_alone() {
        assert_eq!(passes(|pass| 1_000_000 >> pass, 5000), []);
    }

    #[test]
    fn a_guest_that_would_fit_into_an_accepted_stop_is_given_it() {
        assert_eq!(passes(|_| 1000, 400)[0], Decision::SetDowntime(600));
        assert_eq!(passes(|_| 1000, 1900)[0], Decision::SetDowntime(MOST));
    }

    #[test]
    fn a_guest_that_needs_a_longer_stop_is_given_up() {
        assert_eq!(passes(|_| 1000, 3685)[0], Decision::Abort);
    }

    #[test]
    fn a_long_pass_that_qemu_counts_many_times_is_not_given_up() {
        assert_eq!(passes(|pass| 1_000_000 - pass * 500, 60_000), []);
    }

    #[test]
    fn a_busy_moment_is_waited_for() {
        assert_eq!(passes(|pass| if pass < 20 { 1000 } else { 1000 >> (pass - 19) }, 3685), []);
    }
}
