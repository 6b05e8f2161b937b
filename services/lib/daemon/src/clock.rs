//! This machine's own clock.

use std::time::Duration;

use nix::time::ClockId;

/// Time since this machine was switched on, its sleep included: the same for all its processes, and none of another machine's
/// business.
///
/// # Panics
/// Never: every Linux that runs this has the clock.
#[must_use]
pub fn since_boot() -> Duration {
    ClockId::CLOCK_BOOTTIME.now().expect("Linux has had this clock since 2.6.39").into()
}
