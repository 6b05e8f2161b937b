//! The client against a scripted QNetd server: the order of its messages, and when a vote counts.

#![allow(clippy::unwrap_used, reason = "helpers of tests: a failure ends the test")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use qdevice_core::{
    Algorithm, Client, Config, Encryption, Frames, Input, Kind, Message, Output, TieBreaker, Vote,
    message::{ListKind, TlsSupport, VoteResult},
};
use quorate_types::{NodeId, RingId};

const HEARTBEAT: Duration = Duration::from_secs(8);

fn id(node: u32) -> NodeId {
    NodeId::new(node).unwrap()
}

fn ring(seq: u64) -> RingId {
    RingId { rep: 1, seq }
}

fn config(encryption: Encryption) -> Config {
    Config {
        cluster: "demo".into(),
        me: id(1),
        host: "arbiter".into(),
        port: 5403,
        encryption,
        algorithm: Algorithm::Ffsplit,
        tie_breaker: TieBreaker::Lowest,
        keep_active_partition: true,
        heartbeat: HEARTBEAT,
        connect_timeout: HEARTBEAT,
        nodes: vec![id(1), id(2)],
        config_version: 1,
    }
}

struct World {
    client: Client,
    now: Instant,
}

impl World {
    fn new(encryption: Encryption) -> Self {
        Self { client: Client::new(config(encryption)), now: Instant::now() }
    }

    fn put(&mut self, input: Input) -> Vec<Output> {
        self.client.handle_input(self.now, input);
        std::iter::from_fn(|| self.client.poll_output()).collect()
    }

    fn ring(&mut self, seq: u64, members: &[u32]) -> Vec<Output> {
        let members = members.iter().copied().map(id).collect();
        self.put(Input::Ring { ring: ring(seq), members })
    }

    fn receive(&mut self, message: Message) -> Vec<Output> {
        let bytes: Bytes = message.to_wire();
        self.put(Input::Received(bytes))
    }

    fn after(&mut self, time: Duration) -> Vec<Output> {
        self.now += time;
        self.put(Input::Timer)
    }

    /// Connected, and granted the vote in ring 4 with node 2.
    fn granted() -> Self {
        Self::granted_with(Algorithm::Ffsplit, &[1, 2])
    }

    /// Replies to the client's requests for some time; vote requests get `result` for the ring `seq`.
    fn serve(&mut self, seconds: u64, result: VoteResult, seq: u64) -> Option<(u64, Option<RingId>)> {
        let end = self.now + Duration::from_secs(seconds);
        while let Some(due) = self.client.next_deadline().filter(|due| *due <= end) {
            for request in sent(&self.after(due - self.now)) {
                self.receive(match request.kind {
                    Kind::EchoRequest => Message { seq: request.seq, ..Message::new(Kind::EchoReply) },
                    _ => Message { list: request.list, ..membership_reply(result, seq) },
                });
            }
        }
        self.now = end;
        self.client.tenure().map(|it| (it.number, it.exclusive_in))
    }

    fn granted_with(algorithm: Algorithm, members: &[u32]) -> Self {
        let nodes = members.iter().copied().map(id).collect();
        let client = Client::new(Config { algorithm, nodes, ..config(Encryption::Off) });
        let mut world = Self { client, now: Instant::now() };
        world.ring(4, members);
        world.put(Input::Connected);
        world.receive(Message { tls: Some(TlsSupport::Unsupported), ..Message::new(Kind::PreinitReply) });
        world.receive(Message::new(Kind::InitReply));
        world.receive(vote(VoteResult::Ack, 4));
        assert_eq!(world.client.vote(), Vote::Granted);
        world
    }
}

fn vote(result: VoteResult, seq: u64) -> Message {
    Message { seq: Some(9), vote: Some(result), ring: Some(ring(seq)), ..Message::new(Kind::VoteInfo) }
}

fn membership_reply(result: VoteResult, seq: u64) -> Message {
    let list = Some(ListKind::Membership);
    Message { vote: Some(result), ring: Some(ring(seq)), list, ..Message::new(Kind::NodeListReply) }
}

fn sent(outputs: &[Output]) -> Vec<Message> {
    let mut frames = Frames::new();
    for output in outputs {
        if let Output::Send(bytes) = output {
            frames.put(bytes);
        }
    }
    std::iter::from_fn(|| frames.next_message().unwrap())
        .map(|(kind, fields)| Message::from_wire(kind, &fields).unwrap())
        .collect()
}

fn kinds(outputs: &[Output]) -> Vec<Kind> {
    sent(outputs).iter().map(|message| message.kind).collect()
}

#[test]
fn the_handshake_precedes_the_membership_list() {
    let mut world = World::new(Encryption::On);
    let outputs = world.ring(4, &[1, 2]);
    assert!(outputs.contains(&Output::Connect { host: "arbiter".into(), port: 5403 }));
    assert_eq!(kinds(&world.put(Input::Connected)), [Kind::Preinit]);
    let outputs =
        world.receive(Message { tls: Some(TlsSupport::Supported), ..Message::new(Kind::PreinitReply) });
    assert_eq!(kinds(&outputs), [Kind::StartTls]);
    assert_eq!(outputs.last(), Some(&Output::StartTls));
    assert_eq!(kinds(&world.put(Input::Secured)), [Kind::Init]);
    let outputs = world.receive(Message { fields: Some(vec![23]), ..Message::new(Kind::InitReply) });
    assert_eq!(kinds(&outputs), [Kind::SetOption, Kind::NodeList, Kind::NodeList]);
    assert_eq!(world.client.vote(), Vote::Undecided);
}

#[test]
fn a_server_without_encryption_is_rejected_where_it_is_required() {
    let mut world = World::new(Encryption::Required);
    world.ring(4, &[1, 2]);
    world.put(Input::Connected);
    let outputs =
        world.receive(Message { tls: Some(TlsSupport::Unsupported), ..Message::new(Kind::PreinitReply) });
    assert!(outputs.contains(&Output::Close));
    assert!(world.client.summary().error.contains("does not offer TLS"));
}

#[test]
fn a_nack_is_applied_before_it_is_acknowledged() {
    let mut world = World::granted();
    let outputs = world.receive(vote(VoteResult::Nack, 4));
    assert_eq!(outputs[0], Output::Vote { ring: ring(4), vote: Vote::Refused });
    assert_eq!(kinds(&outputs[1..]), [Kind::VoteInfoReply]);
    assert_eq!(sent(&outputs)[0].seq, Some(9));
}

#[test]
fn the_vote_of_a_ring_does_not_count_in_the_next_one_until_it_is_confirmed() {
    let mut world = World::granted();
    let outputs = world.ring(8, &[1]);
    assert_eq!(outputs[0], Output::Vote { ring: ring(8), vote: Vote::Undecided });

    // Late messages about the previous ring.
    world.receive(vote(VoteResult::Ack, 4));
    world.receive(membership_reply(VoteResult::NoChange, 4));
    assert_eq!(world.client.vote(), Vote::Undecided);

    world.receive(membership_reply(VoteResult::WaitForReply, 8));
    assert_eq!(world.client.vote(), Vote::Undecided);
    world.receive(vote(VoteResult::Ack, 8));
    assert_eq!(world.client.vote(), Vote::Granted);
}

#[test]
fn every_vote_is_acknowledged_except_one_for_an_earlier_ring() {
    let mut world = World::granted();
    world.ring(8, &[1]);

    for result in [VoteResult::Ack, VoteResult::Nack] {
        assert_eq!(kinds(&world.receive(vote(result, 4))), []);
        assert_eq!(kinds(&world.receive(vote(result, 8))), [Kind::VoteInfoReply]);
        assert_eq!(kinds(&world.receive(Message { ring: None, ..vote(result, 4) })), [Kind::VoteInfoReply]);
    }
}

#[test]
fn no_change_confirms_the_last_vote_for_the_new_ring() {
    let mut world = World::granted();
    world.ring(8, &[1]);
    world.receive(membership_reply(VoteResult::NoChange, 8));
    assert_eq!(world.client.vote(), Vote::Granted);
}

#[test]
fn the_vote_ends_with_the_connection_and_a_new_one_is_tried() {
    let mut world = World::granted();
    let outputs = world.put(Input::Closed { reason: "cut".into() });
    assert_eq!(outputs[0], Output::Vote { ring: ring(4), vote: Vote::Unreachable });
    assert_eq!(world.client.summary().error, "cut");
    let outputs = world.after(Duration::from_secs(1));
    assert!(outputs.contains(&Output::Connect { host: "arbiter".into(), port: 5403 }));
}

#[test]
fn the_vote_ends_before_a_silent_server_times_the_node_out() {
    let mut world = World::granted();
    assert_eq!(kinds(&world.after(HEARTBEAT / 2)), [Kind::EchoRequest]);
    world.after(HEARTBEAT / 2);
    assert_eq!(world.client.vote(), Vote::Granted);
    // One and a quarter heartbeats after the last acknowledged message; the server waits for one and a half.
    let outputs = world.after(HEARTBEAT / 4);
    assert_eq!(outputs[0], Output::Vote { ring: ring(4), vote: Vote::Unreachable });
    assert!(outputs.contains(&Output::Close));
}

#[test]
fn an_invalid_message_ends_the_connection() {
    let mut world = World::granted();
    let outputs = world.put(Input::Received(Bytes::from_static(b"HTTP/1.1 400 Bad Request\r\n\r\n")));
    assert!(outputs.contains(&Output::Close));
    assert_eq!(world.client.vote(), Vote::Unreachable);
}

#[test]
fn a_changed_nodelist_is_sent_on_the_same_connection() {
    let mut world = World::granted();
    let config = Config { nodes: vec![id(1), id(2), id(3)], config_version: 2, ..config(Encryption::Off) };
    let outputs = world.put(Input::Reconfigure(config));
    let messages = sent(&outputs);
    assert_eq!(messages[0].list, Some(ListKind::ChangedConfig));
    assert_eq!((messages[0].nodes.len(), messages[0].config_version), (3, Some(2)));
    assert!(!outputs.contains(&Output::Close));
}

#[test]
fn a_tenure_outlasts_a_ring_but_not_a_nack_for_any_ring_or_the_connection() {
    let tenure = |world: &World| world.client.tenure().map(|it| (it.number, it.exclusive_in));
    let mut world = World::granted();
    world.ring(8, &[1]);
    world.receive(membership_reply(VoteResult::WaitForReply, 8));
    assert_eq!(tenure(&world), Some((1, None)));
    world.receive(vote(VoteResult::Ack, 8));
    assert_eq!(tenure(&world), Some((1, Some(ring(8)))));

    // A paused node reads both at once.
    world.ring(12, &[1]);
    world.put(Input::Received(
        [vote(VoteResult::Nack, 8).to_wire(), vote(VoteResult::Ack, 12).to_wire()].concat().into(),
    ));
    assert_eq!(tenure(&world), Some((2, Some(ring(12)))));
    world.after(2 * HEARTBEAT);
    assert_eq!(tenure(&world), None);
}

/// Node 1 of three under `lms`, which got the vote for ring 8 after waiting for some seconds.
fn lms_partition(members: &[u32], waited: u64) -> World {
    let mut world = World::granted_with(Algorithm::Lms, &[1, 2, 3]);
    world.put(Input::Quorum { quorate: true, nodes: Vec::new() });
    world.ring(8, members);
    world.serve(waited, VoteResult::WaitForReply, 8);
    world.receive(vote(VoteResult::Ack, 8));
    world
}

#[test]
fn with_lms_a_waiting_node_loses_its_tenure_before_another_partition_is_exclusive() {
    assert_eq!(lms_partition(&[1], 16).serve(0, VoteResult::Ack, 8), Some((2, None)));
    for (members, seconds) in [(&[1][..], 16), (&[1, 2], 2)] {
        let mut world = lms_partition(members, 15);
        assert_eq!(world.serve(seconds, VoteResult::Ack, 8), Some((1, None)));
        assert_eq!(world.serve(1, VoteResult::Ack, 8), Some((1, Some(ring(8)))));
    }
}

#[test]
fn with_lms_a_node_notices_that_the_server_prefers_another_partition_meanwhile() {
    let mut world = lms_partition(&[1], 0);
    world.serve(10, VoteResult::Ack, 8);
    world.serve(1, VoteResult::WaitForReply, 8);
    world.receive(vote(VoteResult::Ack, 8));
    assert_eq!(world.serve(15, VoteResult::Ack, 8), Some((1, None)));
    assert_eq!(world.serve(1, VoteResult::Nack, 8), None);
}

#[test]
fn in_standby_a_client_does_not_connect_and_afterwards_it_does_at_once() {
    let mut world = World::new(Encryption::Off);
    world.put(Input::Standby(true));
    assert_eq!(world.ring(4, &[1]), [Output::Vote { ring: ring(4), vote: Vote::Unreachable }]);
    assert_eq!(world.client.next_deadline(), None);
    assert_eq!(world.put(Input::Standby(false)), [Output::Connect { host: "arbiter".into(), port: 5403 }]);
    assert_eq!(world.put(Input::Standby(true)), [Output::Close]);
}

#[test]
fn standby_keeps_a_tenure_and_closes_the_connection_after_a_nack() {
    let mut world = World::granted();
    world.ring(8, &[1]);
    assert_eq!(world.put(Input::Standby(true)), []);
    assert_eq!(world.serve(12, VoteResult::WaitForReply, 8), Some((1, None)));

    let outputs = world.receive(vote(VoteResult::Nack, 8));
    assert_eq!(outputs[0], Output::Vote { ring: ring(8), vote: Vote::Refused });
    assert_eq!(outputs.last(), Some(&Output::Close));
    assert_eq!(world.client.vote(), Vote::Refused);
    assert_eq!(world.ring(12, &[1]), [Output::Vote { ring: ring(12), vote: Vote::Unreachable }]);
}
