//! The `udp` transport: one multicast (or broadcast) datagram for all, unicast for tokens, no encryption.
//!
//! Source: corosync `totemudp.c`, checked against corosync 3.1.7. Three sockets:
//!
//! | socket | bound to | does |
//! |---|---|---|
//! | groups | group, `mcastport` | receives what is sent to all |
//! | tokens | own address, `mcastport` | receives tokens |
//! | sender | own address, `mcastport` - 1 | sends everything |
//!
//! Differs: corosync takes datagrams from any source; here only those of configured addresses count, as with
//! the other transports.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use quorate_daemon::multicast;
use quorate_types::NodeId;
use socket2::Socket;

use super::{
    peers::Peers,
    socket::{self, DATAGRAM_MAX, RingSocket},
};

/// Hops of a multicast packet when `totem.interface.ttl` is not set. Source: corosync.conf(5).
pub(crate) const TTL: u8 = 1;

/// Where packets for all go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Group {
    /// The multicast group, or 255.255.255.255 for `broadcast: yes`.
    pub address: IpAddr,
    /// Hops that a packet may take, `totem.interface.ttl`.
    pub ttl: u8,
}

impl Group {
    /// The broadcast address of the local network: `totem.interface.broadcast`.
    pub const BROADCAST: Self = Self { address: IpAddr::V4(Ipv4Addr::BROADCAST), ttl: TTL };

    /// The group that belongs to a cluster's name.
    #[must_use]
    pub fn address_of(cluster_name: &str, link: u8, ipv6: bool) -> IpAddr {
        corosync_conf::multicast_group(cluster_name, link, ipv6)
    }
}

/// The sockets of the ring and the addresses of its members.
#[derive(Debug)]
pub(crate) struct Multicast {
    groups: RingSocket,
    tokens: RingSocket,
    sender: RingSocket,
    /// Group and port.
    to_all: SocketAddr,
    peers: Peers,
    buffer: Vec<u8>,
}

impl Multicast {
    /// Opens the three sockets. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Any operating system error: address in use, address not local, no such device for the group.
    pub(super) fn open(local: SocketAddr, group: Group) -> io::Result<Self> {
        let to_all = SocketAddr::new(group.address, local.port());
        let mut from = local;
        from.set_port(local.port().wrapping_sub(1));
        Ok(Self {
            groups: open(to_all, |socket| multicast::join(socket, group.address, local.ip()))?,
            tokens: open(local, |_| Ok(()))?,
            sender: open(from, |socket| sends_to(socket, group, local.ip()))?,
            to_all,
            peers: Peers::default(),
            buffer: vec![0; DATAGRAM_MAX],
        })
    }

    pub(super) fn set_peers(&mut self, peers: &BTreeMap<NodeId, SocketAddr>) {
        self.peers.set(peers);
    }

    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.tokens.poll_readable(context) {
            Poll::Pending => self.groups.poll_readable(context),
            ready => ready,
        }
    }

    /// Messages before tokens: a token that overtakes its messages causes needless retransmission requests.
    pub(super) fn receive(&mut self, now: Instant) -> Option<(NodeId, Bytes)> {
        let Self { groups, tokens, buffer, peers, .. } = self;
        groups.receive(buffer, peers, now).or_else(|| tokens.receive(buffer, peers, now))
    }

    pub(super) fn send_to(&mut self, node: NodeId, packet: &[u8]) {
        self.sender.send_to(self.peers.get_mut(node), packet);
    }

    /// One datagram for all; counted for each.
    pub(super) fn send_to_all(&mut self, packet: &[u8]) {
        let sent = self.sender.send(&[self.to_all], packet, None).is_empty();
        for peer in self.peers.iter_mut() {
            peer.counters.sent(packet.len(), sent);
        }
    }
}

fn open(address: SocketAddr, prepare: impl FnOnce(&Socket) -> io::Result<()>) -> io::Result<RingSocket> {
    let socket = socket::unbound(address)?;
    // As corosync: several groups of one machine may share a port.
    socket.set_reuse_address(true)?;
    prepare(&socket)?;
    RingSocket::bind(socket, address)
}

fn sends_to(socket: &Socket, group: Group, local: IpAddr) -> io::Result<()> {
    match group.address.is_multicast() {
        true => multicast::send_from(socket, local, group.ttl, false),
        false => socket.set_broadcast(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_is_the_one_that_corosync_derives_from_the_name() {
        // Seen on the wire: capture udp-3node.pcap, cluster "wirelab".
        assert_eq!(Group::address_of("wirelab", 0, false).to_string(), "239.192.55.52");
        assert_eq!(Group::address_of("wirelab", 0, true).to_string(), "ff15::37fc");
    }

    #[test]
    fn every_name_has_a_group() {
        for name in ["", "a", "a-very-long-name-that-wraps-the-hash-around-more-than-once", "\u{00e4}"] {
            for link in [0, 7] {
                assert!(Group::address_of(name, link, false).is_multicast(), "{name}");
                assert!(Group::address_of(name, link, true).is_multicast(), "{name}");
            }
        }
    }
}
