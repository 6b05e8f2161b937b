//! One link to one host: ping/pong heartbeats, link state, and path MTU discovery.
//!
//! - a ping is sent every `ping_interval` in any state; but see `relaxed_ping_interval`
//! - the pong after `pong_count` good ones brings the link up, if the average latency is below the
//!   adjusted timeout
//! - no pong for the adjusted timeout takes it down
//!
//! The adjusted timeout is `ping_timeout · backoff + 2 · latency`. To prevent flapping, the backoff is set to 10 when a
//! link goes down, and decreases by 1 per second to 1. Source: `services/membership/core/src/knet/README.md`.
//!
//! Differs: the reference also applies the backoff to a new link, whose failure would then be detected only after the
//! token loss. It also polls its links every 200 ms, whereas each deadline here is exact.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::{
    config::LinkSettings,
    mtu::{Search, Step, floor},
    stats::LinkStats,
};

/// Timeout multiplier of a link that has just gone down.
const BACKOFF_MAX: u32 = 10;
/// Interval at which the backoff decreases by one.
const BACKOFF_STEP: Duration = Duration::from_secs(1);
/// Probe attempts for a size that is expected to pass, before it counts as failed.
const ATTEMPTS: u8 = 2;

/// How a link's MTU is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MtuPolicy {
    /// Configured, in bytes on the wire.
    Fixed(u16),
    /// Discovered when the link comes up, and again after each interval.
    Discover(Duration),
}

/// One link to one host.
#[derive(Debug)]
pub(super) struct Link {
    /// The host's address.
    pub(super) remote: SocketAddr,
    /// Timers and priority.
    pub(super) settings: LinkSettings,
    /// Counters.
    pub(super) stats: LinkStats,
    /// No other link to its host is usable.
    pub(super) is_last: bool,
    policy: MtuPolicy,
    up: bool,
    /// `false` after a discovery in which not even the minimum size passed.
    mtu_valid: bool,
    mtu: u16,
    last_ping: Instant,
    next_ping: Instant,
    last_pong: Option<Instant>,
    /// Good pongs while down.
    pongs: u8,
    backoff_since: Instant,
    discovery: Discovery,
}

#[derive(Debug)]
enum Discovery {
    Off,
    Waiting { until: Instant },
    Probing { search: Search, attempts: u8, until: Instant },
}

impl Link {
    /// Creates a link that is down, with its first ping due immediately.
    #[must_use]
    pub(super) fn new(now: Instant, remote: SocketAddr, settings: LinkSettings, policy: MtuPolicy) -> Self {
        let mut link = Self {
            remote,
            settings,
            stats: LinkStats::default(),
            is_last: false,
            policy,
            up: false,
            mtu_valid: true,
            mtu: 0,
            last_ping: now,
            next_ping: now,
            last_pong: None,
            pongs: 0,
            backoff_since: now,
            discovery: Discovery::Off,
        };
        link.fall_back();
        link
    }

    /// Applies new settings. Shorter timers restart the timeout, because the link was pinged at the old interval until
    /// now.
    pub(super) fn set_settings(&mut self, now: Instant, settings: LinkSettings) {
        let was = self.settings;
        if settings.ping_timeout < was.ping_timeout
            || settings.relaxed_ping_interval < was.relaxed_ping_interval
        {
            self.last_pong = self.last_pong.map(|_| now);
            self.next_ping = now;
        }
        self.settings = settings;
    }

    /// Whether the link is receiving pongs.
    #[must_use]
    pub(super) fn is_up(&self) -> bool {
        self.up
    }

    /// Whether the link can carry data.
    #[must_use]
    pub(super) fn is_usable(&self) -> bool {
        self.up && self.mtu_valid
    }

    /// Its MTU in bytes on the wire; `None` when not even the minimum size passes.
    #[must_use]
    pub(super) fn mtu(&self) -> Option<u16> {
        self.mtu_valid.then_some(self.mtu)
    }

    /// The MTU to assume, even if it is not valid.
    #[must_use]
    pub(super) fn assumed_mtu(&self) -> u16 {
        self.mtu
    }

    /// The time without a pong after which the link goes down.
    #[must_use]
    pub(super) fn adjusted_timeout(&self, now: Instant) -> Duration {
        let minimum = if self.is_last { self.settings.last_link_timeout } else { Duration::ZERO };
        (self.settings.ping_timeout * self.backoff(now)).max(minimum) + 2 * self.stats.latency.average
    }

    fn backoff(&self, now: Instant) -> u32 {
        if self.stats.down_count == 0 {
            return 1;
        }
        let steps = now.saturating_duration_since(self.backoff_since).as_secs() / BACKOFF_STEP.as_secs();
        BACKOFF_MAX.saturating_sub(u32::try_from(steps).unwrap_or(BACKOFF_MAX)).max(1)
    }

    /// The link's next timer deadline.
    #[must_use]
    pub(super) fn deadline(&self, now: Instant) -> Instant {
        let probe = match &self.discovery {
            Discovery::Off => None,
            Discovery::Waiting { until } | Discovery::Probing { until, .. } => Some(*until),
        };
        [self.down_check(now), probe].into_iter().flatten().fold(self.next_ping, Instant::min)
    }

    /// The time at which the link times out, or at which its backoff, and thus its timeout, changes.
    fn down_check(&self, now: Instant) -> Option<Instant> {
        let expiry = self.last_pong.filter(|_| self.up)? + self.adjusted_timeout(now);
        let backoff = self.backoff(now);
        let step = self.backoff_since + BACKOFF_STEP * (BACKOFF_MAX + 1 - backoff);
        Some(if backoff > 1 { expiry.min(step) } else { expiry })
    }

    /// Returns whether a ping is due, and if so schedules the next one.
    pub(super) fn poll_ping(&mut self, now: Instant) -> bool {
        let is_due = self.next_ping <= now;
        if is_due {
            self.last_ping = now;
            self.next_ping = now + self.settings.ping_interval / if self.is_relaxed() { 2 } else { 1 };
        }
        is_due
    }

    /// Whether a ping is due after a whole `relaxed_ping_interval`.
    #[must_use]
    pub(super) fn begins_round(&self, now: Instant) -> bool {
        self.is_idle() && self.next_ping <= now
    }

    /// Makes a ping due if half of `relaxed_ping_interval` has passed. A repeated ping shifts a link's phase, and each phase costs its
    /// own wake-ups.
    pub(super) fn join_round(&mut self, now: Instant) {
        if self.is_idle() && self.last_ping + self.settings.relaxed_ping_interval / 2 <= now {
            self.next_ping = now;
        }
    }

    /// Whether the link uses `relaxed_ping_interval` and has received a pong since its last ping.
    fn is_idle(&self) -> bool {
        self.is_relaxed() && self.next_ping == self.last_ping + self.settings.relaxed_ping_interval
    }

    fn is_relaxed(&self) -> bool {
        self.up && self.is_last && self.settings.relaxed_ping_interval > self.settings.ping_interval
    }

    /// Marks the link as down if its pong timeout has expired, and returns whether it did.
    pub(super) fn check_timeout(&mut self, now: Instant) -> bool {
        let has_timed_out =
            self.last_pong.is_some_and(|pong| self.up && now >= pong + self.adjusted_timeout(now));
        if has_timed_out {
            self.up = false;
            self.pongs = 0;
            self.backoff_since = now;
            self.discovery = Discovery::Off;
            self.stats.down_count += 1;
        }
        has_timed_out
    }

    /// The maximum round-trip time of a valid pong. With fast timers, a congested link is dropped if there is another,
    /// but a link with a high base latency is not. The last link then stays up at up to twice the round-trip time at
    /// which it comes up: the ring measures the delay, and decides whether the host remains a member.
    fn latency_max(&self) -> Duration {
        let LinkSettings { ping_timeout, last_link_timeout, last_link_latency, .. } = self.settings;
        let longest = ping_timeout.max(last_link_timeout);
        let has_fast_timers = ping_timeout < last_link_timeout;
        if !self.is_last {
            longest.min(ping_timeout + self.stats.latency.min)
        } else if self.up && has_fast_timers {
            2 * longest.max(last_link_latency)
        } else {
            longest.max(last_link_latency)
        }
    }

    /// Handles a pong. Returns `None` if it is too late to count, otherwise whether it brought the link up.
    pub(super) fn handle_pong(&mut self, now: Instant, latency: Duration) -> Option<bool> {
        if latency > self.latency_max() {
            if self.stats.up_count == 0 {
                // The status shows why the link does not come up.
                self.stats.latency.add(latency, self.settings.ping_precision);
            }
            return None;
        }
        self.stats.latency.add(latency, self.settings.ping_precision);
        self.last_pong = Some(now);
        if self.is_relaxed() {
            // Measured from the ping, so that the pings to all hosts stay in phase.
            self.next_ping = self.last_ping + self.settings.relaxed_ping_interval;
        }
        if self.up || self.stats.latency.average >= self.adjusted_timeout(now) {
            return Some(false);
        }
        if self.pongs < self.settings.pong_count {
            self.pongs += 1;
            return Some(false);
        }
        self.up = true;
        self.mtu_valid = true;
        self.stats.up_count += 1;
        self.fall_back();
        Some(true)
    }

    /// Sets the MTU policy, and returns whether the MTU must be determined again.
    pub(super) fn set_policy(&mut self, policy: MtuPolicy) -> bool {
        let discovers = |policy| matches!(policy, MtuPolicy::Discover(_));
        let is_unchanged = self.policy == policy || discovers(self.policy) && discovers(policy);
        self.policy = policy;
        if !is_unchanged {
            self.mtu_valid = true;
            self.discovery = Discovery::Off;
            self.fall_back();
        }
        !is_unchanged
    }

    /// Falls back to the safe MTU: the configured one, or else the minimum.
    fn fall_back(&mut self) {
        self.mtu = match self.policy {
            MtuPolicy::Fixed(mtu) => mtu,
            MtuPolicy::Discover(_) => floor(&self.remote),
        };
        self.stats.mtu = self.mtu;
    }

    /// Falls back to the safe MTU and restarts discovery, because datagram sizes have changed. Returns the size to
    /// probe.
    pub(super) fn restart_discovery(&mut self, now: Instant) -> Option<u16> {
        self.fall_back();
        self.begin_discovery(now)
    }

    /// Makes a discovery due if the last one ended at least `age` ago.
    pub(super) fn expire_mtu(&mut self, now: Instant, age: Duration) {
        if let (Discovery::Waiting { until }, MtuPolicy::Discover(interval)) =
            (&mut self.discovery, self.policy)
            && *until + age <= now + interval
        {
            *until = now;
        }
    }

    /// Starts MTU discovery if the policy calls for it. Returns the size to probe.
    pub(super) fn begin_discovery(&mut self, now: Instant) -> Option<u16> {
        if !self.up || matches!(self.policy, MtuPolicy::Fixed(_)) {
            return None;
        }
        let search = Search::new(floor(&self.remote));
        let size = search.probing();
        self.discovery = Discovery::Probing { search, attempts: 1, until: now + self.probe_timeout() };
        Some(size)
    }

    /// Differs: the reference includes the backoff in this timeout. A reply takes one round trip regardless of the
    /// link's age.
    fn probe_timeout(&self) -> Duration {
        self.settings.ping_timeout + 2 * self.stats.latency.average.max(self.stats.latency.last)
    }

    /// Starts a discovery that is due, or continues one whose probe has timed out. Returns the size to probe.
    pub(super) fn poll_probe(&mut self, now: Instant) -> Option<u16> {
        let timeout = self.probe_timeout();
        match &mut self.discovery {
            Discovery::Waiting { until } if *until <= now => self.begin_discovery(now),
            Discovery::Probing { search, attempts, until } if *until <= now => {
                let should_pass = search.probing() <= self.mtu || search.is_at_interface();
                if should_pass && *attempts < ATTEMPTS {
                    *attempts += 1;
                    *until = now + timeout;
                    return Some(search.probing());
                }
                let failed = search.probing();
                let step = search.probe_failed();
                if failed <= self.mtu {
                    // This size passed before, so the path has changed and larger sizes are no longer known to pass.
                    self.mtu = search.passed().unwrap_or(floor(&self.remote));
                }
                self.follow(now, step)
            }
            _ => None,
        }
    }

    /// Handles a probe reply. Returns the next size to probe, or `Err` if the reply is unexpected.
    ///
    /// # Errors
    /// `()` when the reply is to be dropped; nothing was changed.
    pub(super) fn handle_probe_reply(&mut self, now: Instant, size: u16) -> Result<Option<u16>, ()> {
        match &mut self.discovery {
            Discovery::Probing { search, .. } if search.probing() == size => {
                let step = search.probe_passed();
                self.mtu_valid = true;
                self.mtu = self.mtu.max(size);
                Ok(self.follow(now, step))
            }
            _ => Err(()),
        }
    }

    /// The size that is being probed.
    #[must_use]
    pub(super) fn probing(&self) -> Option<u16> {
        match &self.discovery {
            Discovery::Probing { search, .. } => Some(search.probing()),
            Discovery::Off | Discovery::Waiting { .. } => None,
        }
    }

    /// Handles a probe that the kernel has rejected. Returns the next size to probe.
    pub(super) fn handle_probe_rejected(
        &mut self,
        now: Instant,
        interface_mtu: Option<usize>,
    ) -> Option<u16> {
        let Discovery::Probing { search, .. } = &mut self.discovery else {
            return None;
        };
        let step = search.probe_rejected(interface_mtu);
        self.follow(now, step)
    }

    /// Handles data that the kernel has rejected: falls back to the interface's MTU or the minimum, and restarts
    /// discovery. Returns the size to probe.
    pub(super) fn handle_data_rejected(&mut self, now: Instant, interface_mtu: Option<usize>) -> Option<u16> {
        let floor = floor(&self.remote);
        let reported = interface_mtu.and_then(|mtu| u16::try_from(mtu).ok()).filter(|mtu| *mtu >= floor);
        self.mtu = reported.filter(|mtu| *mtu < self.mtu).unwrap_or(floor);
        self.stats.mtu = self.mtu;
        self.begin_discovery(now)
    }

    fn follow(&mut self, now: Instant, step: Step) -> Option<u16> {
        let timeout = self.probe_timeout();
        let next = match (step, &mut self.discovery, self.policy) {
            (Step::Probe(size), Discovery::Probing { attempts, until, .. }, _) => {
                (*attempts, *until) = (1, now + timeout);
                Some(size)
            }
            (Step::Done(found), _, MtuPolicy::Discover(interval)) => {
                self.mtu_valid = found.is_some();
                self.mtu = found.unwrap_or(floor(&self.remote));
                self.discovery = Discovery::Waiting { until: now + interval };
                None
            }
            _ => {
                self.discovery = Discovery::Off;
                None
            }
        };
        self.stats.mtu = self.mtu;
        next
    }
}

#[cfg(test)]
mod tests;
