//! Quarantine: a healthy quorum expels a node that is too slow or too lossy for the token, and keeps it out until it recovers.
//!
//! Totem keeps every node that answers joins, however badly it passes the token, and believes its accusations. So while a ring
//! is in trouble, its nodes probe each other beside the token and exchange the results. A quiet ring on a LAN sends no probes.
//!
//! Expelling a node puts it on the failed list, and ignoring it is packet loss. Both may happen to Totem at any time, so no
//! safety property depends on a verdict. `docs/internals/feature-levels.md`, "Quarantine", has the thresholds.
//!
//! - `packet.rs`, `prober.rs`, `record.rs`: the probes and their results
//! - `delay.rs`, `latency.rs`: the measured delay, which extends the probes' deadlines and the ring's timers
//! - `verdict.rs`: who is sick, and who has recovered
//!
//! Differs: corosync has no quarantine. A ring with a node that does not probe has none either.

mod delay;
mod latency;
mod packet;
mod prober;
mod record;
mod verdict;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::NodeId;
use tracing::warn;

use self::{
    packet::{Body, Observation, Probe},
    prober::Prober,
    record::WINDOW,
    verdict::PROBES_MIN,
};
use super::{Destination, Drop, Pace, Reason, Ring, State, Votes, message::MembJoin, timer::Timer};

/// The largest cluster that probes. The cost grows with the square of its size.
const NODES_MAX: usize = 32;
/// All nodes together send one ping in this time at most. Nodes that share their CPUs or a link would otherwise miss probes
/// because of the probes, and never leave quarantine.
const PING_SPACING: Duration = Duration::from_micros(250);
/// For this many intervals, a sign of trouble keeps the probes going and a report counts.
const LINGER_INTERVALS: u32 = 5;
/// While all members receive this many bytes per second, probes are late because they queue behind messages.
const BUSY_BYTES_PER_SECOND: u128 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Health {
    prober: Prober,
    /// Until then this node has a reason of its own to probe.
    troubled_until: Option<Instant>,
    /// Until then another node has one.
    asked_until: Option<Instant>,
    /// This process has synchronized with all nodes at once, as `wait_for_all` requires.
    has_seen_all: bool,
    /// For how long this process was last not scheduled, and until when that affects probes.
    pause: Option<(Duration, Instant)>,
}

impl Ring {
    /// The votes, if this node takes part in probing.
    fn probing_votes(&self) -> Option<&Votes> {
        let votes = self.params.votes.as_ref()?;
        (self.params.fast_detection && (2..=NODES_MAX).contains(&votes.nodes().count())).then_some(votes)
    }

    /// The votes, if `nodes` may expel others and keep them out. A cluster of two only measures its delay.
    fn guarding_votes(&self, nodes: &BTreeSet<NodeId>) -> Option<&Votes> {
        let votes = self.probing_votes().filter(|votes| !votes.wait_for_all || self.health.has_seen_all)?;
        (votes.nodes().count() > 2 && nodes.iter().all(|&node| self.takes_probes(node))).then_some(votes)
    }

    /// Whether a node, which may be this one, takes part in probing.
    pub(super) fn takes_probes(&self, node: NodeId) -> bool {
        self.health.prober.peers.contains_key(&node) || node == self.me && self.probing_votes().is_some()
    }

    /// The members of the installed ring that have not failed or left since.
    fn remaining_members(&self) -> BTreeSet<NodeId> {
        self.members.difference(&self.failed_list).copied().collect()
    }

    /// Whether the ring may keep a node out: it is quorate without it, and all its members would do so.
    pub(super) fn may_quarantine(&self) -> bool {
        let members = self.remaining_members();
        self.guarding_votes(&members).is_some_and(|votes| votes.suffice(&members))
    }

    fn probe_interval(&self) -> Duration {
        let nodes = self.params.votes.as_ref().map_or(0, |votes| votes.nodes().count());
        let paths = u32::try_from(nodes * nodes.saturating_sub(1)).unwrap_or(u32::MAX);
        (Pace::fast(&self.params).token / WINDOW).max(PING_SPACING.saturating_mul(paths))
    }

    /// Adds the mark of a probing node to a join or a merge detect.
    pub(super) fn marked(&self, packet: Bytes) -> Bytes {
        if self.probing_votes().is_some() { packet::mark(&packet) } else { packet }
    }

    /// A join or a merge detect tells whether the program that now runs on its sender probes.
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

    /// The misses of an outage that is over must not add to the next ones.
    pub(super) fn forget_misses(&mut self, node: NodeId) {
        self.health.prober.peers.entry(node).and_modify(|peer| peer.record.forgive(WINDOW));
    }

    /// The members have not agreed to fast detection, and thus not to quarantine.
    pub(super) fn stop_probing_members(&mut self) {
        self.health.prober.peers.retain(|node, _| !self.members.contains(node));
    }

    /// The node list has changed, or a synchronization has ended.
    pub(super) fn update_health(&mut self) {
        let Some(votes) = &self.params.votes else { return self.health.prober.peers.clear() };
        self.health.prober.peers.retain(|node, _| votes.nodes().any(|it| it == *node));
        self.health.has_seen_all |=
            !self.waiting_trans_ack && votes.nodes().all(|node| self.members.contains(&node));
    }

    /// The token is late, the ring is changing, or a quarantined node wants to return.
    pub(super) fn note_trouble(&mut self) {
        self.health.troubled_until = self.start_probing();
    }

    /// Returns until when the probes go on. A ring with a member that does not probe sends none.
    fn start_probing(&mut self) -> Option<Instant> {
        self.probing_votes()?;
        if !self.members.difference(&self.failed_list).all(|&node| self.takes_probes(node)) {
            return None;
        }
        let interval = self.probe_interval();
        if !self.timers.is_set(Timer::Probe) {
            // All nodes notice trouble at the same time, and must not probe in one burst.
            let delay = self.chance.up_to(interval);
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
                    self.health.asked_until = self.start_probing();
                }
                // A disk that holds up the commit token holds up everybody, as a slow link does.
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

    /// All members have received this many more bytes.
    pub(super) fn note_throughput(&mut self, bytes: usize) {
        if self.timers.is_set(Timer::Probe) {
            let per_interval = BUSY_BYTES_PER_SECOND * self.probe_interval().as_micros() / 1_000_000;
            let intervals = u32::try_from(bytes as u128 / per_interval.max(1)).unwrap_or(u32::MAX);
            if intervals > 0 {
                self.health.prober.forgive(&self.members, intervals);
            }
        }
    }

    /// The probe timer: acts on the results so far, and sends the next ping while there is a reason.
    pub(super) fn probe(&mut self) {
        let now = self.now();
        self.health.prober.close_rounds(now);
        let urgent = self.is_troubled();
        if self.probing_votes().is_none()
            || !urgent && self.health.asked_until.is_none_or(|until| until <= now)
        {
            return self.health.prober.reset();
        }
        self.set_timer(Timer::Probe, self.probe_interval());
        self.judge();
        let prober = &self.health.prober;
        let observation =
            |node| Observation { record: prober.record(node), quarantined: self.is_quarantined(node) };
        let report: packet::Report = prober.peers.keys().map(|&node| (node, observation(node))).collect();
        let peers: Vec<NodeId> = report.keys().copied().collect();
        let deadlines = peers.iter().map(|&node| (node, now + self.round_trip_limit(node))).collect();
        let number = self.health.prober.begin_round(now, deadlines);
        let ping = Probe { from: self.me, number, body: Body::Ping { urgent, report } }.encode();
        // Not to all: another configured node may run corosync.
        for peer in peers {
            self.send(Destination::Node(peer), ping.clone());
        }
    }

    fn is_troubled(&self) -> bool {
        let needs_watching = |(&node, peer): (&NodeId, &prober::Peer)| match self.members.contains(&node) {
            true => peer.record.recent_misses(WINDOW / 2) >= 2,
            false => self.is_quarantined(node) && peer.record.misses() < peer.record.count,
        };
        !matches!(self.state, State::Operational)
            || self.waiting_trans_ack
            || self.health.troubled_until.is_some_and(|until| self.now() < until)
            || self.health.prober.peers.iter().any(needs_watching)
    }

    /// Releases the nodes that have recovered, and expels the sick ones from the ring that runs or forms.
    fn judge(&mut self) {
        let matrix = self.health.prober.matrix(self.now(), self.me);
        for node in self.quarantined() {
            // After a single failure it returns before its own consensus timeout, and so needs no ring of its own.
            let probes = if self.backoff.has_failed_once(node) { PROBES_MIN } else { WINDOW };
            self.review_quarantine(node, matrix.has_recovered(node, &self.remaining_members(), probes));
        }
        let nodes: BTreeSet<NodeId> = match &self.state {
            State::Gather(_) => self.candidates().collect(),
            State::Commit(commit) if commit.awaits_disk() => return,
            State::Commit(commit) => commit.members().iter().copied().collect(),
            _ => self.ring_members().clone(),
        };
        let Some(votes) = self.guarding_votes(&nodes) else { return };
        let sick = matrix.sick(self.me, &nodes, votes);
        for &node in &sick {
            let (missed, limit) = (self.health.prober.record(node).misses(), self.round_trip_limit(node));
            warn!(me = %self.me, %node, missed, of = WINDOW, ?limit, "expelling a node that does not answer probes in time");
        }
        if !sick.is_empty() {
            self.failed_list.extend(sick);
            self.enter_gather(Reason::SickMember);
        }
    }

    /// Whether a join declares a node failed that answers this node's probes better than its sender does.
    pub(super) fn accuses_falsely(&self, join: &MembJoin) -> bool {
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

    /// Whether `observer` reports that it keeps `node` in quarantine. A quorate ring believes only its members.
    pub(super) fn is_quarantined_by(&self, observer: NodeId, node: NodeId) -> bool {
        if !self.members.contains(&observer) && self.may_quarantine() {
            return false;
        }
        let report = self.now.and_then(|now| self.health.prober.report(now, observer));
        report.and_then(|report| report.get(&node)).is_some_and(|seen| seen.quarantined)
    }

    /// The quarantined nodes that are still heard. That includes this node, if others report it.
    pub(super) fn quarantined_and_alive(&self) -> Vec<NodeId> {
        let prober = &self.health.prober;
        let is_heard = |node: &NodeId| self.now.is_some_and(|now| prober.was_heard(now, *node));
        let mut nodes: Vec<NodeId> = self.quarantined().into_iter().filter(is_heard).collect();
        let names_me = |(&node, peer): (&NodeId, &prober::Peer)| {
            let seen = peer.report.as_ref().and_then(|(report, _)| report.get(&self.me));
            !self.members.contains(&node) && is_heard(&node) && seen.is_some_and(|seen| seen.quarantined)
        };
        nodes.extend(prober.peers.iter().any(names_me).then_some(self.me));
        nodes
    }
}
