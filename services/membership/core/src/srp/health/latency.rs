//! Tolerance of slow links: measures the delay to each node, and derives the probes' deadlines and the token's transit time.
//!
//! Time in which either process was not scheduled is subtracted, so a starved node does not pass for a distant one.

use std::time::{Duration, Instant};

use quorate_types::NodeId;

use super::{
    delay::{Delay, ENTRY_MAX},
    packet::Timing,
};
use crate::srp::{Pace, Ring, State};

/// A timer may be this late on an idle host.
const TIMER_SLACK: Duration = Duration::from_millis(2);

impl Ring {
    /// Records for how long a timer has been overdue: datagrams may have waited in the socket for as long.
    pub(in crate::srp) fn measure_pause(&mut self, now: Instant) {
        let late = self.timers.next().map_or(Duration::ZERO, |due| now.saturating_duration_since(due));
        if late > TIMER_SLACK && late > self.recent_pause(now) {
            self.health.pause = Some((late, now + self.probe_interval()));
        }
    }

    fn recent_pause(&self, now: Instant) -> Duration {
        self.health.pause.filter(|(_, until)| now < *until).map_or(Duration::ZERO, |(length, _)| length)
    }

    /// The nodes that the token visits, or may visit in the forming ring.
    fn route(&self) -> Vec<NodeId> {
        let mut nodes = self.concerned();
        if matches!(self.state, State::Gather(_)) {
            nodes.retain(|&node| !self.is_quarantined(node));
        }
        nodes
    }

    /// The contents of this node's pongs.
    pub(super) fn own_timing(&self) -> Timing {
        let nodes = self.route();
        let next = nodes.iter().find(|node| **node > self.me).or(nodes.first());
        let to_successor = next.map_or(Duration::ZERO, |&next| self.delay_to(next));
        Timing { pause: self.recent_pause(self.now()), to_successor }
    }

    pub(super) fn handle_pong(&mut self, from: NodeId, number: u32, timing: Timing) {
        let now = self.now();
        let is_in_time = self.health.prober.take_pong(now, from, number);
        let Some(round_trip) = self.health.prober.measure(now, from, number) else { return };
        let sample = round_trip.saturating_sub(timing.pause + self.recent_pause(now));
        let (before, notice) = (self.delay_to(from), self.entry_max(from)..self.round_trip_max());
        let Some(peer) = self.health.prober.peers.get_mut(&from) else { return };
        // A longer delay is recorded too: a member whose vote is needed stays, and the timers must allow for it.
        peer.delay.get_or_insert(Delay::new(now)).add(now, sample, notice);
        let reported = std::mem::replace(&mut peer.to_successor, timing.to_successor);
        let delay = self.delay_to(from);
        if delay > before && !is_in_time && round_trip <= self.round_trip_limit(from) {
            // The deadlines of the latest probes were set for a shorter delay.
            self.health.prober.forgive(&[from].into(), super::WINDOW);
        }
        if delay != before || reported != timing.to_successor {
            self.follow_delay();
        }
    }

    /// Called periodically: keeps measuring while timers are stretched, so that they shrink again.
    pub(in crate::srp) fn refresh_delay(&mut self) {
        if self.pace.transit.is_zero() {
            return;
        }
        let is_due = |&node: &NodeId| self.estimate(node).is_some_and(|it| it.needs_sample(self.now()));
        if self.members.iter().any(is_due) {
            self.note_degradation();
        }
        self.follow_delay();
    }

    /// The longest tolerated round trip. While a node is absent, it is at most half of the longest token timeout: no knet link
    /// comes up above that, so a slower member would miss all probes to a returning node, and keep it in quarantine.
    fn round_trip_max(&self) -> Duration {
        let most = Pace::transit_max(&self.params);
        if self.members.len() >= self.params.nodes { most } else { most.min(self.params.token_max() / 2) }
    }

    fn estimate(&self, node: NodeId) -> Option<&Delay> {
        self.health.prober.peers.get(&node)?.delay.as_ref()
    }

    /// The round trip to a node; zero if the fast timers have room for it.
    fn delay_to(&self, node: NodeId) -> Duration {
        let peak = self.estimate(node).map_or(Duration::ZERO, Delay::peak);
        if peak > Pace::fast(&self.params).token_retransmit / 2 { peak } else { Duration::ZERO }
    }

    /// The round trips to the nodes that have responded lately, whether they are members or not.
    fn fresh_delays(&self) -> impl Iterator<Item = (Duration, NodeId)> {
        self.health.prober.peers.iter().filter_map(|(&node, peer)| {
            peer.delay.filter(|delay| delay.is_fresh(self.now())).map(|delay| (delay.peak(), node))
        })
    }

    /// For how much longer probing must go on, so that the pongs of slow links are recorded.
    pub(super) fn longest_delay(&self) -> Duration {
        self.fresh_delays()
            .max()
            .map_or(Duration::ZERO, |(_, node)| self.delay_to(node).min(self.round_trip_max()))
    }

    /// The nodes on slow links that wait to enter this quorate ring and fit into it, with their delays. Lower ids come first.
    fn waiting(&self) -> Vec<(NodeId, Duration)> {
        let outside = self.fresh_delays().filter(|(_, node)| !self.members.contains(node));
        let mut waiting: Vec<_> = outside.map(|(_, node)| (node, self.delay_to(node))).collect();
        waiting.retain(|(_, delay)| !delay.is_zero() && *delay <= self.round_trip_max());
        if waiting.is_empty() || !self.may_quarantine() {
            return Vec::new();
        }
        // If most members are far from this node, that part of a delay is due to its own link, and adds nothing.
        let mut to_members: Vec<_> = self.members.iter().map(|&member| self.delay_to(member)).collect();
        to_members.sort_unstable();
        let own = to_members.get(to_members.len() / 2).copied().unwrap_or_default();
        let nodes = self.route();
        let mut room = Pace::transit_max(&self.params).saturating_sub(self.transit_among(&nodes));
        waiting.retain(|(node, delay)| {
            let added = if nodes.contains(node) { Duration::ZERO } else { delay.saturating_sub(own) };
            let left = room.checked_sub(added);
            room = left.unwrap_or(room);
            left.is_some()
        });
        waiting
    }

    /// The longest round trip with which a node enters at once. Nodes that enter together share [`ENTRY_MAX`].
    fn entry_max(&self, node: NodeId) -> Duration {
        let sharing = if self.members.contains(&node) { 1 } else { self.waiting().len().max(1) };
        ENTRY_MAX / u32::try_from(sharing).unwrap_or(u32::MAX)
    }

    /// The time per rotation that the token spends on slow links: half of each node's round trip to its successor, and at least
    /// the longest round trip.
    fn transit_among(&self, nodes: &[NodeId]) -> Duration {
        let peers = nodes.iter().filter_map(|node| self.health.prober.peers.get(node));
        let hops = peers.map(|peer| peer.to_successor).sum::<Duration>() + self.own_timing().to_successor;
        nodes.iter().map(|&node| self.delay_to(node)).fold(hops / 2, Duration::max)
    }

    /// The transit time of the nodes concerned. Nodes that wait to enter with more than [`ENTRY_MAX`] in total count already.
    pub(in crate::srp) fn transit(&self) -> Duration {
        let transit = self.transit_among(&self.route());
        let waiting: Duration = self.waiting().into_iter().map(|(_, delay)| delay).sum();
        match self.state {
            _ if waiting <= ENTRY_MAX => transit,
            State::Operational => transit + waiting,
            // They are among the nodes concerned.
            _ => transit.max(waiting),
        }
    }

    /// The longest round trip to this node that the ring has room for. If the delays add up to too much, the longest ones
    /// exceed it.
    fn round_trip_room(&self, node: NodeId) -> Duration {
        if self.delay_to(node).is_zero() {
            return self.round_trip_max();
        }
        let nodes = self.route();
        if !nodes.contains(&node) && self.may_quarantine() && self.waiting().iter().all(|(it, _)| *it != node)
        {
            return Duration::ZERO;
        }
        let (transit, most) = (self.transit_among(&nodes), Pace::transit_max(&self.params));
        if transit <= most {
            return self.round_trip_max();
        }
        let longest = nodes.iter().map(|&it| self.delay_to(it)).max().unwrap_or_default();
        longest.mul_f64(most.div_duration_f64(transit)).min(self.round_trip_max())
    }

    /// A probe that takes longer is missed. A write takes a few rotations and a formation some 30, so entering the ring is harder
    /// than staying in it.
    pub(super) fn round_trip_limit(&self, node: NodeId) -> Duration {
        let (mut base, mut most) = (Pace::fast(&self.params).token_retransmit, self.round_trip_room(node));
        let is_settled = matches!(self.state, State::Operational) && !self.waiting_trans_ack;
        if !is_settled || !self.members.contains(&node) {
            let others = self.health.prober.peers.iter().filter(|(other, _)| **other != node);
            let fastest = others.filter_map(|(_, peer)| peer.round_trip).min().unwrap_or_default();
            base = (fastest * 2).clamp(base / 2, base);
            if !self.estimate(node).is_some_and(|delay| delay.is_announced(self.now())) {
                most = most.min(self.entry_max(node));
            }
        }
        (base + self.delay_to(node) * 2).min(most).max(base)
    }
}
