//! The client of a quorum device with a real connection, which hears the arbiter only when the test lets it.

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

use super::{PATIENCE, arbiter::Arbiter};

/// One of the nodes 1 and 2.
pub(crate) struct ByHand {
    client: Client,
    stream: TcpStream,
    frames: Frames,
    /// What the arbiter has said, and the client has not heard yet.
    under_way: VecDeque<Message>,
}

fn ids(nodes: &[u32]) -> Vec<NodeId> {
    nodes.iter().map(|node| NodeId::new(*node).unwrap()).collect()
}

impl ByHand {
    /// Connects from ring 8 of both nodes. The arbiter must be listening.
    pub(crate) fn connect(arbiter: &Arbiter, me: u32) -> Self {
        let long = Duration::from_secs(60);
        let client = Client::new(Config {
            cluster: "demo".into(),
            me: NodeId::new(me).unwrap(),
            host: "127.0.0.1".into(),
            port: arbiter.port(),
            encryption: Encryption::Off,
            algorithm: Algorithm::Ffsplit,
            tie_breaker: TieBreaker::Lowest,
            keep_active_partition: true,
            heartbeat: long,
            connect_timeout: long,
            nodes: ids(&[1, 2]),
            config_version: 1,
        });
        let stream = TcpStream::connect(("127.0.0.1", arbiter.port())).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut node = Self { client, stream, frames: Frames::new(), under_way: VecDeque::new() };
        node.ring(8, &[1, 2]);
        node.put(Input::Connected);
        node
    }

    /// Enters a ring, and tells the arbiter.
    pub(crate) fn ring(&mut self, seq: u64, members: &[u32]) {
        self.put(Input::Ring { ring: RingId { rep: members[0], seq }, members: ids(members) });
    }

    /// Waits until the arbiter has dealt with all that this node has said; its answers stay under way.
    pub(crate) fn until_heard(&mut self) {
        let echo = Message { seq: Some(u32::MAX), ..Message::new(Kind::EchoRequest) };
        self.stream.write_all(&echo.to_wire()).unwrap();
        loop {
            match self.read() {
                message if message.kind == Kind::EchoReply => return,
                message => self.under_way.push_back(message),
            }
        }
    }

    /// Hears what is under way.
    pub(crate) fn hear(&mut self) {
        while let Some(message) = self.under_way.pop_front() {
            self.put(Input::Received(message.to_wire()));
        }
    }

    /// Hears the arbiter until that is what counts.
    pub(crate) fn until_vote(&mut self, vote: Vote) {
        self.hear();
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
            let length = self.stream.read(&mut bytes).expect("the arbiter says more");
            assert!(length > 0, "the arbiter has closed the connection");
            self.frames.put(&bytes[..length]);
        }
    }
}
