//! The client of a quorum device with a real connection, whose incoming messages the test delivers explicitly.

use std::{
    collections::VecDeque,
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use qdevice_core::{
    Algorithm, Client, Config, Encryption, Frames, Input, Kind, Message, Output, TieBreaker, Vote,
};
use quorate_types::{NodeId, RingId};

use super::{TIMEOUT, qnetd::Qnetd};

/// One of the nodes 1 and 2.
pub(crate) struct ManualClient {
    client: Client,
    stream: TcpStream,
    frames: Frames,
    /// Messages from the server that are not yet delivered to the client.
    in_flight: VecDeque<Message>,
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().map(|node| NodeId::new(*node).unwrap()).collect()
}

impl ManualClient {
    /// Connects from ring 8 of both nodes. The server must be listening.
    pub(crate) fn connect(qnetd: &Qnetd, me: u32) -> Self {
        let long = Duration::from_secs(60);
        let client = Client::new(Config {
            cluster: "demo".into(),
            me: NodeId::new(me).unwrap(),
            host: "127.0.0.1".into(),
            port: qnetd.port(),
            encryption: Encryption::Off,
            algorithm: Algorithm::Ffsplit,
            tie_breaker: TieBreaker::Lowest,
            keep_active_partition: true,
            heartbeat: long,
            connect_timeout: long,
            nodes: ids(&[1, 2]),
            config_version: 1,
        });
        let stream = TcpStream::connect(("127.0.0.1", qnetd.port())).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut node = Self { client, stream, frames: Frames::new(), in_flight: VecDeque::new() };
        node.ring(8, &[1, 2]);
        node.put(Input::Connected);
        node
    }

    /// Enters a ring, and notifies the server.
    pub(crate) fn ring(&mut self, seq: u64, members: &[u32]) {
        self.put(Input::Ring { ring: RingId { rep: members[0], seq }, members: ids(members) });
    }

    /// Waits until the server has processed all messages of this node; its replies stay in flight.
    pub(crate) fn until_processed(&mut self) {
        let echo = Message { seq: Some(u32::MAX), ..Message::new(Kind::EchoRequest) };
        self.stream.write_all(&echo.to_wire()).unwrap();
        loop {
            match self.read() {
                message if message.kind == Kind::EchoReply => return,
                message => self.in_flight.push_back(message),
            }
        }
    }

    /// Delivers the messages in flight.
    pub(crate) fn deliver(&mut self) {
        while let Some(message) = self.in_flight.pop_front() {
            self.put(Input::Received(message.to_wire()));
        }
    }

    /// Delivers the server's messages until the client has this vote.
    pub(crate) fn until_vote(&mut self, vote: Vote) {
        self.deliver();
        while self.client.vote() != vote {
            let message = self.read();
            self.put(Input::Received(message.to_wire()));
        }
    }

    fn put(&mut self, input: Input) {
        self.client.handle_input(Instant::now(), input);
        while let Some(output) = self.client.poll_output() {
            if let Output::Send(bytes) = output {
                self.stream.write_all(&bytes).unwrap();
            }
        }
    }

    fn read(&mut self) -> Message {
        loop {
            if let Some((kind, fields)) = self.frames.next_message().unwrap() {
                return Message::from_wire(kind, &fields).unwrap();
            }
            let mut bytes = [0; 1024];
            let length = self.stream.read(&mut bytes).expect("the server sends another message");
            assert!(length > 0, "the server has closed the connection");
            self.frames.put(&bytes[..length]);
        }
    }
}
