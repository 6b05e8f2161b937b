//! This machine's clocks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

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

/// Waits for a deadline, or forever if there is none.
pub async fn until(deadline: Option<Instant>) {
    match deadline {
        // tokio's timers have a resolution of 1 ms, and would delay a deadline that is already due.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Unix time; zero if the clock is set before 1970.
#[must_use]
pub fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Unix time in seconds.
#[must_use]
pub fn now() -> u64 {
    since_epoch().as_secs()
}

/// A time as Unix time in seconds; zero if it is before 1970.
#[must_use]
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
