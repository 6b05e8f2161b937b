//! Quarantine: a healthy quorum expels a node that is too slow or too lossy for the token, and keeps it out until it recovers.
//!
//! Totem retains any node that responds to joins, however badly it forwards the token, and accepts its failed list. While a ring
//! is degraded, its nodes therefore probe each other out of band and exchange the results. A stable ring on a LAN sends no probes.
//!
//! Expelling a node adds it to the failed list, and ignoring it is equivalent to packet loss. Totem tolerates both at any time, so no
//! safety property depends on a verdict. `services/membership/core/README.md`, "Quarantine", has the thresholds.
//!
//! - `packet.rs`, `prober.rs`, `record.rs`: the probes and their results
//! - `delay.rs`, `latency.rs`: the measured delay, which extends the probes' deadlines and the ring's timers
//! - `rotations.rs`: its substitute in a ring that does not probe
//! - `entry.rs`: the entry of distant nodes that no quarantine holds back
//! - `verdict.rs`: the classification of nodes as sick or recovered
//!
//! Differs: corosync has no quarantine. A ring with a node that does not probe has none either.

mod delay;
mod entry;
mod latency;
mod packet;
mod prober;
mod record;
mod rotations;
mod verdict;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::NodeId;
use tracing::warn;

use self::{
    entry::Entry,
    packet::{Body, Observation, Probe},
    prober::Prober,
    record::WINDOW,
    rotations::Rotations,
    verdict::PROBES_MIN,
};
use super::{Destination, Drop, Pace, Reason, Ring, State, Votes, message::MembJoin, timer::Timer};

/// The largest cluster that probes. The cost grows with the square of its size.
const NODES_MAX: usize = 32;
/// Minimum interval between pings, cluster-wide. Without it, nodes that share CPUs or a link would miss probes because of the
/// probing load, and never leave quarantine.
const PING_SPACING: Duration = Duration::from_micros(250);
/// Probe intervals for which probing continues after a symptom, and for which a report stays valid.
const LINGER_INTERVALS: u32 = 5;
/// Above this throughput to all members, late probes are attributed to queueing behind messages.
const BUSY_BYTES_PER_SECOND: u128 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Health {
    prober: Prober,
    rotations: Rotations,
    entry: Entry,
    /// The end of the probing that a local symptom has triggered.
    degraded_until: Option<Instant>,
    /// The end of the probing that another node's urgent ping has requested.
    requested_until: Option<Instant>,
    /// This process has synchronized with all nodes at once, as `wait_for_all` requires.
    has_seen_all: bool,
    /// The duration of the last scheduling pause of this process, and the end of its effect on probes.
    pause: Option<(Duration, Instant)>,
}

impl Ring {
    /// The votes, if this node takes part in probing.
    fn probing_votes(&self) -> Option<&Votes> {
        let votes = self.params.votes.as_ref()?;
        (self.params.fast_detection && (2..=NODES_MAX).contains(&votes.nodes().count())).then_some(votes)
    }

    /// The votes, if `nodes` may quarantine others. A two-node cluster only measures its delay.
    fn quarantine_votes(&self, nodes: &BTreeSet<NodeId>) -> Option<&Votes> {
        let votes = self.probing_votes().filter(|votes| !votes.wait_for_all || self.health.has_seen_all)?;
        (votes.nodes().count() > 2 && nodes.iter().all(|&node| self.supports_probes(node))).then_some(votes)
    }

    /// Whether a node, which may be this one, takes part in probing.
    pub(super) fn supports_probes(&self, node: NodeId) -> bool {
        self.health.prober.peers.contains_key(&node) || node == self.me && self.probing_votes().is_some()
    }

    /// The members of the installed ring that have not failed or left since.
    fn remaining_members(&self) -> BTreeSet<NodeId> {
        self.members.difference(&self.failed_list).copied().collect()
    }

    /// Whether the ring may quarantine a node: it is quorate without it, and all its members support quarantine.
    pub(super) fn may_quarantine(&self) -> bool {
        let members = self.remaining_members();
        self.quarantine_votes(&members).is_some_and(|votes| votes.suffice(&members))
    }

    fn probe_interval(&self) -> Duration {
        let nodes = self.params.votes.as_ref().map_or(0, |votes| votes.nodes().count());
        let paths = u32::try_from(nodes * nodes.saturating_sub(1)).unwrap_or(u32::MAX);
        (Pace::fast(&self.params).token / WINDOW).max(PING_SPACING.saturating_mul(paths))
    }

    /// Adds the probing capability marker to a join or a merge detect.
    pub(super) fn marked(&self, packet: Bytes) -> Bytes {
        if self.probing_votes().is_some() { packet::mark(&packet) } else { packet }
    }

    /// Records from a join or a merge detect whether its sender supports probing.
    pub(super) fn note_mark(&mut self, from: NodeId, packet: &[u8]) {
        if packet::is_marked(packet) {
            self.add_peer(from);
        } else {
            self.health.prober.peers.remove(&from);
        }
    }

    fn add_peer(&mut self, node: NodeId) {
        if node != self.me && self.probing_votes().is_some_and(|votes| votes.nodes().any(|it| it == node)) {
            self.health.prober.peers.entry(node).or_default();
        }
    }

    /// Whether the path to a node has recently lost or delayed a probe.
    pub(super) fn has_missed_probes(&self, node: NodeId) -> bool {
        self.health.prober.record(node).misses() > 0
    }

    /// Clears the misses of a past outage, so that they do not count toward the next one.
    pub(super) fn clear_misses(&mut self, node: NodeId) {
        self.health.prober.peers.entry(node).and_modify(|peer| peer.record.forgive(WINDOW));
    }

    /// Stops probing the members, which have not negotiated fast detection and therefore do not support quarantine.
    pub(super) fn stop_probing_members(&mut self) {
        self.health.prober.peers.retain(|node, _| !self.members.contains(node));
    }

    /// Updates the peers after a change of the node list, or at the end of a synchronization.
    pub(super) fn update_health(&mut self) {
        self.prepare_for_entries();
        let Some(votes) = &self.params.votes else { return self.health.prober.peers.clear() };
        self.health.prober.peers.retain(|node, _| votes.nodes().any(|it| it == *node));
        self.health.has_seen_all |=
            !self.waiting_trans_ack && votes.nodes().all(|node| self.members.contains(&node));
    }

    /// Starts probing because the token is late, the ring is changing, or a quarantined node tries to rejoin.
    pub(super) fn note_degradation(&mut self) {
        self.health.degraded_until = self.start_probing();
    }

    /// Arms the probe timer, and returns when probing ends; `None` if a member does not support it.
    fn start_probing(&mut self) -> Option<Instant> {
        self.probing_votes()?;
        if !self.members.difference(&self.failed_list).all(|&node| self.supports_probes(node)) {
            return None;
        }
        let interval = self.probe_interval();
        if !self.timers.is_set(Timer::Probe) {
            // Jitter: all nodes see a symptom at the same time, and must not probe in one burst.
            let delay = self.rng.up_to(interval);
            self.set_timer(Timer::Probe, delay);
        }
        Some(self.now() + interval * LINGER_INTERVALS + self.longest_delay())
    }

    /// Handles the datagram if it is a probe, and returns whether it was.
    pub(super) fn handle_probe(&mut self, datagram: &[u8]) -> bool {
        if self.params.votes.is_none() || !packet::is_probe(datagram) {
            return false;
        }
        let Some(Probe { from, number, body }) = Probe::decode(datagram) else {
            self.drop_packet(Drop::Malformed);
            return true;
        };
        let now = self.now();
        match body {
            Body::Pong(timing) => self.handle_pong(from, number, timing),
            Body::Ping { urgent, report } => {
                self.add_peer(from);
                let until = now + self.probe_interval() * LINGER_INTERVALS;
                let Some(peer) = self.health.prober.peers.get_mut(&from) else { return true };
                peer.report = Some((report, until));
                if urgent {
                    self.health.requested_until = self.start_probing();
                }
                // A disk write that delays the commit token stalls the ring like a slow link, so it counts as a miss.
                if !matches!(&self.state, State::Commit(commit) if commit.awaits_disk()) {
                    self.send(
                        Destination::Node(from),
                        Probe { from: self.me, number, body: Body::Pong(self.own_timing()) }.encode(),
                    );
                }
            }
        }
        true
    }

    /// Accounts for bytes that all members have received, and discounts the misses that this load explains.
    pub(super) fn note_throughput(&mut self, bytes: usize) {
        if self.timers.is_set(Timer::Probe) {
            let per_interval = BUSY_BYTES_PER_SECOND * self.probe_interval().as_micros() / 1_000_000;
            let intervals = u32::try_from(bytes as u128 / per_interval.max(1)).unwrap_or(u32::MAX);
            if intervals > 0 {
                self.health.prober.forgive(&self.members, intervals);
            }
        }
    }

    /// Handles the probe timer: evaluates the results, and sends the next ping while the ring is degraded or a peer requests it.
    pub(super) fn probe(&mut self) {
        let now = self.now();
        self.health.prober.close_rounds(now);
        let urgent = self.is_degraded();
        if self.probing_votes().is_none()
            || !urgent && self.health.requested_until.is_none_or(|until| until <= now)
        {
            return self.health.prober.reset();
        }
        self.set_timer(Timer::Probe, self.probe_interval());
        self.evaluate_probes();
        let prober = &self.health.prober;
        let observation =
            |node| Observation { record: prober.record(node), quarantined: self.is_quarantined(node) };
        let report: packet::Report = prober.peers.keys().map(|&node| (node, observation(node))).collect();
        let peers: Vec<NodeId> = report.keys().copied().collect();
        let deadlines = peers.iter().map(|&node| (node, now + self.round_trip_limit(node))).collect();
        let number = self.health.prober.begin_round(now, deadlines);
        let ping = Probe { from: self.me, number, body: Body::Ping { urgent, report } }.encode();
        // Unicast, because another configured node may run corosync.
        for peer in peers {
            self.send(Destination::Node(peer), ping.clone());
        }
    }

    fn is_degraded(&self) -> bool {
        let needs_probing = |(&node, peer): (&NodeId, &prober::Peer)| match self.members.contains(&node) {
            true => peer.record.recent_misses(WINDOW / 2) >= 2,
            false => self.is_quarantined(node) && peer.record.misses() < peer.record.count,
        };
        !matches!(self.state, State::Operational)
            || self.waiting_trans_ack
            || self.health.degraded_until.is_some_and(|until| self.now() < until)
            || self.health.prober.peers.iter().any(needs_probing)
    }

    /// Releases recovered nodes from quarantine, and expels sick ones from the current or forming ring.
    fn evaluate_probes(&mut self) {
        let matrix = self.health.prober.matrix(self.now(), self.me);
        for node in self.quarantined() {
            // After a single failure, fewer probes suffice, so that it rejoins before its consensus timeout and forms no singleton ring.
            let probes = if self.backoff.has_failed_once(node) { PROBES_MIN } else { WINDOW };
            self.review_quarantine(node, matrix.has_recovered(node, &self.remaining_members(), probes));
        }
        let nodes: BTreeSet<NodeId> = match &self.state {
            State::Gather(_) => self.candidates().collect(),
            State::Commit(commit) if commit.awaits_disk() => return,
            State::Commit(commit) => commit.members().iter().copied().collect(),
            _ => self.ring_members().clone(),
        };
        let Some(votes) = self.quarantine_votes(&nodes) else { return };
        let sick = matrix.sick(self.me, &nodes, votes);
        for &node in &sick {
            let (missed, limit) = (self.health.prober.record(node).misses(), self.round_trip_limit(node));
            warn!(me = %self.me, %node, missed, of = WINDOW, ?limit, "expelling a node that does not respond to probes in time");
        }
        if !sick.is_empty() {
            self.failed_list.extend(sick);
            self.enter_gather(Reason::SickMember);
        }
    }

    /// Whether a join's failed list has a node that misses fewer of this node's probes than the join's sender.
    pub(super) fn suspects_healthier_node(&self, join: &MembJoin) -> bool {
        let (from, prober) = (join.system_from, &self.health.prober);
        let is_healthier = |&node: &NodeId| {
            let record = prober.record(node);
            !self.failed_list.contains(&node)
                && !self.is_quarantined_by(from, node)
                && record.count >= PROBES_MIN
                && record.recent_misses(PROBES_MIN) == 0
                && record.misses() < prober.record(from).misses()
        };
        !join.is_leave() && !join.failed_list.contains(&self.me) && join.failed_list.iter().any(is_healthier)
    }

    /// Whether `observer` reports `node` as quarantined. A quorate ring accepts such reports only from its members.
    pub(super) fn is_quarantined_by(&self, observer: NodeId, node: NodeId) -> bool {
        if !self.members.contains(&observer) && self.may_quarantine() {
            return false;
        }
        let report = self.now.and_then(|now| self.health.prober.report(now, observer));
        report.and_then(|report| report.get(&node)).is_some_and(|seen| seen.quarantined)
    }

    /// The quarantined nodes from which probes still arrive. Includes this node if others report it as quarantined.
    pub(super) fn quarantined_and_alive(&self) -> Vec<NodeId> {
        let prober = &self.health.prober;
        let is_alive = |node: &NodeId| self.now.is_some_and(|now| prober.has_recent_ping(now, *node));
        let mut nodes: Vec<NodeId> = self.quarantined().into_iter().filter(is_alive).collect();
        let reports_me = |(&node, peer): (&NodeId, &prober::Peer)| {
            let seen = peer.report.as_ref().and_then(|(report, _)| report.get(&self.me));
            !self.members.contains(&node) && is_alive(&node) && seen.is_some_and(|seen| seen.quarantined)
        };
        nodes.extend(prober.peers.iter().any(reports_me).then_some(self.me));
        nodes
    }
}
