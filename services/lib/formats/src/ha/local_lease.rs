//! The node's HA lease, which the agent publishes to the guards and to guestd: until when guests may run, and which are guarded.
//!
//! It is a small file under `/run` that is replaced atomically. Guards read it once a second, so they fence their guests even if
//! no daemon is alive. A missing or invalid file counts as a revoked lease; [`LeaseCache`] bridges failed reads.
//!
//! A time of more than [`RESTART`] ahead marks a stale file, so a longer lease has its end in `extended_until_ms`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use super::Sid;
use crate::syntax::key_value;

/// A point on the node's own clock: the time since boot, including suspend. It is never sent to another node.
pub type Moment = Duration;

/// The shortest lease of a node with guests.
pub const LEASE_MIN: Duration = Duration::from_secs(10);
/// The longest regular lease. HA is not usable with a ring that needs longer to recover.
pub const LEASE_MAX: Duration = Duration::from_secs(120);
/// The lease during a planned restart of the agent, such as an upgrade.
pub const RESTART: Duration = Duration::from_secs(600);
/// The longest interval between a guard's reads of the file.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The lease, on the node's own clock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalLease {
    /// Guarded guests are suspended at this time, unless the lease is extended. At most [`RESTART`] ahead.
    pub until: Moment,
    /// The end of a lease that lasts beyond `until`, as for a slow guest's shutdown; otherwise zero.
    pub extended_until: Moment,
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
    /// Guests that no manager takes over until `grace` after the end of the lease, and that therefore run for that much longer.
    pub deferred: BTreeSet<Sid>,
    /// See `deferred`.
    pub grace: Duration,
    /// Guests that no manager takes over until the watchdog has had the time to reset the node.
    pub watched: BTreeSet<Sid>,
    /// Guests whose takeover relies on no reset, and for which the watchdog therefore causes none. A guest is in neither list
    /// while a renewal that moves it is in flight.
    pub unwatched: BTreeSet<Sid>,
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
            ("extended_until_ms", self.extended_until.as_millis().to_string()),
            ("epoch", self.epoch.to_string()),
            ("continued", continued.join(" ")),
            ("exempt", print_sids(&self.exempt)),
            ("revoked", print_sids(&self.revoked)),
            ("overridden", u8::from(self.overridden).to_string()),
            ("deferred", print_sids(&self.deferred)),
            ("grace_ms", self.grace.as_millis().to_string()),
            ("watched", print_sids(&self.watched)),
            ("unwatched", print_sids(&self.unwatched)),
            // Without it, a guard of release 0.2.1 kills a container instead of suspending it.
            ("revocable", "1".to_owned()),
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
        let moment = |text: &str| Duration::from_millis(text.parse().unwrap_or(0));
        Self {
            until: moment(until),
            extended_until: moment(value("extended_until_ms").unwrap_or_default()),
            epoch: epoch.parse().unwrap_or(0),
            guarded: parse_sids(guarded),
            continued: continued.collect(),
            exempt: parse_sids(value("exempt").unwrap_or_default()),
            revoked: parse_sids(value("revoked").unwrap_or_default()),
            overridden: value("overridden") == Some("1"),
            deferred: parse_sids(value("deferred").unwrap_or_default()),
            grace: moment(value("grace_ms").unwrap_or_default()),
            watched: parse_sids(value("watched").unwrap_or_default()),
            unwatched: parse_sids(value("unwatched").unwrap_or_default()),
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
        let left = if self.deferred.contains(&sid) { self.left_with_grace(now) } else { self.left(now) };
        match left {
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

    /// The remaining time. It is zero if `until` is too far ahead: the file is from before a boot that did not clear `run/`.
    #[must_use]
    pub fn left(&self, now: Moment) -> Duration {
        self.left_with_grace(now).saturating_sub(self.grace)
    }

    /// The remaining time of the `deferred` guests. A lease that was ended early has no grace.
    #[must_use]
    pub fn left_with_grace(&self, now: Moment) -> Duration {
        if self.end().is_zero() || self.until.saturating_sub(now) > RESTART.max(LEASE_MAX) {
            return Duration::ZERO;
        }
        self.end().saturating_add(self.grace).saturating_sub(now)
    }

    /// When the lease ends, without the grace.
    #[must_use]
    pub fn end(&self) -> Moment {
        self.until.max(self.extended_until)
    }
}

/// Splits a text that begins as [`LocalLease::print`] writes it into `until`, `extended_until` and the other lines.
fn split_times(text: &str) -> Option<(Moment, Moment, &str)> {
    let (until, rest) = text.strip_prefix("until_ms: ")?.split_once('\n')?;
    let (extended_until, rest) = rest.strip_prefix("extended_until_ms: ")?.split_once('\n')?;
    Some((Moment::from_millis(until.parse().ok()?), Moment::from_millis(extended_until.parse().ok()?), rest))
}

/// A text and its [parsed](LocalLease::parse) lease.
///
/// The file lists all guests and is polled for each of them, so parsing every read would take quadratic time per node. Most
/// reads find the same text, and a routine renewal changes only the times.
#[derive(Debug, Default)]
struct Parsed {
    text: String,
    lease: Arc<LocalLease>,
    /// The text is valid, and only its first two lines have the keys of the times.
    has_leading_times: bool,
}

impl Parsed {
    fn set(&mut self, text: String) {
        if text == self.text {
            return;
        }
        match (split_times(&self.text), split_times(&text)) {
            (Some((_, _, known)), Some((until, extended_until, rest)))
                if self.has_leading_times && rest == known =>
            {
                let lease = Arc::make_mut(&mut self.lease);
                (lease.until, lease.extended_until) = (until, extended_until);
            }
            (_, times) => {
                self.lease = Arc::new(LocalLease::parse(&text));
                // An invalid text has epoch 0.
                self.has_leading_times =
                    self.lease.epoch > 0 && times.is_some_and(|(_, _, rest)| !rest.contains("until_ms"));
            }
        }
        self.text = text;
    }
}

/// A reader's last copy of the lease file, so that a failed read (`EMFILE`, `ENOMEM`) does not count as a revocation.
///
/// The agent may shorten the lease or withdraw an exemption at any time after a read. It does that before it sends a renewal,
/// which rules out a takeover for at least [`LEASE_MIN`]. The copy therefore allows nothing for longer than that.
#[derive(Debug, Default)]
pub struct LeaseCache {
    last: Parsed,
    /// When the read of that copy began.
    read_at: Option<Moment>,
    is_stale: bool,
}

impl LeaseCache {
    /// Takes the result of a read that began at `now`, and returns the lease; `None` if no read has succeeded yet.
    pub fn update(&mut self, now: Moment, read: io::Result<Vec<u8>>) -> Option<Arc<LocalLease>> {
        self.is_stale = read.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        if !self.is_stale {
            self.last.set(String::from_utf8(read.unwrap_or_default()).unwrap_or_default());
            self.read_at = Some(now);
        }
        let end = self.read_at? + LEASE_MIN;
        let mut lease = Arc::clone(&self.last.lease);
        if self.is_stale {
            // This clones it, so the cache keeps the file's own values.
            let lease = Arc::make_mut(&mut lease);
            let grace_end = (now + lease.left_with_grace(now)).min(end);
            lease.until = lease.end().min(now + lease.left(now)).min(end);
            lease.extended_until = Moment::ZERO;
            lease.grace = lease.grace.min(grace_end.saturating_sub(lease.until));
            // An exemption sets no timer, so it must end at the last poll before that time.
            if now + POLL_INTERVAL >= end {
                lease.exempt.clear();
            }
        }
        Some(lease)
    }

    /// Whether the last read has failed.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_deferred_guest_runs_during_the_grace_and_only_while_the_file_is_readable() {
        let (at, [deferred, other]) = (Duration::from_secs, ["100", "101"].map(|sid| sid.parse().unwrap()));
        let lease = LocalLease {
            until: at(110),
            deferred: [deferred].into(),
            grace: at(50),
            ..LocalLease::default()
        };
        let verdicts = |lease: &LocalLease, now| [deferred, other].map(|sid| lease.verdict(sid, 0, at(now)));
        assert_eq!(verdicts(&lease, 100), [Verdict::Run(at(60)), Verdict::Run(at(10))]);
        assert_eq!(verdicts(&lease, 120), [Verdict::Run(at(40)), Verdict::Suspend]);
        assert_eq!(verdicts(&lease, 160), [Verdict::Suspend; 2]);
        assert_eq!(verdicts(&LocalLease { until: Moment::ZERO, ..lease.clone() }, 20), [Verdict::Suspend; 2]);

        let mut cache = LeaseCache::default();
        cache.update(at(120), Ok(lease.print().into_bytes()));
        let copy = cache.update(at(121), Err(io::ErrorKind::OutOfMemory.into())).unwrap();
        assert_eq!(verdicts(&copy, 121), [Verdict::Run(at(9)), Verdict::Suspend]);
    }

    proptest! {
        #[test]
        fn a_lease_is_read_as_it_was_written(until in any::<u32>(), epoch in any::<u64>(), vmids in prop::collection::btree_set(100_u32..999, 0..5)) {
            let guarded: BTreeSet<Sid> = vmids.iter().map(|vmid| vmid.to_string().parse().unwrap()).collect();
            let lease = LocalLease {
                until: Duration::from_millis(until.into()),
                extended_until: Duration::from_secs(until.into()),
                epoch,
                continued: guarded.iter().map(|sid| (*sid, epoch / 2)).collect(),
                exempt: guarded.iter().copied().skip(1).collect(),
                revoked: guarded.iter().copied().take(1).collect(),
                overridden: until % 2 == 0,
                deferred: guarded.iter().copied().take(2).collect(),
                grace: Duration::from_millis((until / 7).into()),
                watched: guarded.iter().copied().skip(2).collect(),
                unwatched: guarded.iter().copied().skip(3).collect(),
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
            ("extended_until_ms: 9000000", 5, 8999, Verdict::Run(second)),
            ("extended_until_ms: 9000000", 5, 9000, Verdict::Suspend),
            ("extended_until_ms: 9000000", 4, 9, Verdict::Kill),
            ("exempt: vm:100", 5, 9999, Verdict::Exempt),
            ("exempt: vm:100", 4, 9, Verdict::Kill),
            ("exempt: vm:100\nrevoked: vm:100", 5, 9, Verdict::Kill),
        ] {
            let lease = LocalLease::parse(&format!("until_ms: 10000\nepoch: 5\nguarded: vm:100\n{more}"));
            assert_eq!(lease.verdict(sid, epoch, now * second), verdict, "{more}, epoch {epoch}");
        }
    }

    #[test]
    fn a_failed_read_keeps_the_last_lease_for_as_long_as_no_takeover_is_possible() {
        let (sid, at) = ("vm:100".parse().unwrap(), Duration::from_secs);
        for (until, exempt, now, verdict) in [
            (108, "", 101, Verdict::Run(at(7))),
            (108, "", 108, Verdict::Suspend),
            (160, "", 101, Verdict::Run(at(9))),
            (160, "", 110, Verdict::Suspend),
            (50, "vm:100", 108, Verdict::Exempt),
            (50, "vm:100", 109, Verdict::Suspend),
            // From before a boot.
            (9000, "", 101, Verdict::Suspend),
        ] {
            let mut cache = LeaseCache::default();
            let text = format!("until_ms: {until}000\nepoch: 5\nexempt: {exempt}\nguarded: vm:100\n");
            assert_eq!(
                cache.update(at(100), Ok(text.clone().into_bytes())),
                Some(Arc::new(LocalLease::parse(&text)))
            );
            let lease = cache.update(at(now), Err(io::ErrorKind::OutOfMemory.into())).unwrap();
            assert_eq!(lease.verdict(sid, 5, at(now)), verdict, "{until} {exempt} {now}");
            assert!(cache.is_stale());
        }
    }

    #[test]
    fn an_extension_outlasts_neither_a_boot_nor_a_failed_read() {
        let at = Duration::from_secs;
        let lease = LocalLease { until: at(1000), extended_until: at(5000), ..LocalLease::default() };
        assert_eq!([399, 400, 2000].map(|now| lease.left(at(now))), [0, 4600, 3000].map(at));

        let mut cache = LeaseCache::default();
        cache.update(at(2000), Ok(lease.print().into_bytes()));
        let copy = cache.update(at(2001), Err(io::ErrorKind::OutOfMemory.into())).unwrap();
        assert_eq!(copy.left(at(2001)), at(9));
    }

    #[test]
    fn a_missing_file_is_a_revoked_lease_and_an_unread_one_is_unknown() {
        let mut cache = LeaseCache::default();
        assert_eq!(cache.update(Moment::ZERO, Err(io::ErrorKind::OutOfMemory.into())), None);
        cache.update(Moment::ZERO, Ok(b"until_ms: 10000\nepoch: 5\nguarded: vm:100\n".to_vec()));
        let missing = cache.update(Moment::ZERO, Err(io::ErrorKind::NotFound.into()));
        assert_eq!((missing, cache.is_stale()), (Some(Arc::new(LocalLease::default())), false));
    }

    #[test]
    fn the_cache_returns_the_result_of_a_full_parse_after_any_earlier_text() {
        let heads = [
            "",
            "until_ms: 10000\n",
            "until_ms: 10000\nextended_until_ms: 0\n",
            "until_ms: 12000\nextended_until_ms: 0\n",
            "until_ms: 12000\nextended_until_ms: 9000000\n",
            "until_ms: +7\nextended_until_ms: 007\n",
            "until_ms: x\nextended_until_ms: 0\n",
            "until_ms: 99999999999999999999\nextended_until_ms: 0\n",
            "until_ms: 12000\r\nextended_until_ms: 0\r\n",
            "until_ms: 12000\rrevoked: vm:100\nextended_until_ms: 0\n",
        ];
        let tails = [
            "",
            "epoch: 5\n",
            "guarded: vm:100\n",
            "epoch: 0\nguarded: vm:100\n",
            "epoch: 5\nguarded: vm:100\n",
            "epoch: 5\nguarded: ct:100\n",
            "epoch: 6\nguarded: vm:100\n",
            "epoch: 5\ncontinued: vm:100=3\nexempt: vm:100\nguarded: vm:100\n",
            "epoch: 5\nrevoked: vm:100\nguarded: vm:100\n",
            "epoch: 5\nguarded: vm:100\nuntil_ms: 10000\n",
            "epoch: 5\nguarded: vm:100\n extended_until_ms : 0\n",
        ];
        let texts: Vec<String> =
            heads.iter().flat_map(|head| tails.map(|tail| [*head, tail].concat())).collect();
        let mut cache = LeaseCache::default();
        for first in &texts {
            for second in &texts {
                for text in [first, second] {
                    let lease = cache.update(Moment::ZERO, Ok(text.clone().into_bytes())).unwrap();
                    // Unlike `==`, this compares the kinds of the guests too.
                    assert_eq!(lease.print(), LocalLease::parse(text).print(), "{first:?}, {second:?}");
                    // The limits of a failed read must not reach the next result.
                    cache.update(LEASE_MIN, Err(io::ErrorKind::OutOfMemory.into()));
                }
            }
        }
    }

    #[test]
    fn a_renewal_is_not_parsed_and_leaves_earlier_results_unchanged() {
        let (at, sid) = (Duration::from_secs, "vm:100".parse::<Sid>().unwrap());
        let mut cache = LeaseCache::default();
        let mut read = |until| {
            let lease =
                LocalLease { until: at(until), epoch: 5, guarded: [sid].into(), ..LocalLease::default() };
            cache.update(Moment::ZERO, Ok(lease.print().into_bytes())).unwrap()
        };
        // A parse allocates the new lease before it frees the old one.
        let address = Arc::as_ptr(&read(10));
        assert_eq!(Arc::as_ptr(&read(10)), address);
        let earlier = read(12);
        assert_eq!(Arc::as_ptr(&earlier), address);
        assert_eq!((read(14).until, earlier.until), (at(14), at(12)));
    }

    #[test]
    fn an_unchanged_file_restarts_the_time_that_a_failed_read_is_bridged() {
        let at = Duration::from_secs;
        let text = LocalLease { until: at(200), epoch: 5, ..LocalLease::default() }.print();
        let mut cache = LeaseCache::default();
        for now in [100, 150] {
            cache.update(at(now), Ok(text.clone().into_bytes()));
        }
        let copy = cache.update(at(151), Err(io::ErrorKind::OutOfMemory.into())).unwrap();
        assert_eq!(copy.until, at(160));
    }

    #[test]
    fn half_a_file_is_a_lease_that_has_ended() {
        for bad in ["", "until_ms: 99999\nepoch: 1\n", "until_ms: x\nepoch: 1\nguarded: \n"] {
            assert_eq!(LocalLease::parse(bad).left(Duration::ZERO), Duration::ZERO, "{bad}");
        }
    }
}
