//! Two nodes with AEAD sessions, on a network that records, drops, replays and damages datagrams while they restart and rotate
//! keys. No packet is altered or delivered twice, no nonce repeats under one key, and data flows once the network behaves.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, Instant},
};

use membership_core::{
    knet::{
        Cipher, Config, CryptoConfig, Hash, Input, Links, Output,
        crypto::{Protection, SALT},
        packet::PING_LENGTH,
    },
    srp::Destination,
};
use quorate_types::NodeId;

use crate::feed::Feed;

const STEPS_MAX: u8 = 200;
const PING_INTERVAL: Duration = Duration::from_millis(750);

/// See the module.
pub fn check(input: &[u8]) {
    let (mut feed, now) = (Feed(input), Instant::now());
    let mut pair = Pair {
        nodes: [0, 1].map(|side| start(now, side, 0, 0)),
        now,
        key: 0,
        is_cut: false,
        has_forged: false,
        recorded: Vec::new(),
        sent: Vec::new(),
        delivered: BTreeSet::new(),
        nonces: BTreeSet::new(),
    };
    pair.expect_traffic();
    for step in 1..=STEPS_MAX {
        if !feed.is_empty() {
            pair.step(step, &mut feed);
        }
    }
    pair.expect_traffic();
}

struct Pair {
    nodes: [Links; 2],
    now: Instant,
    key: u8,
    is_cut: bool,
    /// A holder of the key file has forged an offer, which voids replay protection.
    has_forged: bool,
    /// Every datagram, with the side that it is for.
    recorded: Vec<(usize, Vec<u8>)>,
    sent: Vec<Vec<u8>>,
    delivered: BTreeSet<usize>,
    nonces: BTreeSet<Vec<u8>>,
}

fn address(side: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1 + side as u8], 5405))
}

fn crypto(key: u8) -> CryptoConfig {
    CryptoConfig { cipher: Cipher::Aes256, hash: Hash::Sha256, key: vec![key; 128].into() }
}

fn start(now: Instant, side: usize, key: u8, step: u8) -> Links {
    let id = |side| NodeId::new(1 + side as u32).expect("not 0");
    let hosts = [(id(1 - side), [(0, address(1 - side))].into())].into();
    let config = Config { hosts, mtu: Some(576), ..Config::new(id(side)) }.check().expect("valid");
    let mut seed = [step; 32];
    seed[0] = side as u8;
    Links::new(now, config, &crypto(key), seed).expect("a valid key")
}

impl Pair {
    fn step(&mut self, step: u8, feed: &mut Feed<'_>) {
        let op = feed.byte();
        let side = usize::from(op >> 7);
        self.now += Duration::from_micros(1);
        match op % 16 {
            0 => self.tick(),
            1 => self.send(side, 5 * usize::from(feed.byte())),
            2 => self.is_cut = !self.is_cut,
            3 => self.nodes[side] = start(self.now, side, self.key, step),
            4 => {
                self.key ^= 1;
                for node in &mut self.nodes {
                    node.load_new_crypto(&crypto(self.key)).expect("a valid key");
                    node.switch_sending(self.now).expect("loaded");
                }
            }
            5 => self.nodes[side].drop_old(),
            kind => {
                let age = usize::from(feed.byte()) % self.recorded.len();
                let (to, mut datagram) = self.recorded[self.recorded.len() - 1 - age].clone();
                match kind {
                    6 => {
                        let at = usize::from(feed.byte()) % datagram.len();
                        datagram[at] ^= feed.byte();
                    }
                    7 => {
                        datagram.truncate(feed.byte().into());
                        datagram.extend(feed.piece());
                    }
                    8 => self.forge_offer(&mut datagram, &feed.piece()),
                    _ => {}
                }
                self.receive(to ^ side, datagram);
            }
        }
    }

    /// Replaces the trailer of a ping or pong by its XOR with `mask`, which also sets its length.
    fn forge_offer(&mut self, datagram: &mut Vec<u8>, mask: &[u8]) {
        let protection = Protection::new(&crypto(self.key)).ok().flatten().expect("a cipher");
        let Ok(packet) = protection.open(datagram.clone().into()) else { return };
        if packet[1] != 0 {
            let mut trailer = mask.to_vec();
            trailer.iter_mut().zip(&packet[PING_LENGTH..]).for_each(|(byte, original)| *byte ^= original);
            *datagram = protection.seal([0; SALT], &[&packet[..PING_LENGTH], &trailer]).into();
            self.has_forged = true;
        }
    }

    fn tick(&mut self) {
        self.now += PING_INTERVAL;
        for side in [0, 1] {
            self.nodes[side].handle_input(self.now, Input::Timer);
            self.drain(side);
        }
    }

    fn send(&mut self, side: usize, padding: usize) {
        let packet =
            [&[0x70, 0xc0][..], &[0; 11], &self.sent.len().to_le_bytes(), &vec![7; padding]].concat();
        self.sent.push(packet.clone());
        self.nodes[side].handle_input(self.now, Input::Send { to: Destination::All, packet: packet.into() });
        self.drain(side);
    }

    fn receive(&mut self, side: usize, mut datagram: Vec<u8>) {
        self.nodes[side].receive(self.now, 0, address(1 - side), &mut datagram);
        self.drain(side);
    }

    fn drain(&mut self, side: usize) {
        while let Some(output) = self.nodes[side].poll_output() {
            match output {
                Output::Send { datagrams, segment, .. } => {
                    for datagram in datagrams.chunks(segment) {
                        let is_aead = datagram.starts_with(b"QGC1");
                        assert!(!is_aead || self.nonces.insert(datagram[..22].to_vec()), "a nonce repeats");
                        self.recorded.push((1 - side, datagram.to_vec()));
                        if !self.is_cut {
                            self.receive(1 - side, datagram.to_vec());
                        }
                    }
                }
                Output::Deliver { packet, .. } => {
                    let is_new =
                        self.sent.iter().position(|sent| packet == *sent).map(|at| self.delivered.insert(at));
                    assert!(
                        is_new == Some(true) || self.has_forged,
                        "altered or delivered twice: {is_new:?}"
                    );
                }
                _ => {}
            }
        }
    }

    fn expect_traffic(&mut self) {
        self.is_cut = false;
        (0..5).for_each(|_| self.tick());
        for side in [0, 1] {
            let nonces = self.nonces.len();
            self.send(side, 600);
            assert!(self.delivered.contains(&(self.sent.len() - 1)), "side {side} is not heard");
            assert_eq!(self.nonces.len(), nonces + 2, "both fragments use AEAD");
        }
    }
}
