//! A common phase for periodic polls, so that they share one wake-up. On an idle node, that costs more than the poll itself.

use std::time::Duration;

use crate::clock::since_boot;

/// The interval between the ticks that all daemons share.
pub(crate) const PHASE: Duration = Duration::from_secs(1);

/// Sleeps until the next multiple of `interval` since the boot, so for at most `interval`.
pub async fn tick(interval: Duration) {
    tokio::time::sleep(until_tick(since_boot(), interval)).await;
}

/// Sleeps until the last tick within `pause`, so for up to a second less. A pause of up to a second is not changed.
pub async fn sleep_to_tick(pause: Duration) {
    tokio::time::sleep(if pause > PHASE { align(pause) } else { pause }).await;
}

/// Shortens a wait so that it ends on a tick; zero if it includes none.
pub(crate) fn align(wait: Duration) -> Duration {
    align_at(since_boot(), wait)
}

fn align_at(now: Duration, wait: Duration) -> Duration {
    wait.saturating_sub(PHASE.saturating_sub(until_tick(now.saturating_add(wait), PHASE)))
}

fn until_tick(now: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos_u128(now.as_nanos() % interval.as_nanos())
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

    #[test]
    fn an_aligned_wait_ends_on_its_last_tick() {
        let ms = Duration::from_millis;
        for (now, wait, aligned) in
            [(7000, 1000, 1000), (7001, 1000, 999), (7300, 5000, 4700), (7300, 500, 0)]
        {
            assert_eq!(align_at(ms(now), ms(wait)), ms(aligned));
        }
    }
}
