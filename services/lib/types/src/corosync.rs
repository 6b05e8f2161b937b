//! The values of corosync.conf and of its protocols that the file's reader and the protocol cores share.
//!
//! Source: corosync.conf(5), votequorum(5) and corosync-qdevice(8).

use crate::NodeId;

/// `crypto_cipher` of corosync.conf.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cipher {
    /// Packets are not encrypted.
    #[default]
    None,
    /// AES-128 in CBC mode.
    Aes128,
    /// AES-192 in CBC mode.
    Aes192,
    /// AES-256 in CBC mode.
    Aes256,
}

/// `crypto_hash` of corosync.conf.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hash {
    /// Packets are not authenticated.
    #[default]
    None,
    /// HMAC-MD5, 16 bytes.
    Md5,
    /// HMAC-SHA-1, 20 bytes.
    Sha1,
    /// HMAC-SHA-256, 32 bytes.
    Sha256,
    /// HMAC-SHA-384, 48 bytes.
    Sha384,
    /// HMAC-SHA-512, 64 bytes.
    Sha512,
}

impl Hash {
    /// Length of the digest in bytes.
    #[must_use]
    pub const fn digest_length(self) -> usize {
        match self {
            Self::None => 0,
            Self::Md5 => 16,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }
}

/// `totem.link_mode`: which of a host's usable links carry data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkMode {
    /// The link with the highest priority; the lowest number breaks ties.
    #[default]
    Passive,
    /// All of them; the receiver drops duplicates.
    Active,
    /// Each link in turn, per packet.
    RoundRobin,
}

impl LinkMode {
    /// The word in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Passive => "passive",
            Self::Active => "active",
            Self::RoundRobin => "rr",
        }
    }
}

/// `auto_tie_breaker_node`: which half of an even split stays quorate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum TieBreaker {
    /// The half with the lowest node id. The default.
    #[default]
    Lowest,
    /// The half with the highest node id.
    Highest,
    /// The half with the first of these nodes; a later one counts when the earlier were not there.
    List(Vec<NodeId>),
}

/// `quorum.device.net.tls`: the TLS mode of the connection to the QNetd server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeviceTls {
    /// No TLS.
    Off,
    /// TLS if the server supports it.
    #[default]
    On,
    /// The connection fails unless the server supports TLS.
    Required,
}

/// `quorum.device.net.algorithm`: the server's decision algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeviceAlgorithm {
    /// `test`: corosync's template algorithm, for development only.
    Test,
    /// `ffsplit` (fifty-fifty split): one vote for the largest partition; the score and the tie breaker decide between halves.
    #[default]
    Ffsplit,
    /// `2nodelms`: `lms` for two nodes, for development only.
    TwoNodeLms,
    /// `lms` (last man standing): enough votes to make a single node quorate.
    Lms,
}

impl DeviceAlgorithm {
    /// The word in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Ffsplit => "ffsplit",
            Self::TwoNodeLms => "2nodelms",
            Self::Lms => "lms",
        }
    }
}

/// `quorum.device.net.tie_breaker`: selects one of two equal partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeviceTieBreaker {
    /// The partition with the lowest node ID.
    #[default]
    Lowest,
    /// The partition with the highest node ID.
    Highest,
    /// The partition with the given node.
    Node(NodeId),
}

/// Membership state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// A member of the ring; its votes count.
    Member,
    /// Not in the ring.
    Dead,
    /// In the ring, but leaves for good; its votes count no more.
    Leaving,
}

/// The QNetd server's vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeviceVote {
    /// There is no connection.
    #[default]
    Unreachable,
    /// The server has not yet voted on the current ring.
    Undecided,
    /// The server grants its votes to this partition.
    Granted,
    /// The server denies its votes to this partition.
    Refused,
}
