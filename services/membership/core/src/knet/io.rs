//! Inputs, outputs and status of the links.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_types::NodeId;

use super::config::CheckedConfig;
use crate::srp::Destination;

/// The name of the cipher that Quorate nodes negotiate.
pub const AEAD_CIPHER: &str = "aes256-gcm";

/// An event for the links.
#[derive(Debug, Clone)]
pub enum Input {
    /// A received datagram; see [`Links::receive`](super::Links::receive).
    Datagram {
        /// The link whose socket received it.
        link: u8,
        /// The source address.
        from: SocketAddr,
        /// Its payload.
        datagram: Bytes,
    },
    /// Send a ring packet. Dropped where no link is usable.
    Send {
        /// The destination; "all" means all other reachable nodes.
        to: Destination,
        /// The packet.
        packet: Bytes,
    },
    /// [`Links::next_deadline`](super::Links::next_deadline) has been reached.
    Timer,
    /// The kernel rejected a datagram that exceeds the interface's MTU (EMSGSIZE).
    TooLong {
        /// The link.
        link: u8,
        /// The destination.
        to: SocketAddr,
        /// Length of the datagram in bytes, without IP and UDP headers.
        datagram_len: usize,
        /// The interface's MTU, if the kernel reported it.
        interface_mtu: Option<usize>,
    },
    /// The kernel did not send a datagram for another reason. Counted.
    SendFailed {
        /// The link.
        link: u8,
        /// The destination.
        to: SocketAddr,
    },
    /// A new configuration. Unchanged links keep their state.
    Reconfigure(Box<CheckedConfig>),
}

/// An action for the driver, to be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send datagrams from a link's socket. Errors count as packet loss, and are reported with [`Input::TooLong`] or [`Input::SendFailed`].
    Send {
        /// The link.
        link: u8,
        /// The destinations.
        to: Recipients,
        /// One datagram, or the fragments of a packet back to back.
        datagrams: Bytes,
        /// Length of each datagram; the last may be shorter. Never 0.
        segment: usize,
    },
    /// Deliver a packet to the ring.
    Deliver {
        /// The sender, authenticated if crypto is on.
        from: NodeId,
        /// The packet.
        packet: Bytes,
    },
    /// A link to a host went up or down.
    LinkChanged {
        /// The host.
        node: NodeId,
        /// The link.
        link: u8,
        /// Up.
        up: bool,
    },
    /// A host became reachable or unreachable.
    HostChanged {
        /// The host.
        node: NodeId,
        /// Whether it has a usable link.
        reachable: bool,
    },
    /// The fragment size has changed.
    MtuChanged {
        /// The size in bytes.
        data_mtu: usize,
    },
}

/// A datagram's destinations; cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipients {
    /// To one address.
    One(SocketAddr),
    /// A copy to each.
    Many(Arc<[SocketAddr]>),
}

impl Recipients {
    /// The addresses.
    #[must_use]
    pub fn as_slice(&self) -> &[SocketAddr] {
        match self {
            Self::One(address) => std::slice::from_ref(address),
            Self::Many(addresses) => addresses,
        }
    }
}

/// The current state of a link to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkStatus {
    /// The host.
    pub node: NodeId,
    /// The link.
    pub link: u8,
    /// This node's address on it, if configured.
    pub local: Option<SocketAddr>,
    /// The host's address on it.
    pub remote: SocketAddr,
    /// The link is also configured on this node.
    pub enabled: bool,
    /// It is up.
    pub connected: bool,
    /// It currently carries data; in round-robin mode, in its turn.
    pub active: bool,
    /// Its MTU in bytes, IP and UDP headers included, rounded down to whole cipher blocks; `None` when not even the minimum size
    /// arrives.
    pub mtu: Option<u16>,
    /// The bytes of data that fit a packet of that size.
    pub data_mtu: Option<usize>,
    /// The cipher of data sent to the host: [`AEAD_CIPHER`], or knet's, such as `aes256-cbc`. `None` without encryption.
    pub cipher: Option<&'static str>,
    /// Average round-trip time; zero before the first pong.
    pub latency: Duration,
}
