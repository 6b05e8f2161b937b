//! The ring's packet transport: one of corosync's three, selected by `totem.transport`.
//!
//! | transport | to all | protection | links |
//! |---|---|---|---|
//! | `knet` | one datagram per member and link | `secauth`, `crypto_cipher`, `crypto_hash` | 8 |
//! | `udpu` | one datagram per member | none | 1 |
//! | `udp` | one datagram | none | 1 |
//!
//! All of them can drop packets silently; the ring requests retransmission.

mod knet;
mod multicast;
mod peers;
mod socket;
mod udpu;

use std::{
    collections::BTreeSet,
    future::poll_fn,
    io,
    net::{SocketAddr, UdpSocket},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use membership_core::{srp::Destination, unlisted::UnlistedSenders};
use quorate_types::NodeId;

use self::{knet::Knet, multicast::Multicast, peers::Peers, udpu::Udpu};
pub use self::{knet::KnetConfig, multicast::Group, peers::LinkCounters};
use crate::{
    config::{RingConfig, TransportConfig},
    error::Error,
    view::LinkView,
};

const NOT_LOCAL: &str = "that address is not on this host: assign it to an interface, or, if the node has moved, run 'pvecm readdress NEW_ADDRESS'";
const WAY_OUT: &str = "another program may be using the port, or the address may not be on this host: see \
                       ringX_addr and totem.interface.mcastport in corosync.conf";

/// The warning that this transport is insecure on a shared network.
const UNPROTECTED: &str = "packets of the ring are neither authenticated nor encrypted: use a trusted network, or knet with secauth: on";

/// The sockets of the ring.
pub(crate) struct Transport {
    wire: Wire,
    local: SocketAddr,
    buffer: u32,
}

enum Wire {
    Knet(Box<Knet>),
    Udpu(Udpu),
    Multicast(Multicast),
}

impl Transport {
    /// Opens the sockets; nothing is sent yet. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Bind`] names the address; [`Error::Crypto`] a key that cannot be used.
    pub(crate) fn open(now: Instant, config: &RingConfig) -> Result<Self, Error> {
        let local = config.local_address();
        let failed = |source| bind_failed(local, source);
        let wire = match &config.transport {
            TransportConfig::Knet(knet) => Wire::Knet(Box::new(Knet::open(now, config, knet)?)),
            TransportConfig::Udpu => {
                let mut udpu = Udpu::open(local).map_err(failed)?;
                udpu.set_peers(&config.peer_addresses());
                Wire::Udpu(udpu)
            }
            TransportConfig::Udp(group) => {
                let mut multicast = Multicast::open(local, *group).map_err(failed)?;
                multicast.set_peers(&config.peer_addresses());
                Wire::Multicast(multicast)
            }
        };
        if !config.transport.is_protected() {
            tracing::warn!(transport = config.transport.name(), "{UNPROTECTED}");
        }
        Ok(Self { wire, local, buffer: socket::buffer(local).map_err(failed)? })
    }

    /// The usable buffer size of each socket, in bytes.
    pub(crate) fn buffer(&self) -> u32 {
        self.buffer
    }

    /// Checks that a ring bound to `present` could open the sockets of another configuration. This detects a non-local
    /// address or a port in use before the ring depends on it.
    ///
    /// # Errors
    /// [`Error::Bind`] names the address.
    pub(crate) fn check(config: &RingConfig, present: &BTreeSet<SocketAddr>) -> Result<(), Error> {
        for (_, address) in config.local_addresses().into_iter().filter(|(_, it)| !present.contains(it)) {
            UdpSocket::bind(address).map_err(|source| bind_failed(address, source))?;
        }
        Ok(())
    }

    /// Waits until a socket may be readable.
    ///
    /// # Errors
    /// Only if the runtime is shutting down.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        poll_fn(|context| self.poll_readable(context)).await
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.wire {
            Wire::Knet(knet) => knet.poll_readable(context),
            Wire::Udpu(udpu) => udpu.poll_readable(context),
            Wire::Multicast(multicast) => multicast.poll_readable(context),
        }
    }

    /// Must precede [`receive`](Self::receive) in each turn of the event loop.
    pub(crate) fn begin_turn(&mut self) {
        if let Wire::Knet(knet) = &mut self.wire {
            knet.begin_turn();
        }
    }

    /// The next packet of the ring with the node it came from, or `None` if nothing is waiting.
    pub(crate) fn receive(&mut self, now: Instant) -> Option<(NodeId, Bytes)> {
        match &mut self.wire {
            Wire::Knet(knet) => knet.receive(now),
            Wire::Udpu(udpu) => udpu.receive(now),
            Wire::Multicast(multicast) => multicast.receive(now),
        }
    }

    /// Sends a packet. A failed send is treated as packet loss.
    pub(crate) fn send(&mut self, now: Instant, to: Destination, packet: Bytes) {
        match (&mut self.wire, to) {
            (Wire::Knet(knet), to) => knet.send(now, to, packet),
            (Wire::Udpu(udpu), Destination::Node(node)) => udpu.send_to(node, &packet),
            (Wire::Udpu(udpu), Destination::All) => udpu.send_to_all(&packet),
            (Wire::Multicast(multicast), Destination::Node(node)) => multicast.send_to(node, &packet),
            (Wire::Multicast(multicast), Destination::All) => multicast.send_to_all(&packet),
        }
    }

    /// The next deadline for [`handle_timer`](Self::handle_timer).
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        match &self.wire {
            Wire::Knet(knet) => knet.next_deadline(),
            Wire::Udpu(_) | Wire::Multicast(_) => None,
        }
    }

    /// Sends pings and detects failed links.
    pub(crate) fn handle_timer(&mut self, now: Instant) {
        if let Wire::Knet(knet) = &mut self.wire {
            knet.handle_timer(now);
        }
    }

    /// Applies the member list and the other settings that can change at runtime. Returns whether a key change has
    /// begun, whose phases must be passed to [`crypto_phase`](Self::crypto_phase).
    ///
    /// # Errors
    /// As [`open`](Self::open); the configuration is then unchanged.
    pub(crate) fn reconfigure(&mut self, now: Instant, config: &RingConfig) -> Result<bool, Error> {
        let begins = match (&mut self.wire, &config.transport) {
            (Wire::Knet(knet), TransportConfig::Knet(settings)) => knet.reconfigure(now, config, settings)?,
            (Wire::Udpu(udpu), _) => {
                udpu.set_peers(&config.peer_addresses());
                false
            }
            (Wire::Multicast(multicast), _) => {
                multicast.set_peers(&config.peer_addresses());
                false
            }
            (Wire::Knet(_), _) => {
                unreachable!("another transport is another ring: see RingConfig::fits_in_place")
            }
        };
        self.local = config.local_address();
        Ok(begins)
    }

    /// Applies a new token timeout, which also scales link failure detection.
    pub(crate) fn set_token_timeout(&mut self, now: Instant, config: &RingConfig, token: Duration) {
        if let (Wire::Knet(knet), TransportConfig::Knet(settings)) = (&mut self.wire, &config.transport) {
            knet.set_token_timeout(now, config, settings, token);
        }
    }

    /// Handles a key change phase that the ring has delivered in total order.
    pub(crate) fn crypto_phase(&mut self, now: Instant, phase: u32) {
        if let Wire::Knet(knet) = &mut self.wire {
            knet.crypto_phase(now, phase);
        }
    }

    /// All links to other nodes, by node and link. One without pings counts as connected while packets arrive.
    pub(crate) fn links(&self, now: Instant, silence: Duration) -> Vec<LinkView> {
        match &self.wire {
            Wire::Knet(knet) => knet.links(),
            Wire::Udpu(udpu) => self.single_links(udpu.peers(), now, silence),
            Wire::Multicast(multicast) => self.single_links(multicast.peers(), now, silence),
        }
    }

    fn single_links(&self, peers: &Peers, now: Instant, silence: Duration) -> Vec<LinkView> {
        let connected = |counters: &LinkCounters| {
            counters.last_rx.is_some_and(|last| now.saturating_duration_since(last) < silence)
        };
        peers
            .iter()
            .map(|(node, peer)| LinkView {
                node,
                link: 0,
                local: self.local,
                remote: peer.address,
                connected: connected(&peer.counters),
                cipher: None,
                counters: peer.counters,
                pings: None,
            })
            .collect()
    }

    /// Senders whose address is not configured.
    pub(crate) fn unlisted_senders(&self) -> &UnlistedSenders {
        match &self.wire {
            Wire::Knet(knet) => knet.unlisted_senders(),
            Wire::Udpu(udpu) => udpu.peers().unlisted_senders(),
            Wire::Multicast(multicast) => multicast.peers().unlisted_senders(),
        }
    }

    /// Datagrams dropped before the ring saw them, by reason.
    pub(crate) fn dropped(&self) -> Vec<(&'static str, u64)> {
        match &self.wire {
            Wire::Knet(knet) => knet.dropped(),
            Wire::Udpu(udpu) => vec![("unlisted_address", udpu.peers().unlisted())],
            Wire::Multicast(multicast) => vec![("unlisted_address", multicast.peers().unlisted())],
        }
    }
}

fn bind_failed(address: SocketAddr, source: io::Error) -> Error {
    let way_out = if source.kind() == io::ErrorKind::AddrNotAvailable { NOT_LOCAL } else { WAY_OUT };
    Error::Bind { address, way_out, source }
}
