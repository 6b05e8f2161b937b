//! A model of `corosync-qnetd` for one cluster: the real wire protocol, without TLS or heuristics.
//!
//! Both algorithms wait while connected nodes disagree about a ring. `ffsplit` then refuses the losers, and grants its vote
//! when they have replied. `lms` decides for each client separately, and retries a waiting one every quarter heartbeat. The
//! server stores nothing. Source: corosync-qdevice(8), "Model net algorithms".

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use qdevice_core::{
    Algorithm, ErrorCode, Frames, Kind, Message,
    message::{ListKind, VoteResult},
};
use quorate_types::{NodeId, RingId};

use crate::event::SimTime;

/// The clients' heartbeat with the default `quorum.device.timeout`.
pub const HEARTBEAT: Duration = Duration::from_secs(8);
/// The server drops a client that is silent for this long.
pub const DEAD_AFTER: Duration = Duration::from_secs(12);

/// A TCP connection: the client's node, and a number that the node never reuses.
pub type Socket = (NodeId, u64);

/// An event on a connection, in either direction.
#[derive(Debug, Clone)]
pub enum Segment {
    /// The client connects, or the server accepts.
    Open,
    /// One message.
    Data(Bytes),
    /// The connection is closed or reset.
    Close,
}

#[derive(Debug, Default)]
struct Peer {
    heard: SimTime,
    is_registered: bool,
    ring: Option<RingId>,
    members: Vec<NodeId>,
    /// `ffsplit`: the sequence number of a refusal that has no reply yet.
    refusal: Option<u32>,
    /// `lms`: the last decision.
    answer: Option<VoteResult>,
    /// `lms`: when to decide again.
    retry: Option<SimTime>,
}

/// The server process.
#[derive(Debug)]
pub(crate) struct Qnetd {
    algorithm: Algorithm,
    configured: usize,
    peers: BTreeMap<Socket, Peer>,
    /// `ffsplit`: the partition that was chosen last, and whether its grants are still to be sent.
    chosen: Vec<NodeId>,
    owes_grants: bool,
    seq: u32,
    pub(crate) outbox: Vec<(Socket, Segment)>,
}

impl Qnetd {
    pub(crate) fn new(algorithm: Algorithm, configured: usize) -> Self {
        let (peers, chosen, outbox) = Default::default();
        Self { algorithm, configured, peers, chosen, owes_grants: false, seq: 0, outbox }
    }

    pub(crate) fn sockets(&self) -> Vec<Socket> {
        self.peers.keys().copied().collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<SimTime> {
        self.peers.values().flat_map(|peer| peer.retry.into_iter().chain([peer.heard + DEAD_AFTER])).min()
    }

    pub(crate) fn tick(&mut self, now: SimTime) {
        for socket in self.sockets() {
            let peer = &self.peers[&socket];
            if peer.heard + DEAD_AFTER <= now {
                self.outbox.push((socket, Segment::Close));
                self.disconnect(socket);
            } else if peer.retry.is_some_and(|at| at <= now) {
                let answer = self.decide_lms(now, socket);
                if answer != VoteResult::WaitForReply {
                    self.send_vote(socket, answer);
                }
            }
        }
    }

    pub(crate) fn receive(&mut self, now: SimTime, socket: Socket, segment: Segment) {
        match segment {
            Segment::Open => {
                self.peers.insert(socket, Peer { heard: now, ..Peer::default() });
                self.outbox.push((socket, Segment::Open));
            }
            Segment::Close => self.disconnect(socket),
            Segment::Data(_) if !self.peers.contains_key(&socket) => {
                self.outbox.push((socket, Segment::Close))
            }
            Segment::Data(bytes) => {
                let mut frames = Frames::new();
                frames.put(&bytes);
                let (kind, fields) = frames.next_message().ok().flatten().expect("a segment is one message");
                self.request(
                    now,
                    socket,
                    &Message::from_wire(kind, &fields).expect("the client's message is valid"),
                );
            }
        }
    }

    fn request(&mut self, now: SimTime, socket: Socket, request: &Message) {
        self.peer(socket).heard = now;
        let reply = |kind| Message { seq: request.seq, ..Message::new(kind) };
        match request.kind {
            Kind::Preinit => self.send(socket, &reply(Kind::PreinitReply)),
            Kind::EchoRequest => self.send(socket, &reply(Kind::EchoReply)),
            Kind::Init => {
                let is_duplicate = self.clients().any(|(other, _)| other.0 == socket.0);
                let peer = self.peer(socket);
                (peer.is_registered, peer.ring) = (!is_duplicate, request.ring);
                let error = is_duplicate.then_some(ErrorCode::DUPLICATE_NODE_ID);
                self.send(socket, &Message { error, ..reply(Kind::InitReply) });
            }
            Kind::NodeList => {
                let is_membership = request.list == Some(ListKind::Membership);
                if is_membership {
                    let peer = self.peer(socket);
                    (peer.ring, peer.members) =
                        (request.ring, request.nodes.iter().map(|it| it.node).collect());
                }
                let vote = match (self.algorithm, request.list) {
                    (Algorithm::Lms, Some(ListKind::Membership | ListKind::Quorum)) => {
                        self.decide_lms(now, socket)
                    }
                    _ if is_membership => VoteResult::WaitForReply,
                    _ => VoteResult::NoChange,
                };
                let (list, ring) = (request.list, self.peers[&socket].ring);
                self.send(socket, &Message { list, ring, vote: Some(vote), ..reply(Kind::NodeListReply) });
                if is_membership {
                    self.decide_ffsplit();
                }
            }
            Kind::VoteInfoReply => {
                self.peer(socket).refusal.take_if(|seq| Some(*seq) == request.seq);
                self.grant();
            }
            _ => {}
        }
    }

    fn disconnect(&mut self, socket: Socket) {
        if self.peers.remove(&socket).is_some_and(|peer| peer.is_registered) {
            self.decide_ffsplit();
        }
    }

    fn peer(&mut self, socket: Socket) -> &mut Peer {
        self.peers.get_mut(&socket).expect("the connection is open")
    }

    fn clients(&self) -> impl Iterator<Item = (Socket, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.is_registered).map(|(socket, peer)| (*socket, peer))
    }

    fn clients_in(&self, ring: Option<RingId>) -> usize {
        self.clients().filter(|(_, peer)| peer.ring == ring).count()
    }

    /// Whether all clients that list this one, or that it lists, are in its ring.
    fn is_stable(&self, socket: Socket) -> bool {
        let own = &self.peers[&socket];
        self.clients().all(|(other, peer)| {
            peer.ring == own.ring || !(own.members.contains(&other.0) || peer.members.contains(&socket.0))
        })
    }

    fn decide_ffsplit(&mut self) {
        self.owes_grants = self.algorithm == Algorithm::Ffsplit
            && self.clients().all(|(socket, peer)| !peer.members.is_empty() && self.is_stable(socket));
        if !self.owes_grants {
            return;
        }
        let eligible = self.clients().filter(|(_, peer)| 2 * peer.members.len() >= self.configured);
        let best = eligible.max_by_key(|((node, _), peer)| {
            (peer.members.len(), self.clients_in(peer.ring), self.chosen.contains(node), Reverse(*node))
        });
        self.chosen = best.map(|(_, peer)| peer.members.clone()).unwrap_or_default();
        for socket in Vec::from_iter(self.clients().map(|(socket, _)| socket)) {
            let refusal =
                (!self.chosen.contains(&socket.0)).then(|| self.send_vote(socket, VoteResult::Nack));
            self.peer(socket).refusal = refusal;
        }
        self.grant();
    }

    fn grant(&mut self) {
        if self.clients().any(|(_, peer)| peer.refusal.is_some()) || !std::mem::take(&mut self.owes_grants) {
            return;
        }
        let winners =
            self.clients().filter(|(_, peer)| !peer.members.is_empty() && peer.members == self.chosen);
        for socket in Vec::from_iter(winners.map(|(socket, _)| socket)) {
            self.send_vote(socket, VoteResult::Ack);
        }
    }

    fn decide_lms(&mut self, now: SimTime, socket: Socket) -> VoteResult {
        let own = &self.peers[&socket];
        let best =
            self.clients().max_by_key(|((node, _), peer)| (self.clients_in(peer.ring), Reverse(*node)));
        let is_taken =
            self.clients().any(|(_, peer)| peer.ring != own.ring && peer.answer == Some(VoteResult::Ack));
        let answer = match best {
            _ if !self.is_stable(socket) => VoteResult::WaitForReply,
            // A new client never takes the vote from another partition, and stays new.
            _ if own.answer.is_none() && is_taken => return VoteResult::Nack,
            Some((_, best)) if best.ring == own.ring => VoteResult::Ack,
            _ => VoteResult::Nack,
        };
        let peer = self.peer(socket);
        (peer.answer, peer.retry) =
            (Some(answer), (answer == VoteResult::WaitForReply).then(|| now + HEARTBEAT / 4));
        answer
    }

    fn send_vote(&mut self, socket: Socket, vote: VoteResult) -> u32 {
        self.seq += 1;
        let (seq, ring) = (Some(self.seq), self.peers[&socket].ring);
        self.send(socket, &Message { seq, ring, vote: Some(vote), ..Message::new(Kind::VoteInfo) });
        self.seq
    }

    fn send(&mut self, socket: Socket, message: &Message) {
        self.outbox.push((socket, Segment::Data(message.to_wire())));
    }
}
