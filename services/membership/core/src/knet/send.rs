//! The send path: ring packets, pings, pongs and path MTU probes.

use std::{ops::Range, time::Instant};

use bytes::Bytes;
use quorate_types::NodeId;

use super::{
    Links,
    fragments::count,
    io::{Output, Recipients},
    mtu::packet_max,
    packet::{Body, DataHeader, Packet, Ping, Pmtud, data_head},
    repeat::Repeat,
    session::requests_offer,
    stats::{Direction, Drop},
    window::next_seq,
};
use crate::srp::Destination;

/// Packets between two forced pings, which announce the sequence number to idle hosts.
const FORCED_PING_EVERY: u16 = 8191;
/// Length of the header of a ring packet, and where the target node is in it.
const TOTEM_HEADER: usize = 13;
const TOTEM_TARGET: usize = 9;

impl Links {
    /// Sends a packet of the ring.
    pub(super) fn send(&mut self, now: Instant, to: Destination, packet: &Bytes) {
        if let Err(reason) = self.try_send(now, to, packet) {
            self.stats.count_drop(reason);
        }
    }

    fn try_send(&mut self, now: Instant, to: Destination, packet: &Bytes) -> Result<(), Drop> {
        let (target, routes) = match to {
            Destination::All => (0, self.routes.next_to_all()),
            Destination::Node(node) => (node.get(), self.routes.next_to(node)),
        };
        if routes.is_empty() {
            return Err(Drop::UnreachableTarget);
        }
        let mut head = *packet.first_chunk::<TOTEM_HEADER>().ok_or(Drop::NotTotem)?;
        head[TOTEM_TARGET..].copy_from_slice(&target.to_le_bytes());
        let size = self.data_mtu;
        let fragments = count(packet.len(), size).ok_or(Drop::TooLong)?;
        let (seq, slice) = self.number(to, packet, fragments);
        self.stats.sent += 1;
        let header = |number| DataHeader {
            seq,
            compression: 0,
            to_all: u8::from(to == Destination::All),
            fragments,
            fragment: if fragments == 1 { 0 } else { number },
            channel: 0,
        };
        let heads: Vec<_> =
            (1..=fragments).map(|number| data_head(self.config.me, &header(number))).collect();
        let pieces = heads.iter().zip(packet.chunks(size)).enumerate().take(slice.end).skip(slice.start);
        let pieces = pieces.map(|(index, (knet, piece))| {
            // The first fragment carries the ring header, with the target filled in.
            let (totem, rest) =
                if index == 0 { (&head[..], &piece[TOTEM_HEADER..]) } else { (&[][..], piece) };
            [knet.as_slice(), totem, rest]
        });
        let (mut aead, mut legacy) = (None, None);
        for route in routes.iter() {
            let sealed = match self.crypto.sending_master().filter(|_| route.aead) {
                Some(master) => aead.get_or_insert_with(|| self.session.seal_all(master, pieces.clone())),
                None => legacy.get_or_insert_with(|| self.crypto.seal_all(pieces.clone())),
            };
            let (datagrams, segment) = (sealed.0.clone(), sealed.1);
            for &node in &route.nodes {
                self.count_tx(node, route.link, |tx| {
                    tx.data.packets += slice.len() as u64;
                    tx.data.bytes += datagrams.len() as u64;
                });
            }
            self.outputs.push_back(Output::Send {
                link: route.link,
                to: route.to.clone(),
                datagrams,
                segment,
            });
        }
        if aead.is_none() {
            self.session.skip_counter();
        }
        if seq == self.seq && seq.is_multiple_of(FORCED_PING_EVERY) {
            self.ping_all(now);
        }
        Ok(())
    }

    /// The sequence number of a packet, and the indexes of the fragments to send.
    fn number(&mut self, to: Destination, packet: &Bytes, fragments: u8) -> (u16, Range<usize>) {
        let (size, node) = (self.data_mtu, if let Destination::Node(node) = to { Some(node) } else { None });
        self.repeat.take_if(|repeat| repeat.is_stale(self.seq));
        if let Some(slice) = node.and_then(|node| self.repeat.as_mut()?.next_slice(node, packet, size)) {
            return slice;
        }
        self.seq = next_seq(self.seq);
        if let Some(repeat) = node.and_then(|node| Repeat::new(node, packet, size, self.seq)) {
            self.repeat = Some(repeat);
        }
        (self.seq, 0..fragments.into())
    }

    fn ping_all(&mut self, now: Instant) {
        let links = |(&node, host): (&NodeId, &super::Host)| {
            host.links.keys().map(move |&link| (node, link)).collect::<Vec<_>>()
        };
        let all: Vec<(NodeId, u8)> = self.hosts.iter().flat_map(links).collect();
        for (node, link) in all {
            self.ping(now, node, link, false);
        }
    }

    /// Pings a host over one link.
    pub(super) fn ping(&mut self, now: Instant, node: NodeId, link: u8, is_timed: bool) {
        let time = self.clock.stamp(now);
        let ping = Ping { link, time, seq: self.seq, timed: u8::from(is_timed) };
        let sent = self.send_control(node, link, Body::Ping(ping));
        self.count_tx(node, link, |tx| tx.ping.count(sent));
    }

    /// Probes whether a datagram of this size on the wire passes.
    pub(super) fn send_probe(&mut self, node: NodeId, link: u8, size: Option<u16>) {
        let host = self.hosts.get(&node).and_then(|host| host.links.get(&link));
        let (Some(size), Some(host_link)) = (size, host) else {
            return;
        };
        let packet = packet_max(size, &host_link.remote, self.crypto.overhead());
        let padding = packet.saturating_sub(super::packet::PMTUD_LENGTH);
        let padding = Bytes::from_static(&PADDING[..padding.min(PADDING.len())]);
        let sent = self.send_control(node, link, Body::Pmtud(Pmtud { link, size }, padding));
        self.count_tx(node, link, |tx| tx.pmtud.count(sent));
    }

    /// Sends a control packet, always in knet's format, to the link's configured address. Returns the datagram's length.
    pub(super) fn send_control(&mut self, node: NodeId, link: u8, body: Body) -> usize {
        let Some(host) = self.hosts.get(&node) else { return 0 };
        let Some(to) = host.links.get(&link).map(|link| Recipients::One(link.remote)) else { return 0 };
        let offer = matches!(&body, Body::Pong(ping) if requests_offer(ping.time))
            .then(|| self.session.offer(host.aead.session.as_ref()));
        let (head, rest) = Packet { node: self.config.me, max_version: 0, body }.to_wire();
        let datagrams = self.crypto.seal(&[head.as_slice(), &rest, offer.as_slice().as_flattened()]);
        let segment = datagrams.len();
        self.outputs.push_back(Output::Send { link, to, datagrams, segment });
        segment
    }

    /// Updates a link's transmit counters.
    pub(super) fn count_tx(&mut self, node: NodeId, link: u8, count: impl FnOnce(&mut Direction)) {
        if let Some(link) = self.hosts.get_mut(&node).and_then(|host| host.links.get_mut(&link)) {
            count(&mut link.stats.tx);
        }
    }
}

/// The padding of probes.
static PADDING: [u8; 65_536] = [0; 65_536];
