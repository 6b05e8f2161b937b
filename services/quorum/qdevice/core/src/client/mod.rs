//! The client's state machine: it connects, registers this node, reports its ring, and outputs the server's vote.

mod lease;
mod opening;
mod tenure;
mod verdict;

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};
use tracing::{debug, info, warn};

pub use self::tenure::Tenure;
use self::{lease::Lease, opening::Opening, tenure::Held, verdict::Verdict};
use crate::{
    Config, Frames, Input, NodeState, Output, Vote,
    message::{Kind, ListKind, ListedNode, Message},
};

/// Initial reconnect backoff, which doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// Maximum backoff, which bounds the delay until a client reconnects to a restarted server.
const BACKOFF_MAX: Duration = Duration::from_secs(8);

/// The state of the connection.
#[derive(Debug, Clone)]
enum Phase {
    /// This node has no ring.
    Idle,
    /// The ring could not write even with the vote. `was_refused` is the server's last decision on that ring.
    Standby { was_refused: bool },
    /// The last attempt failed, and is retried at `until`.
    Backoff { until: Instant },
    /// A connection is being established.
    Opening(Opening),
    /// The server has accepted this node.
    Joined(Joined),
}

/// The state of an established connection.
#[derive(Debug, Clone)]
struct Joined {
    lease: Lease,
    verdict: Verdict,
    held: Option<Held>,
}

/// This node's current ring.
#[derive(Debug, Clone, PartialEq, Eq)]
struct View {
    ring: RingId,
    members: Vec<NodeId>,
    /// The previous ring had all nodes.
    follows_whole: bool,
}

/// The connection state, for status output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// This node has no ring.
    Idle,
    /// The client does not connect; see [`Input::Standby`].
    Standby,
    /// The client is connecting, or waiting to retry.
    Connecting,
    /// The server has accepted this node.
    Connected,
}

/// The client's status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// See [`State`].
    pub state: State,
    /// The effective vote.
    pub vote: Vote,
    /// The last connection error; empty while connected, and before the first failure.
    pub error: String,
    /// Whether the connection is encrypted.
    pub encrypted: bool,
}

/// The client of one node.
#[derive(Debug, Clone)]
pub struct Client {
    config: Config,
    phase: Phase,
    frames: Frames,
    seq: u32,
    view: Option<View>,
    quorum: Option<(bool, Vec<(NodeId, NodeState)>)>,
    /// The last vote that was output, and its ring.
    last_vote: Option<(RingId, Vote)>,
    failures: u32,
    tenures: u64,
    wants_standby: bool,
    error: String,
    encrypted: bool,
    outputs: VecDeque<Output>,
}

impl Client {
    /// A client without a connection.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            config,
            phase: Phase::Idle,
            frames: Frames::new(),
            seq: 0,
            view: None,
            quorum: None,
            last_vote: None,
            failures: 0,
            tenures: 0,
            wants_standby: false,
            error: String::new(),
            encrypted: false,
            outputs: VecDeque::new(),
        }
    }

    /// Handles an input. `now` is the client's only clock.
    pub fn handle_input(&mut self, now: Instant, input: Input) {
        match input {
            Input::Ring { ring, members } => {
                self.enter(now, View { ring, members, follows_whole: self.absent() == 0 });
            }
            Input::RingLost => self.leave(),
            Input::Quorum { quorate, nodes } => self.update_quorum(quorate, nodes),
            Input::Standby(is_wanted) => self.wants_standby = is_wanted,
            Input::Connected => self.begin_handshake(now),
            Input::Secured => self.secured(now),
            Input::Received(bytes) => self.receive(now, &bytes),
            Input::Closed { reason } => self.fail(now, reason),
            Input::Reconfigure(config) => self.reconfigure(now, config),
            Input::Timer => self.tick(now),
        }
        self.follow_standby(now);
        self.output_vote();
    }

    /// The next output to execute, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timer`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        match &self.phase {
            Phase::Idle | Phase::Standby { .. } => None,
            Phase::Backoff { until } => Some(*until),
            Phase::Opening(opening) => Some(opening.deadline),
            Phase::Joined(joined) => Some(joined.lease.deadline()),
        }
    }

    /// The effective vote for the current ring.
    #[must_use]
    pub fn vote(&self) -> Vote {
        match &self.phase {
            Phase::Joined(joined) => joined.verdict.vote(),
            Phase::Standby { was_refused: true } => Vote::Refused,
            _ => Vote::Unreachable,
        }
    }

    /// The current status.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let state = match self.phase {
            Phase::Idle => State::Idle,
            Phase::Standby { .. } => State::Standby,
            Phase::Backoff { .. } | Phase::Opening(_) => State::Connecting,
            Phase::Joined(_) => State::Connected,
        };
        Summary { state, vote: self.vote(), error: self.error.clone(), encrypted: self.encrypted }
    }

    fn enter(&mut self, now: Instant, view: View) {
        self.view = Some(view);
        match &mut self.phase {
            Phase::Idle | Phase::Standby { .. } | Phase::Backoff { .. } => self.open(now),
            // The ring is reported once the server has accepted this node.
            Phase::Opening(_) => {}
            Phase::Joined(joined) => {
                joined.verdict.forget_ring();
                self.follow_tenure(now, None);
                // The old vote must end before the report that may move it.
                self.output_vote();
                self.send_members();
            }
        }
    }

    fn leave(&mut self) {
        self.view = None;
        self.quorum = None;
        self.last_vote = None;
        if self.has_connection() {
            self.outputs.push_back(Output::Close);
        }
        self.reset(Phase::Idle);
    }

    fn has_connection(&self) -> bool {
        matches!(self.phase, Phase::Opening(_) | Phase::Joined(_))
    }

    /// Enters or leaves standby. A client with a tenure stays connected, because the ring may need it to write.
    fn follow_standby(&mut self, now: Instant) {
        match self.phase {
            Phase::Standby { .. } if !self.wants_standby => self.open(now),
            Phase::Idle | Phase::Standby { .. } => {}
            _ if self.wants_standby && self.tenure().is_none() => {
                let had_connection = self.has_connection();
                self.reset(Phase::Standby { was_refused: self.vote() == Vote::Refused });
                self.output_vote();
                self.outputs.extend(had_connection.then_some(Output::Close));
            }
            _ => {}
        }
    }

    fn reset(&mut self, phase: Phase) {
        self.phase = phase;
        self.frames.clear();
        self.encrypted = false;
    }

    /// Drops a failed connection. The vote ends at once, and a retry follows after the backoff.
    fn fail(&mut self, now: Instant, reason: String) {
        if !self.has_connection() {
            return;
        }
        if self.error != reason {
            warn!(
                host = self.config.host,
                port = self.config.port,
                reason,
                "no connection to the quorum device"
            );
        }
        self.error = reason;
        let backoff = BACKOFF_MIN.saturating_mul(1 << self.failures.min(10)).min(BACKOFF_MAX);
        self.failures = self.failures.saturating_add(1);
        self.reset(Phase::Backoff { until: now + backoff });
        self.output_vote();
        self.outputs.push_back(Output::Close);
    }

    fn reconfigure(&mut self, now: Instant, config: Config) {
        let is_new = config.needs_new_connection(&self.config);
        let nodes_changed = config.nodes != self.config.nodes;
        self.config = config;
        match self.phase {
            Phase::Idle => {}
            _ if is_new => {
                self.fail(now, "the configuration was changed".to_owned());
                self.failures = 0;
                self.open(now);
            }
            Phase::Joined(_) if nodes_changed => self.send_config(ListKind::ChangedConfig),
            _ => {}
        }
    }

    fn tick(&mut self, now: Instant) {
        match &self.phase {
            Phase::Backoff { until } if *until <= now => self.open(now),
            Phase::Opening(opening) if opening.deadline <= now => {
                let reason = opening.timed_out(self.config.connect_timeout);
                self.fail(now, reason);
            }
            Phase::Joined(joined) if joined.lease.is_over(now) => {
                self.fail(now, "the quorum device stopped responding".to_owned());
            }
            Phase::Joined(joined) if joined.lease.is_due(now) => self.send_echo(now),
            _ => {}
        }
    }

    fn send_echo(&mut self, now: Instant) {
        self.poll_vote(now);
        let seq = self.send(Message::new(Kind::EchoRequest));
        if let Phase::Joined(joined) = &mut self.phase {
            joined.lease.record_request(seq, now);
        }
    }

    fn receive(&mut self, now: Instant, bytes: &[u8]) {
        self.frames.put(bytes);
        loop {
            let message = match self.frames.next_message() {
                Ok(None) => return,
                Ok(Some((kind, fields))) => Message::from_wire(kind, &fields).map_err(|err| err.to_string()),
                Err(err) => Err(err.to_string()),
            };
            match message {
                Ok(message) => {
                    self.handle_message(now, &message);
                    self.follow_tenure(now, message.vote);
                }
                Err(err) => {
                    return self.fail(now, format!("the peer does not speak the QNetd protocol: {err}"));
                }
            }
        }
    }

    fn handle_message(&mut self, now: Instant, message: &Message) {
        match (message.kind, &mut self.phase) {
            (Kind::ServerError, _) => {
                let text = message.error.map_or_else(String::new, |code| format!(": {}", code.text()));
                self.fail(now, format!("the quorum device rejected the request{text}"));
            }
            (_, Phase::Opening(_)) => self.handle_opening(now, message),
            (_, Phase::Joined(joined)) => match message.kind {
                Kind::EchoReply => {
                    if let Some(seq) = message.seq {
                        joined.lease.record_reply(seq);
                    }
                }
                Kind::VoteInfo => {
                    let ring = self.view.as_ref().map(|view| view.ring);
                    joined.verdict.record(message, ring);
                    // The reply lets the server grant its vote to another partition, so the vote is output first.
                    self.output_vote();
                    // A vote for an earlier ring gets no reply. The server would count it as the acknowledgement of its pending
                    // vote for the current ring, and never send that. Observed with corosync-qnetd 3.0.3.
                    if message.ring.is_none() || message.ring == ring {
                        let seq = message.seq;
                        self.send_with(Message { seq, ..Message::new(Kind::VoteInfoReply) });
                    }
                }
                Kind::NodeListReply | Kind::AskForVoteReply | Kind::HeuristicsChangeReply => {
                    joined.verdict.record(message, self.view.as_ref().map(|view| view.ring));
                }
                Kind::SetOptionReply => {}
                other => debug!(?other, "ignoring a message from the quorum device"),
            },
            _ => {}
        }
    }

    /// Outputs the effective vote if it has changed.
    fn output_vote(&mut self) {
        let Some(ring) = self.view.as_ref().map(|view| view.ring) else { return };
        let last_vote = Some((ring, self.vote()));
        if self.last_vote != last_vote {
            self.last_vote = last_vote;
            info!(%ring, vote = ?self.vote(), "quorum device vote");
            self.outputs.push_back(Output::Vote { ring, vote: self.vote() });
        }
    }

    fn send_config(&mut self, list: ListKind) {
        let nodes = self.config.nodes.iter().map(|node| ListedNode { node: *node, state: None }).collect();
        let config_version = Some(self.config.config_version);
        self.send(Message { list: Some(list), config_version, nodes, ..Message::new(Kind::NodeList) });
    }

    fn send_members(&mut self) {
        let Some(View { ring, members, .. }) = &self.view else { return };
        let nodes = members.iter().map(|node| ListedNode { node: *node, state: None }).collect();
        let (list, ring) = (Some(ListKind::Membership), Some(*ring));
        self.send(Message { list, ring, nodes, ..Message::new(Kind::NodeList) });
    }

    fn update_quorum(&mut self, quorate: bool, nodes: Vec<(NodeId, NodeState)>) {
        let quorum = Some((quorate, nodes));
        if self.quorum != quorum {
            self.quorum = quorum;
            if matches!(self.phase, Phase::Joined(_)) {
                self.send_quorum();
            }
        }
    }

    fn send_quorum(&mut self) {
        let Some((quorate, nodes)) = &self.quorum else { return };
        let nodes = nodes.iter().map(|(node, state)| ListedNode { node: *node, state: Some(*state) });
        let (list, quorate, nodes) = (Some(ListKind::Quorum), Some(*quorate), nodes.collect());
        self.send(Message { list, quorate, nodes, ..Message::new(Kind::NodeList) });
    }

    /// Sends a request, and returns its sequence number.
    fn send(&mut self, message: Message) -> u32 {
        self.seq = self.seq.wrapping_add(1);
        self.send_with(Message { seq: Some(self.seq), ..message });
        self.seq
    }

    fn send_with(&mut self, message: Message) {
        let bytes: Bytes = message.to_wire();
        self.outputs.push_back(Output::Send(bytes));
    }
}
