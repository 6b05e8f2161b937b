//! The node's HA lease, which the agent publishes to the guards and to guestd: until when guests may run, and which are guarded.
//!
//! It is a small file under `/run` that is replaced atomically. Guards read it once a second, so they stop their guests even if
//! no daemon is alive. An unreadable file counts as an expired lease.

use std::{collections::BTreeSet, time::Duration};

use super::Sid;
use crate::syntax::key_value;

/// A point on the node's own clock: the time since boot, including suspend. It is never sent to another node.
pub type Moment = Duration;

/// The longest regular lease. HA is not usable with a ring that needs longer to recover.
pub const LEASE_MAX: Duration = Duration::from_secs(120);
/// The lease during a planned restart of the agent, such as an upgrade.
pub const RESTART: Duration = Duration::from_secs(600);

/// The lease, on the node's own clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalLease {
    /// Guarded guests are killed at this time.
    pub until: Moment,
    /// Incremented after each expiry. A guest that was started in an earlier epoch may run elsewhere by now.
    pub epoch: u64,
    /// Guests that keep their guard while they are listed, even if they are no longer HA resources.
    pub guarded: BTreeSet<Sid>,
}

impl LocalLease {
    /// The file's name in the node's `run/quorate`.
    pub const FILE: &str = "ha-lease";

    /// The file's text.
    #[must_use]
    pub fn print(&self) -> String {
        let guarded: Vec<String> = self.guarded.iter().map(ToString::to_string).collect();
        key_value::print([
            ("until_ms", self.until.as_millis().to_string()),
            ("epoch", self.epoch.to_string()),
            ("guarded", guarded.join(" ")),
        ])
    }

    /// Reads the file. An invalid one is an expired lease.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let value = |key| key_value::get(text, key);
        // All keys are required, so that a truncated file is invalid.
        let all = value("until_ms").zip(value("epoch")).zip(value("guarded"));
        let Some(((until, epoch), guarded)) = all else { return Self::default() };
        Self {
            until: Duration::from_millis(until.parse().unwrap_or(0)),
            epoch: epoch.parse().unwrap_or(0),
            guarded: guarded.split_whitespace().filter_map(|word| word.parse().ok()).collect(),
        }
    }

    /// The remaining time for a guest that was started in this epoch.
    #[must_use]
    pub fn left_in(&self, epoch: u64, now: Moment) -> Duration {
        if self.epoch == epoch { self.left(now) } else { Duration::ZERO }
    }

    /// The remaining time. More than the longest lease counts as zero: the file is from before a boot that did not clear `run/`.
    #[must_use]
    pub fn left(&self, now: Moment) -> Duration {
        Some(self.until.saturating_sub(now))
            .filter(|left| *left <= RESTART.max(LEASE_MAX))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_lease_is_read_as_it_was_written(until in any::<u32>(), epoch in any::<u64>(), vmids in prop::collection::btree_set(100_u32..999, 0..5)) {
            let guarded = vmids.iter().map(|vmid| vmid.to_string().parse().unwrap()).collect();
            let lease = LocalLease { until: Duration::from_millis(until.into()), epoch, guarded };
            prop_assert_eq!(LocalLease::parse(&lease.print()), lease);
        }

        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,60}") {
            let _ = LocalLease::parse(&text);
        }
    }

    #[test]
    fn half_a_file_is_a_lease_that_has_ended() {
        for bad in ["", "until_ms: 99999\nepoch: 1\n", "until_ms: x\nepoch: 1\nguarded: \n"] {
            assert_eq!(LocalLease::parse(bad).left(Duration::ZERO), Duration::ZERO, "{bad}");
        }
    }
}
