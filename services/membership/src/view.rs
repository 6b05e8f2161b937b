//! The ring's published state: a small view that is always available, and a full snapshot on demand.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime},
};

use membership_core::{
    knet,
    srp::{ConfigurationChange, StateName},
};
use quorate_types::{NodeId, RingId};

use crate::transport::LinkCounters;

/// The current configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RingView {
    /// Whether this node has a ring.
    pub up: bool,
    /// The last regular configuration.
    pub ring: RingId,
    /// Its members, ascending.
    pub members: Vec<NodeId>,
    /// Whether the synchronisation after it is complete.
    pub synchronised: bool,
}

/// A change of configuration, for watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigurationEvent {
    /// A transitional or a regular configuration.
    Changed(ConfigurationChange),
    /// The synchronisation after a regular configuration is complete.
    Synchronised {
        /// The ring.
        ring: RingId,
        /// Its members.
        members: Vec<NodeId>,
    },
    /// The ring is down.
    Down,
}

/// A configured node, as seen from here.
#[derive(Debug, Clone)]
pub struct MemberView {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Whether it is in the ring.
    pub online: bool,
    /// When it last joined or left, if ever.
    pub since: Option<SystemTime>,
    /// Whether it sent a leave message.
    pub left_cleanly: bool,
    /// Its configuration version, if announced.
    pub config_version: u64,
    /// Its feature level; 0 if it announced none.
    pub feature_level: u32,
}

/// A link to another node.
#[derive(Debug, Clone)]
pub struct LinkView {
    /// The other node.
    pub node: NodeId,
    /// The link's number.
    pub link: u8,
    /// The local address.
    pub local: SocketAddr,
    /// The remote address.
    pub remote: SocketAddr,
    /// Whether pongs arrive; without pings, whether a packet arrived within the token timeout.
    pub connected: bool,
    /// Traffic.
    pub counters: LinkCounters,
    /// The cipher of data sent to the node; `None` without encryption.
    pub cipher: Option<&'static str>,
    /// Ping statistics; `None` on transports without pings.
    pub pings: Option<PingView>,
}

/// Ping statistics of a link.
#[derive(Debug, Clone, Copy)]
pub struct PingView {
    /// Average of the recent round-trip times.
    pub latency: Duration,
    /// Minimum since the link was configured.
    pub latency_min: Duration,
    /// Minimum of the last eight.
    pub latency_recent_min: Duration,
    /// Maximum since the link was configured.
    pub latency_max: Duration,
    /// Mean difference between consecutive round-trip times.
    pub jitter: Duration,
    /// Sum of all round-trip times.
    pub total: Duration,
    /// Sample count per bucket of [`knet::LATENCY_BOUNDS_US`].
    pub ranges: [u64; knet::LATENCY_BOUNDS_US.len() + 1],
    /// Pings sent since the link was configured.
    pub sent: u64,
    /// Pongs received; the rest were lost in either direction, or are in flight.
    pub pongs: u64,
    /// Path MTU in bytes, including the IP header.
    pub mtu: u32,
    /// Payload bytes in a packet of that size.
    pub data_mtu: u32,
    /// Times the link came up.
    pub ups: u64,
    /// Times it went down.
    pub downs: u64,
}

/// A sender whose address is not configured.
#[derive(Debug, Clone, Copy)]
pub struct UnlistedSenderView {
    /// The address.
    pub address: IpAddr,
    /// Datagrams that were dropped.
    pub packets: u64,
    /// Time since the last one.
    pub silence: Duration,
}

/// The full state of a running ring.
#[derive(Debug, Clone)]
pub struct UpSnapshot {
    /// Name of the cluster.
    pub cluster_name: String,
    /// Version of the active corosync.conf.
    pub config_version: u64,
    /// The transport: knet, udpu or udp.
    pub transport: &'static str,
    /// Whether packets are authenticated.
    pub secure: bool,
    /// This node.
    pub me: NodeId,
    /// State of the Totem machine.
    pub state: StateName,
    /// When the current configuration was installed.
    pub installed: Option<SystemTime>,
    /// Effective token timeout.
    pub token_timeout: Duration,
    /// Maximum time to detect a node failure and install the next configuration.
    pub detection_worst_case: Duration,
    /// Feature level of the ring: the lowest of its members; 0 until they have synchronised.
    pub feature_level: u32,
    /// Whether all members have agreed to the fast timers.
    pub fast_detection: bool,
    /// All configured nodes.
    pub members: Vec<MemberView>,
    /// Where this node's sockets are bound.
    pub bound: BTreeSet<SocketAddr>,
    /// All links.
    pub links: Vec<LinkView>,
    /// The longest time between two tokens of one ring since the daemon started.
    pub token_rotation_max: Duration,
    /// Total messages queued on all members, according to the last token.
    pub backlog: u32,
    /// Maximum packets that this node sends on its next token visit.
    pub visit_max: u32,
    /// Counters by corosync's names.
    pub counters: BTreeMap<String, u64>,
    /// Dropped packets by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Senders whose address is not configured.
    pub unlisted_senders: Vec<UnlistedSenderView>,
    /// Names of the running nodes that are kept out of the ring; this node's, if the others keep it out.
    pub quarantined: Vec<String>,
}

/// The view, and the details if the ring is up.
#[derive(Debug, Clone)]
pub struct RingSnapshot {
    /// The current configuration.
    pub view: RingView,
    /// Details of a ring that is up.
    pub up: Option<UpSnapshot>,
    /// Why there is no ring; empty while it is up.
    pub down_reason: String,
}
