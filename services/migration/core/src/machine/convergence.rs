//! Whether a guest whose memory is copied while it runs will ever be through, and for how long it must be stopped for that.
//!
//! QEMU sends all memory once, and then again and again what was changed meanwhile, until the rest fits into the time for which the
//! guest may be stopped. One pass tells whether there is less to send than in the one before it.

use std::time::{Duration, Instant};

use crate::qmp::MigrateInfo;

/// For how long a guest may be stopped at first, in milliseconds. QEMU uses all the time that it is given, also for memory that it
/// could as well send while the guest runs; most guests need far less than they accept.
const AT_FIRST_MS: u64 = 5;
/// The first pass that can be compared: the one after everything was sent once.
const COMPARED: u64 = 3;
/// Without any gain for so many passes and so long the guest may be stopped for as long as it needs.
const RAISED: (u32, Duration) = (2, Duration::from_secs(1));
/// Without any gain for so many passes and so long it is given up: what keeps a guest busy for a moment does not count.
const GIVEN_UP: (u32, Duration) = (4, Duration::from_secs(10));

/// What was seen of the passes.
#[derive(Debug)]
pub(super) struct Convergence {
    pass: u64,
    /// Bytes that were left when it began.
    left: u64,
    /// Passes without gain, and since when.
    stuck: Option<(u32, Instant)>,
    /// For how long the guest may be stopped, in milliseconds.
    downtime_ms: u64,
    /// What its configuration allows, in milliseconds: it gets that if two passes were not enough.
    allowed_ms: u64,
}

/// What to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advice {
    /// Go on.
    Wait,
    /// It may be stopped for so many milliseconds.
    StopFor(u64),
    /// It is no use.
    GiveUp,
}

impl Convergence {
    pub(super) fn new(allowed_ms: u64) -> Self {
        Self { pass: 0, left: 0, stuck: None, downtime_ms: allowed_ms.min(AT_FIRST_MS), allowed_ms }
    }

    /// For how long the guest may be stopped by now.
    pub(super) fn downtime_ms(&self) -> u64 {
        self.downtime_ms
    }

    /// One look. `most`: the longest stop that is accepted, in milliseconds.
    pub(super) fn look(&mut self, now: Instant, info: &MigrateInfo, most: u64) -> Advice {
        if info.ram.dirty_sync_count == self.pass {
            return Advice::Wait;
        }
        let before = std::mem::replace(&mut self.left, info.ram.remaining);
        self.pass = info.ram.dirty_sync_count;
        if self.pass >= COMPARED && self.downtime_ms < self.allowed_ms {
            self.downtime_ms = self.allowed_ms;
            return Advice::StopFor(self.allowed_ms);
        }
        // A tenth less is a gain: the passes become shorter and shorter.
        if self.pass < COMPARED || self.left < before - before / 10 {
            self.stuck = None;
            return Advice::Wait;
        }
        let (passes, since) = self.stuck.unwrap_or((0, now));
        let passes = passes + 1;
        self.stuck = Some((passes, since));
        let is_stuck =
            |limit: (u32, Duration)| passes >= limit.0 && now.saturating_duration_since(since) >= limit.1;
        let needed = (info.expected_downtime + info.expected_downtime / 2).min(most);
        if info.expected_downtime <= most && needed > self.downtime_ms && is_stuck(RAISED) {
            self.downtime_ms = needed;
            return Advice::StopFor(needed);
        }
        if is_stuck(GIVEN_UP) { Advice::GiveUp } else { Advice::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qmp::Ram;

    const MOST: u64 = 2000;

    /// One pass each half second; gives what is advised once the guest has the time that it allows.
    fn passes(left: impl Fn(u64) -> u64, expected_downtime: u64) -> Vec<Advice> {
        let (begun, mut convergence) = (Instant::now(), Convergence::new(100));
        let look = |pass: u64| {
            let ram = Ram { dirty_sync_count: pass, remaining: left(pass), ..Ram::default() };
            let info = MigrateInfo { ram, expected_downtime, ..MigrateInfo::default() };
            let now = begun + Duration::from_millis(500 * pass);
            // A second look at the same pass tells nothing new.
            let advice = convergence.look(now, &info, MOST);
            assert_eq!(convergence.look(now, &info, MOST), Advice::Wait);
            advice
        };
        let mut advised = (1..40).map(look);
        let at_first: Vec<_> = advised.by_ref().take(3).collect();
        assert_eq!(at_first, [Advice::Wait, Advice::Wait, Advice::StopFor(100)]);
        advised.filter(|advice| *advice != Advice::Wait).collect()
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
        assert_eq!(passes(|_| 1000, 400)[0], Advice::StopFor(600));
        assert_eq!(passes(|_| 1000, 1900)[0], Advice::StopFor(MOST));
    }

    #[test]
    fn a_guest_that_needs_a_longer_stop_is_given_up() {
        assert_eq!(passes(|_| 1000, 3685)[0], Advice::GiveUp);
    }

    #[test]
    fn a_busy_moment_is_waited_for() {
        assert_eq!(passes(|pass| if pass < 20 { 1000 } else { 1000 >> (pass - 19) }, 3685), []);
    }
}
