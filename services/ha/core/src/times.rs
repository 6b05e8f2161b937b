//! The timeouts of high availability and their relations.
//!
//! ```text
//! node fails         lease expires            recovery may start
//!    |--- up to LEASE ----|------- MARGIN -----------|
//! ```
//!
//! A lease must outlast the ring's recovery from the failure of *another* node; otherwise one failure would suspend the guests
//! of all nodes. [`lease`] derives it from the ring's worst-case recovery time and the time that a quorum device may take to
//! vote.

use std::time::Duration;

pub use quorate_formats::ha::local_lease::{LEASE_MAX, Moment, RESTART};

/// Minimum lease lifetime. None of a node's guarded guests runs after its lease has expired.
pub const LEASE: Duration = quorate_formats::ha::local_lease::LEASE_MIN;
/// The lease of a guest that an expiry would kill, unless datacenter.cfg sets a lease. It outlasts the restart of a switch port.
pub const DEFERRED_LEASE: Duration = Duration::from_secs(60);
/// The time that a restart of the agent adds to the lease. An upgrade restarts the ring and the config store too, in a few seconds.
pub const RESTART_EXTENSION: Duration = Duration::from_secs(120);
/// Interval between lease renewals.
pub const RENEW: Duration = Duration::from_secs(2);
/// See [`renewal_sync_timeout`].
const RENEWAL_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a renewal is pending before a learner touches the node's file instead.
pub const TOUCH_DELAY: Duration = Duration::from_millis(800);
/// See [`next_renewal`].
const ALIGNMENT_TOLERANCE: Duration = Duration::from_millis(20);
/// Minimum remaining lease for starting a guest.
pub const START: Duration = Duration::from_secs(3);
/// Delay between lease expiry and takeover. Covers the guards' polling interval, the suspension, and clock drift.
pub const MARGIN: Duration = Duration::from_secs(3);
/// Heartbeat interval of an agent without guests.
pub const IDLE: Duration = Duration::from_secs(10);
/// An idle agent without a heartbeat for this long receives no guests.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// Heartbeat interval of the master.
pub const MANAGER_HEARTBEAT: Duration = Duration::from_secs(5);
/// A master without a heartbeat for this long is replaced.
pub const MANAGER_TIMEOUT: Duration = Duration::from_secs(12);
/// Time for agents to renew their leases after the config store becomes writable again.
pub const GRACE: Duration = Duration::from_secs(6);
/// How long suspended guests wait for absent nodes after quorum has returned.
pub const RESUME_DELAY: Duration = Duration::from_secs(10);

/// When the renewal after the one at `sent` is due; never later than `interval` after it.
///
/// With `clock_offset`, the wall clock minus the monotonic one, renewals fall on multiples of `interval` on the wall clock. All
/// nodes then renew together, and their writes share token rotations, disk syncs and wake-ups. A wrong clock only loses that.
#[must_use]
pub fn next_renewal(sent: Moment, interval: Duration, clock_offset: Option<Duration>) -> Moment {
    let late = clock_offset.map_or(0, |offset| (sent + offset).as_nanos() % interval.as_nanos());
    let wait = interval - Duration::from_nanos(late as u64);
    // A renewal just before a multiple counts for it.
    sent + if wait < ALIGNMENT_TOLERANCE { interval } else { wait }
}

/// The lease lifetime: twice the ring's worst-case recovery time plus three renewals, but at least [`LEASE`], and on top of
/// that the [`device_delay`].
#[must_use]
pub fn lease(ring_worst_case: Duration, device_delay: Duration) -> Duration {
    ((ring_worst_case * 2 + RENEW * 3).max(LEASE) + device_delay).min(LEASE_MAX)
}

/// The deadline of a manager's commit. It grows with the lease, as the time that a write takes on a slow ring does.
#[must_use]
pub fn write_timeout(lease: Duration) -> Duration {
    (lease / 5).clamp(LEASE / 2, LEASE_MAX / 5)
}

/// The deadline of a renewal while the local lease has this much time `left`.
///
/// A renewal that the config store has sent is awaited for as long as it can save the lease: a retry could not overtake it, and
/// would conflict with it. For one that is not sent, see [`renewal_sync_timeout`].
/// The extra second is for the config store, which gives up shortly before its caller's deadline.
#[must_use]
pub fn renewal_timeout(lease: Duration, left: Duration) -> Duration {
    write_timeout(lease).max(left.min(lease) + Duration::from_secs(1))
}

/// How long a renewal waits unsent while the replicas synchronize, if the local lease has this much time `left`.
///
/// A lease counts from before its renewal, so a fresh renewal replaces it: the first acknowledgement after an outage then grants
/// almost a whole lease. The last one before the expiry waits longer, because only it can continue the lease's epoch.
#[must_use]
pub fn renewal_sync_timeout(lease: Duration, left: Duration) -> Duration {
    let is_last = !left.is_zero() && left <= RENEWAL_SYNC_TIMEOUT * 3 / 2;
    if is_last { write_timeout(lease) } else { RENEWAL_SYNC_TIMEOUT }
}

/// The deadline of a learner's touch. It leaves time for a second one, which other members may confirm.
#[must_use]
pub fn touch_timeout(lease: Duration) -> Duration {
    lease / 3
}

/// The longest time that a quorum device with this `timeout` delays quorum after a node has gone silent.
///
/// A QNetd server votes for the survivors only after it has dropped the silent client, which takes 1.5 heartbeats of 0.8
/// times `timeout`. A corosync member also blocks the ring's synchronization for up to `sync_timeout` while it waits for the
/// vote; pass `None` if the ring is known to have no such member. Source: corosync-qnetd(8), corosync-qdevice(8).
#[must_use]
pub fn device_delay(timeout: Duration, sync_timeout: Option<Duration>) -> Duration {
    (timeout * 6 / 5).max(sync_timeout.unwrap_or_default())
}

/// Maximum time from a node's failure until its guests may start elsewhere.
///
/// The margin grows by a second per 100 s of lease, so that clock rates may differ by a percent during a long lease too.
#[must_use]
pub fn takeover(lease: Duration) -> Duration {
    lease + MARGIN + Duration::from_secs(lease.as_secs() / 100)
}

/// The time from a fence until its deferred guests may start elsewhere. The fence has followed the margin.
#[must_use]
pub fn deferred_takeover(deferral: Duration) -> Duration {
    deferral + deferral / 50
}

/// Whether a lease of this length survives an outage of the config store, such as the one after another node's death.
#[must_use]
pub fn outlasts(lease: Duration, outage: Duration) -> bool {
    lease >= outage + RENEW * 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_converge_on_the_wall_clock_and_are_never_late() {
        let (ms, offset) = (Duration::from_millis, Duration::from_millis(1_700_000_000_300));
        for sent in (0..5000).map(ms) {
            assert_eq!(next_renewal(sent, RENEW, None), sent + RENEW);
            let next = next_renewal(sent, RENEW, Some(offset));
            assert!((ALIGNMENT_TOLERANCE..=RENEW).contains(&(next - sent)), "{sent:?}");
            assert!(matches!((next + offset).as_millis() % 2000, 0 | 1981..), "{sent:?}");
        }
    }

    #[test]
    fn no_renewal_is_replaced_within_seconds_after_the_expiry() {
        let ms = Duration::from_millis;
        for left in (1..10_000).map(ms) {
            let wait = renewal_sync_timeout(LEASE, left);
            assert!(wait + ms(500) < left || wait > left + ms(3000), "{left:?}");
        }
        assert_eq!([LEASE, Duration::ZERO].map(|left| renewal_sync_timeout(LEASE, left)), [ms(1000); 2]);
    }

    #[test]
    fn a_quick_ring_has_the_shortest_lease_and_a_slow_one_a_longer_one() {
        assert_eq!(lease(Duration::from_millis(600), Duration::ZERO), LEASE);
        assert_eq!(takeover(LEASE), Duration::from_secs(13));
        // 32 nodes with corosync's own timers.
        let slow = Duration::from_millis(49_500);
        assert_eq!(lease(slow, Duration::ZERO), Duration::from_secs(105));
        assert!(outlasts(lease(slow, Duration::ZERO), slow) && !outlasts(LEASE, slow));
    }

    #[test]
    fn the_lease_outlasts_the_vote_of_a_quorum_device() {
        let (ring, seconds) = (Duration::from_millis(590), Duration::from_secs);
        let delay = device_delay(seconds(10), None);
        assert_eq!((delay, takeover(lease(ring, delay))), (seconds(12), seconds(25)));
        assert_eq!(device_delay(seconds(10), Some(seconds(30))), seconds(30));
        for timeout in 2..=90 {
            let delay = device_delay(seconds(timeout), None);
            assert!(outlasts(lease(ring, delay), ring + delay), "{timeout}");
        }
    }

    #[test]
    fn the_margin_has_room_for_guards_that_look_once_a_second_and_clocks_that_differ_by_a_percent() {
        assert!(MARGIN >= Duration::from_secs(2) + LEASE / 100 * 2);
        for lease in (0..=RESTART.as_secs()).map(Duration::from_secs) {
            assert!(takeover(lease) >= lease + lease / 100 + Duration::from_secs(2), "{lease:?}");
        }
    }
}
