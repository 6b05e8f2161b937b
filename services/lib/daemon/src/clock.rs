//! This machine's clocks.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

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

/// Sleeps until the next multiple of `interval` since the boot, so for at most `interval`.
///
/// Polls that wait with this share one wake-up. On an idle node, a wake-up costs more than the poll itself.
pub async fn tick(interval: Duration) {
    tokio::time::sleep(until_tick(since_boot(), interval)).await;
}

fn until_tick(now: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos_u128(now.as_nanos() % interval.as_nanos())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_fall_on_multiples_of_their_interval_and_are_never_late() {
        let ms = Duration::from_millis;
        for (now, interval, wait) in [(0, 1000, 1000), (7001, 1000, 999), (7999, 1000, 1), (7600, 500, 400)] {
            assert_eq!(until_tick(ms(now), ms(interval)), ms(wait));
        }
    }
}
