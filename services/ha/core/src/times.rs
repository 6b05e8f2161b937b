//! All times of high availability, and how they depend on each other.
//!
//! ```text
//! node dies          lease has ended          others may start
//!    |--- up to LEASE ----|------- MARGIN -----------|
//! ```
//!
//! The lease must outlast what the ring needs to go on after the death of *another* node: otherwise one death ends the guests of
//! all. [`lease`] derives it from what the ring says of itself.

use std::time::Duration;

/// A moment by this machine's own clock: time since it was switched on, sleep included. Never sent to another machine.
pub type Moment = Duration;

/// Shortest lease of a node. After it has ended, none of the node's guests runs.
pub const LEASE: Duration = Duration::from_secs(10);
/// Longest lease: with a ring that needs longer to heal than this allows, high availability makes no sense.
pub const LEASE_MAX: Duration = Duration::from_secs(120);
/// Pause between two renewals of a lease.
pub const RENEW: Duration = Duration::from_secs(2);
/// What must be left of a lease for a guest to be started.
pub const START: Duration = Duration::from_secs(3);
/// After the end of a lease, before others take over: for guards that look once a second, for killing, and for clocks whose pace
/// differs.
pub const MARGIN: Duration = Duration::from_secs(3);
/// How often an agent without guests says that it lives.
pub const IDLE: Duration = Duration::from_secs(10);
/// An agent without guests that was silent for so long gets none.
pub const IDLE_SILENT: Duration = Duration::from_secs(25);
/// How often the manager says that it lives.
pub const BEAT: Duration = Duration::from_secs(5);
/// A manager that was silent for so long is replaced.
pub const MANAGER_SILENT: Duration = Duration::from_secs(12);
/// Lease while the agent is restarted on purpose, as by an upgrade: guards stay, with more patience.
pub const RESTART: Duration = Duration::from_secs(600);
/// After the tree could not be written: time for the other agents to renew their leases before they are judged.
pub const GRACE: Duration = Duration::from_secs(6);

/// The lease for a ring that needs up to so long until it goes on after a death: twice that, and room for three renewals.
#[must_use]
pub fn lease(ring_worst_case: Duration) -> Duration {
    (ring_worst_case * 2 + RENEW * 3).clamp(LEASE, LEASE_MAX)
}

/// From the death of a node until its guests may start elsewhere, at the most.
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
