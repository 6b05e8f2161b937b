//! The transit time of a ring that does not probe, estimated from the token's rotations.
//!
//! It changes no timer. It is only reported, so that HA leases outlast the formation of a ring over slow links.

use std::time::{Duration, Instant};

use super::delay::Delay;
use crate::srp::Ring;

/// Every HA lease outlasts a formation with rotations of this length, so they count as zero.
const NEGLIGIBLE: Duration = Duration::from_millis(130);

#[derive(Debug, Default)]
pub(super) struct Rotations {
    /// Token visits since the last new message.
    idle_visits: u32,
    /// The latest rotations. The shortest is the sample, so that a held or lost token or a paused node does not count.
    recent: [Duration; 3],
    delay: Option<Delay>,
    /// The transit time at the last token visit. It is not derived later, because a node that has left no longer counts as probing.
    latest: Duration,
}

impl Rotations {
    fn add(&mut self, now: Instant, rotation: Duration) {
        self.recent = [rotation, self.recent[0], self.recent[1]];
        let sample = self.recent.into_iter().fold(rotation, Duration::min);
        self.delay.get_or_insert(Delay::new(now)).add(now, sample, Duration::ZERO..Duration::ZERO);
    }

    /// A quarter more than measured, because the samples understate the mean rotation.
    pub(super) fn transit(&self) -> Duration {
        let peak = self.delay.as_ref().map_or(Duration::ZERO, Delay::peak);
        if peak > NEGLIGIBLE { peak + peak / 4 } else { Duration::ZERO }
    }
}

impl Ring {
    /// Records the rotation that a token has completed. `same_ring` is false for the first token of a ring, and `is_idle` is
    /// true if no message was sent since the last visit.
    pub(in crate::srp) fn measure_rotation(&mut self, same_ring: bool, is_idle: bool) {
        if !same_ring {
            self.health.rotations.idle_visits = 0;
            return;
        }
        let (now, quiet_rotations, rotations) =
            (self.now(), self.quiet_rotations(), &mut self.health.rotations);
        rotations.idle_visits = if is_idle { rotations.idle_visits.saturating_add(1) } else { 0 };
        // Later rotations include the representative's hold time.
        if rotations.idle_visits <= quiet_rotations {
            rotations.add(now, self.stats.token_rotation_last);
        }
        self.health.rotations.latest = self.unprobed_transit();
    }

    /// Zero if all members probe: their measurement is more precise.
    fn unprobed_transit(&self) -> Duration {
        let transit = self.health.rotations.transit();
        if transit.is_zero() || self.ring_members().iter().all(|&node| self.supports_probes(node)) {
            return Duration::ZERO;
        }
        transit
    }

    /// The transit time by probes or by rotations.
    pub(super) fn measured_transit(&self) -> Duration {
        self.health.rotations.latest.max(self.pace.transit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The transit time after these rotations, in milliseconds.
    fn after(samples: &[u64]) -> u128 {
        let (mut now, mut rotations) = (Instant::now(), Rotations::default());
        for &sample in samples {
            now += Duration::from_millis(sample);
            rotations.add(now, Duration::from_millis(sample));
        }
        rotations.transit().as_millis()
    }

    #[test]
    fn only_four_slow_rotations_in_a_row_count() {
        assert_eq!(after(&[1, 400, 900, 400, 1, 400]), 0);
        assert_eq!(after(&[1, 400, 900, 400, 400, 1]), 500);
        assert_eq!(after(&[130; 9]), 0);
    }
}
