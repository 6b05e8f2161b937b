//! quorumd's QDevice client and its connection.

use std::{collections::VecDeque, time::Instant};

use qdevice_core::{Algorithm, Client, Config, Encryption, Input, Output, TieBreaker};
use quorate_types::{NodeId, RingId};
use quorum_core::DeviceVote;

use super::Effect;
use crate::qnetd::{HEARTBEAT, Segment};

#[derive(Debug)]
pub(super) struct DeviceClient {
    pub(super) client: Client,
    pub(super) socket: Option<u64>,
    /// Added to the numbers of sockets and tenures, so that they differ from those of earlier processes.
    pub(super) base: u64,
    sockets: u64,
}

impl DeviceClient {
    pub(super) fn new(me: NodeId, nodes: Vec<NodeId>, algorithm: Algorithm, life: u32) -> Self {
        let client = Client::new(Config {
            cluster: "simulated".to_owned(),
            me,
            host: "qnetd".to_owned(),
            port: qdevice_core::PORT,
            encryption: Encryption::Off,
            algorithm,
            tie_breaker: TieBreaker::Lowest,
            keep_active_partition: true,
            heartbeat: HEARTBEAT,
            connect_timeout: HEARTBEAT,
            nodes,
            config_version: 1,
        });
        Self { client, socket: None, base: u64::from(life) << 32, sockets: 0 }
    }

    pub(super) fn receive(
        &mut self,
        now: Instant,
        socket: u64,
        segment: Segment,
        effects: &mut VecDeque<Effect>,
    ) {
        let input = match (self.socket == Some(socket), segment) {
            (true, Segment::Open) => Input::Connected,
            (true, Segment::Data(bytes)) => Input::Received(bytes),
            (true, Segment::Close) => Input::Closed { reason: "closed by the server".to_owned() },
            (false, Segment::Close) => return,
            (false, _) => return effects.push_back(Effect::Device(socket, Segment::Close)),
        };
        self.client.handle_input(now, input);
    }

    /// Executes the client's outputs up to the next vote, which must be applied before the rest.
    pub(super) fn next_vote(&mut self, effects: &mut VecDeque<Effect>) -> Option<(RingId, DeviceVote)> {
        loop {
            let (socket, segment) = match self.client.poll_output()? {
                Output::Vote { ring, vote } => return Some((ring, vote)),
                Output::Connect { .. } => {
                    self.sockets += 1;
                    self.socket = Some(self.base + self.sockets);
                    (self.socket, Segment::Open)
                }
                Output::Send(bytes) => (self.socket, Segment::Data(bytes)),
                Output::Close => (self.socket.take(), Segment::Close),
                Output::StartTls => unreachable!("encryption is off"),
            };
            effects.extend(socket.map(|socket| Effect::Device(socket, segment)));
        }
    }
}
