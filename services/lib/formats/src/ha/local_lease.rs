//! The node's HA lease, which the agent publishes to the guards and to guestd: until when guests may run, and which are guarded.
//!
//! It is a small file under `/run` that is replaced atomically. Guards read it once a second, so they fence their guests even if
//! no daemon is alive. An unreadable file counts as a revoked lease.
//!
//! Guards up to release 0.2.0 read only `until_ms`, `epoch` and `guarded`. They kill a guest that a newer guard would suspend or exempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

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
    /// Guarded guests are suspended at this time.
    pub until: Moment,
    /// Incremented after each expiry. A guest that was started in an earlier epoch may run elsewhere, unless it is `continued`.
    pub epoch: u64,
    /// Guests that keep their guard while they are listed, even if they are no longer HA resources.
    pub guarded: BTreeSet<Sid>,
    /// Guests that no node took over while the lease was expired, each with the oldest epoch for which that holds.
    pub continued: BTreeMap<Sid, u64>,
    /// Guests that no manager takes over, and that therefore outlive the lease.
    pub exempt: BTreeSet<Sid>,
    /// Guests that belong to another node now, whatever their epoch.
    pub revoked: BTreeSet<Sid>,
    /// The lease was last renewed under an override of quorum.
    pub overridden: bool,
    /// Every member can revoke a suspended copy through the guest's storage.
    pub revocable: bool,
}

/// What the lease means for one guarded guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It may run, or resume, for this long.
    Run(Duration),
    /// It may run, or resume, without a deadline.
    Exempt,
    /// The lease has expired, and another node may take the guest over.
    Suspend,
    /// It may have run on another node, so this copy must never write again.
    Kill,
}

fn print_sids(sids: &BTreeSet<Sid>) -> String {
    sids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn parse_sids(text: &str) -> BTreeSet<Sid> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

impl LocalLease {
    /// The file's name in the node's `run/quorate`.
    pub const FILE: &str = "ha-lease";

    /// The file's text.
    #[must_use]
    pub fn print(&self) -> String {
        let continued: Vec<String> =
            self.continued.iter().map(|(sid, epoch)| format!("{sid}={epoch}")).collect();
        key_value::print([
            ("until_ms", self.until.as_millis().to_string()),
            ("epoch", self.epoch.to_string()),
            ("continued", continued.join(" ")),
            ("exempt", print_sids(&self.exempt)),
            ("revoked", print_sids(&self.revoked)),
            ("overridden", u8::from(self.overridden).to_string()),
            ("revocable", u8::from(self.revocable).to_string()),
            ("guarded", print_sids(&self.guarded)),
        ])
    }

    /// Reads the file. An invalid one is an expired lease.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let value = |key| key_value::get(text, key);
        // The last key is required, so that a truncated file is invalid.
        let all = value("until_ms").zip(value("epoch")).zip(value("guarded"));
        let Some(((until, epoch), guarded)) = all else { return Self::default() };
        let continued = value("continued").unwrap_or_default().split_whitespace().filter_map(|word| {
            let (sid, epoch) = word.split_once('=')?;
            Some((sid.parse().ok()?, epoch.parse().ok()?))
        });
        Self {
            until: Duration::from_millis(until.parse().unwrap_or(0)),
            epoch: epoch.parse().unwrap_or(0),
            guarded: parse_sids(guarded),
            continued: continued.collect(),
            exempt: parse_sids(value("exempt").unwrap_or_default()),
            revoked: parse_sids(value("revoked").unwrap_or_default()),
            overridden: value("overridden") == Some("1"),
            revocable: value("revocable") == Some("1"),
        }
    }

    /// The oldest epoch in which a process of this guest may have started.
    #[must_use]
    pub fn oldest_epoch(&self, sid: Sid) -> u64 {
        self.continued.get(&sid).copied().unwrap_or(self.epoch)
    }

    /// The verdict for a guest whose guard was armed in `epoch`.
    #[must_use]
    pub fn verdict(&self, sid: Sid, epoch: u64, now: Moment) -> Verdict {
        if self.revoked.contains(&sid) || !(self.oldest_epoch(sid)..=self.epoch).contains(&epoch) {
            return Verdict::Kill;
        }
        match self.left(now) {
            _ if self.exempt.contains(&sid) => Verdict::Exempt,
            Duration::ZERO => Verdict::Suspend,
            left => Verdict::Run(left),
        }
    }

    /// The remaining time for a start that began in this epoch.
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
            let guarded: BTreeSet<Sid> = vmids.iter().map(|vmid| vmid.to_string().parse().unwrap()).collect();
            let lease = LocalLease {
                until: Duration::from_millis(until.into()),
                epoch,
                continued: guarded.iter().map(|sid| (*sid, epoch / 2)).collect(),
                exempt: guarded.iter().copied().skip(1).collect(),
                revoked: guarded.iter().copied().take(1).collect(),
                overridden: until % 2 == 0,
                revocable: until % 3 == 0,
                guarded,
            };
            prop_assert_eq!(LocalLease::parse(&lease.print()), lease);
        }

        #[test]
        fn no_text_makes_the_parser_panic(text in ".{0,60}") {
            let _ = LocalLease::parse(&text);
        }
    }

    #[test]
    fn only_a_continued_guest_outlives_its_epoch_and_only_an_exempt_one_the_lease() {
        let (sid, second) = ("vm:100".parse().unwrap(), Duration::from_secs(1));
        for (more, epoch, now, verdict) in [
            ("", 5, 9, Verdict::Run(second)),
            ("", 5, 10, Verdict::Suspend),
            ("", 4, 9, Verdict::Kill),
            ("", 6, 9, Verdict::Kill),
            ("continued: vm:100=3", 3, 9, Verdict::Run(second)),
            ("continued: vm:100=3", 2, 9, Verdict::Kill),
            ("continued: vm:101=3", 3, 9, Verdict::Kill),
            ("exempt: vm:100", 5, 9999, Verdict::Exempt),
            ("exempt: vm:100", 4, 9, Verdict::Kill),
            ("exempt: vm:100\nrevoked: vm:100", 5, 9, Verdict::Kill),
        ] {
            let lease = LocalLease::parse(&format!("until_ms: 10000\nepoch: 5\nguarded: vm:100\n{more}"));
            assert_eq!(lease.verdict(sid, epoch, now * second), verdict, "{more}, epoch {epoch}");
        }
    }

    #[test]
    fn half_a_file_is_a_lease_that_has_ended() {
        for bad in ["", "until_ms: 99999\nepoch: 1\n", "until_ms: x\nepoch: 1\nguarded: \n"] {
            assert_eq!(LocalLease::parse(bad).left(Duration::ZERO), Duration::ZERO, "{bad}");
        }
    }
}
