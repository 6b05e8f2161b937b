//! The transit time of a ring that does not probe, estimated from the token's rotations.
//!
//! It changes no timer. It is only reported, so that HA leases outlast the formation of a ring over slow links.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::delay::Delay;
use crate::srp::{Ring, State};

/// Every HA lease outlasts a formation with rotations of this length, so they count as zero.
const NEGLIGIBLE: Duration = Duration::from_millis(130);
/// This transit time already yields the longest HA lease. Assuming more would report an outage that no lease outlasts.
const ASSUMED_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Rotations {
    /// Token visits since the last new message.
    idle_visits: u32,
    /// The latest rotations. The shortest is the sample, so that a held or lost token or a paused node does not count.
    recent: [Duration; 3],
    delay: Option<Delay>,
    /// The transit time at the last token visit. It is not derived later, because a node that has left no longer counts as probing.
    latest: Duration,
    /// The transit time of earlier rings, by the members that have not synchronized since. Such a node may return at any time,
    /// and nothing delays its entry until the leases have grown.
    earlier: BTreeMap<NodeId, Duration>,
    /// The configured nodes that have synchronized with this process.
    measured: BTreeSet<NodeId>,
    /// The transit time that the first entry of any other node may cause; zero if there is none, or if the ring probes.
    assumed: Duration,
}

impl Rotations {
    fn add(&mut self, now: Instant, rotation: Duration) {
        self.recent = [rotation, self.recent[0], self.recent[1]];
        let sample = self.recent.into_iter().fold(rotation, Duration::min);
        self.delay.get_or_insert(Delay::new(now)).add(now, sample, Duration::ZERO..Duration::ZERO);
    }

    /// A quarter more than measured, because the samples understate the mean rotation.
    fn transit(&self) -> Duration {
        let peak = self.delay.as_ref().map_or(Duration::ZERO, Delay::peak);
        if peak > NEGLIGIBLE { peak + peak / 4 } else { Duration::ZERO }
    }
}

impl Ring {
    /// Records the rotation that a token has completed. `same_ring` is false for the first token of a ring, and `is_idle` is
    /// true if no message was sent since the last visit.
    pub(in crate::srp) fn measure_rotation(&mut self, same_ring: bool, is_idle: bool) {
        if !same_ring {
            return self.remember_transit();
        }
        let (now, rotations) = (self.now(), &mut self.health.rotations);
        rotations.idle_visits = if is_idle { rotations.idle_visits.saturating_add(1) } else { 0 };
        // Later rotations include the representative's hold time.
        if rotations.idle_visits <= self.pace.quiet_rotations {
            rotations.add(now, self.stats.token_rotation_last);
        }
        self.health.rotations.latest = self.unprobed_transit();
    }

    /// Saves the installed ring's transit time before the rotations of a new ring replace it.
    fn remember_transit(&mut self) {
        self.health.rotations.idle_visits = 0;
        let transit = self.health.rotations.latest;
        if !transit.is_zero() {
            for &node in &self.members {
                let earlier = self.health.rotations.earlier.entry(node).or_default();
                *earlier = transit.max(*earlier);
            }
        }
    }

    /// Drops the saved transit times of the nodes that have synchronized again or are no longer configured.
    pub(super) fn forget_earlier_transit(&mut self) {
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        self.health.rotations.earlier.retain(|node, _| {
            let is_back = is_settled && self.members.contains(node);
            !is_back && self.params.votes.as_ref().is_some_and(|votes| votes.nodes().any(|it| it == *node))
        });
    }

    /// Assumes the worst of a node that has never been a member: a knet link comes up to a round trip of half the token timeout.
    pub(super) fn assume_transit_of_new_nodes(&mut self) {
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        let Some(votes) = self.params.votes.as_ref().filter(|_| is_settled) else { return };
        let probes = self.members.iter().all(|&node| self.supports_probes(node));
        let Rotations { measured, assumed, .. } = &mut self.health.rotations;
        *measured = votes.nodes().filter(|it| measured.contains(it) || self.members.contains(it)).collect();
        let is_complete = measured.len() == votes.nodes().count();
        *assumed =
            if probes || is_complete { Duration::ZERO } else { ASSUMED_MAX.min(self.params.token / 2) };
    }

    /// Zero if all members probe: their measurement is more precise.
    fn unprobed_transit(&self) -> Duration {
        let transit = self.health.rotations.transit();
        if transit.is_zero() || self.ring_members().iter().all(|&node| self.supports_probes(node)) {
            return Duration::ZERO;
        }
        transit
    }

    /// The transit time that HA leases must allow for.
    pub(in crate::srp) fn reported_transit(&self) -> Duration {
        let Rotations { latest, earlier, assumed, .. } = &self.health.rotations;
        *earlier.values().fold(latest.max(assumed), Ord::max).max(&self.pace.transit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::srp::{Params, Votes};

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

    #[test]
    fn an_unknown_node_counts_as_half_of_the_token_timeout_up_to_the_longest_lease() {
        let assumed = |token| {
            let [me, other] = [1, 2].map(|id| NodeId::new(id).unwrap());
            let votes = Some(Votes::new([(me, 1), (other, 1)].into(), 2, false));
            let token = Duration::from_millis(token);
            let mut ring =
                Ring::new(me, Params { token, votes, fast_detection: false, ..Params::default() }, 1);
            (ring.state, ring.waiting_trans_ack) = (State::Operational, false);
            ring.members.insert(me);
            ring.assume_transit_of_new_nodes();
            ring.reported_transit().as_millis()
        };
        assert_eq!([3000, 12_100].map(assumed), [1500, 3000]);
    }
}
