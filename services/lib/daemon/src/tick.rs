//! A common phase for periodic polls, so that they share one wake-up. On an idle node, that costs more than the poll itself.

use std::time::Duration;

use crate::clock::since_boot;

/// Sleeps until the next multiple of `interval` since the boot, so for at most `interval`.
pub async fn tick(interval: Duration) {
    tokio::time::sleep(until_tick(since_boot(), interval)).await;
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
}
