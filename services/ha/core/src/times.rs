//! The timeouts of high availability and their relations.
//!
//! ```text
//! node fails         lease expires            recovery may start
//!    |--- up to LEASE ----|------- MARGIN -----------|
//! ```
//!
//! A lease must outlast the ring's recovery from the failure of *another* node; otherwise one failure would kill the guests
//! of all nodes. [`lease`] derives it from the ring's worst-case recovery time.

use std::time::Duration;

pub use quorate_formats::ha::local_lease::{LEASE_MAX, Moment, RESTART};

/// Minimum lease lifetime. None of a node's HA guests runs after its lease has expired.
pub const LEASE: Duration = Duration::from_secs(10);
/// Interval between lease renewals.
pub const RENEW: Duration = Duration::from_secs(2);
/// Minimum remaining lease for starting a guest.
pub const START: Duration = Duration::from_secs(3);
/// Delay between lease expiry and takeover. Covers the guards' polling interval, the kill, and clock drift.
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

/// The lease lifetime for a ring with this worst-case recovery time: twice that time plus three renewals.
#[must_use]
pub fn lease(ring_worst_case: Duration) -> Duration {
    (ring_worst_case * 2 + RENEW * 3).clamp(LEASE, LEASE_MAX)
}

/// Maximum time from a node's failure until its guests may start elsewhere.
///
/// The margin grows by a second per 100 s of lease, so that clock rates may differ by a percent during a long lease too.
#[must_use]
pub fn takeover(lease: Duration) -> Duration {
    lease + MARGIN + Duration::from_secs(lease.as_secs() / 100)
}

/// Whether a lease of this length survives the death of another node.
#[must_use]
pub fn outlasts(lease: Duration, ring_worst_case: Duration) -> bool {
    lease >= ring_worst_case + RENEW * 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_ring_has_the_shortest_lease_and_a_slow_one_a_longer_one() {
        assert_eq!(lease(Duration::from_millis(600)), LEASE);
        assert_eq!(takeover(LEASE), Duration::from_secs(13));
        // 32 nodes with corosync's own timers.
        let slow = Duration::from_millis(49_500);
        assert_eq!(lease(slow), Duration::from_secs(105));
        assert!(outlasts(lease(slow), slow) && !outlasts(LEASE, slow));
    }

    #[test]
    fn the_margin_has_room_for_guards_that_look_once_a_second_and_clocks_that_differ_by_a_percent() {
        assert!(MARGIN >= Duration::from_secs(2) + LEASE / 100 * 2);
        for lease in (0..=RESTART.as_secs()).map(Duration::from_secs) {
            assert!(takeover(lease) >= lease + lease / 100 + Duration::from_secs(2), "{lease:?}");
        }
    }
}
