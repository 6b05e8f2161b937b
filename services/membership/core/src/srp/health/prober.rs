//! The state of probing: the pings in flight, this node's records, and the latest reports of the others.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{delay::Delay, packet::Report, record::Record, verdict::Matrix};

/// A node that is silent for longer is down rather than sick.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A node that takes part in probing.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) record: Record,
    /// The round trip of its latest pong.
    pub(super) round_trip: Option<Duration>,
    /// Its latest report, and until when that counts.
    pub(super) report: Option<(Report, Instant)>,
    pub(super) delay: Option<Delay>,
    /// The round trip to its successor, as it last reported.
    pub(super) to_successor: Duration,
    /// Send time of the latest ping that the peer has acknowledged.
    last_acked: Option<Instant>,
}

/// One ping to all peers.
#[derive(Debug)]
struct Round {
    number: u32,
    sent: Instant,
    /// The deadline for each peer's pong; `None` once it has come.
    awaited: BTreeMap<NodeId, Option<Instant>>,
}

#[derive(Debug, Default)]
pub(super) struct Prober {
    pub(super) peers: BTreeMap<NodeId, Peer>,
    rounds: VecDeque<Round>,
    /// The recent pings by number, so that a pong is measured after its deadline too.
    sent: VecDeque<(u32, Instant)>,
    number: u32,
}

impl Prober {
    /// Begins a round, and returns the number of its ping.
    pub(super) fn begin_round(&mut self, now: Instant, deadlines: Vec<(NodeId, Instant)>) -> u32 {
        self.number = self.number.wrapping_add(1);
        let awaited = deadlines.into_iter().map(|(node, deadline)| (node, Some(deadline))).collect();
        self.rounds.push_back(Round { number: self.number, sent: now, awaited });
        self.sent.drain(..self.sent.partition_point(|(_, at)| *at + SILENCE_MAX < now));
        self.sent.push_back((self.number, now));
        self.number
    }

    /// Returns whether the pong has met its deadline.
    pub(super) fn take_pong(&mut self, now: Instant, from: NodeId, number: u32) -> bool {
        let Some(round) = self.rounds.iter_mut().find(|round| round.number == number) else { return false };
        self.peers.entry(from).and_modify(|peer| peer.round_trip = Some(now - round.sent));
        round.awaited.get_mut(&from).is_some_and(|awaited| {
            awaited.take_if(|deadline| now <= *deadline);
            awaited.is_none()
        })
    }

    /// The round trip of a pong; `None` if it is duplicated, reordered or too old.
    pub(super) fn measure(&mut self, now: Instant, from: NodeId, number: u32) -> Option<Duration> {
        let &(_, sent) = self.sent.iter().rev().find(|(ping, _)| *ping == number)?;
        let peer = self.peers.get_mut(&from).filter(|peer| peer.last_acked < Some(sent))?;
        peer.last_acked = Some(sent);
        Some(now - sent)
    }

    /// Records the rounds that are complete or overdue, oldest first.
    pub(super) fn close_rounds(&mut self, now: Instant) {
        let is_over = |round: &Round| round.awaited.values().flatten().all(|deadline| *deadline <= now);
        while self.rounds.front().is_some_and(is_over) {
            for (node, awaited) in self.rounds.pop_front().into_iter().flat_map(|round| round.awaited) {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.record.push(awaited.is_some());
                }
            }
        }
    }

    /// Counts the latest `probes` to these nodes, and those in flight, as acknowledged.
    pub(super) fn forgive(&mut self, nodes: &BTreeSet<NodeId>, probes: u32) {
        for node in nodes {
            self.peers.entry(*node).and_modify(|peer| peer.record.forgive(probes));
            for round in &mut self.rounds {
                round.awaited.entry(*node).and_modify(|awaited| *awaited = None);
            }
        }
    }

    /// Probing ends, and its records with it.
    pub(super) fn reset(&mut self) {
        self.rounds.clear();
        self.peers.values_mut().for_each(|peer| (peer.record, peer.round_trip) = (Record::default(), None));
    }

    pub(super) fn record(&self, node: NodeId) -> Record {
        self.peers.get(&node).map(|peer| peer.record).unwrap_or_default()
    }

    pub(super) fn report(&self, now: Instant, node: NodeId) -> Option<&Report> {
        let (report, until) = self.peers.get(&node)?.report.as_ref()?;
        (now < *until).then_some(report)
    }

    /// Whether a ping from this node arrived recently. A lossy node's pings have gaps.
    pub(super) fn has_recent_ping(&self, now: Instant, node: NodeId) -> bool {
        let report = self.peers.get(&node).and_then(|peer| peer.report.as_ref());
        report.is_some_and(|(_, until)| now < *until + SILENCE_MAX)
    }

    pub(super) fn matrix(&self, now: Instant, me: NodeId) -> Matrix {
        let mut matrix = Matrix::default();
        for (&node, peer) in &self.peers {
            matrix.0.insert((me, node), peer.record);
            let report = self.report(now, node).into_iter().flatten();
            matrix.0.extend(report.map(|(&observed, seen)| ((node, observed), seen.record)));
        }
        matrix
    }
}
