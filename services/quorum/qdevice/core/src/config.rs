//! The client's configuration: `quorum.device` of corosync.conf. Source: corosync-qdevice(8).

use std::time::Duration;

use quorate_types::NodeId;

/// The server's decision algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// `test`: corosync's template algorithm, for development only.
    Test,
    /// `ffsplit` (fifty-fifty split): one vote for the largest partition; the score and the tie breaker decide between halves.
    Ffsplit,
    /// `2nodelms`: `lms` for two nodes, for development only.
    TwoNodeLms,
    /// `lms` (last man standing): enough votes to make a single node quorate.
    Lms,
}

/// Selects one of two equal partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TieBreaker {
    /// The partition with the lowest node ID.
    #[default]
    Lowest,
    /// The partition with the highest node ID.
    Highest,
    /// The partition with the given node.
    Node(NodeId),
}

/// The TLS mode of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Encryption {
    /// No TLS.
    Off,
    /// TLS if the server supports it.
    #[default]
    On,
    /// The connection fails unless the server supports TLS.
    Required,
}

/// The configuration of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The cluster name, by which the server groups its clients.
    pub cluster: String,
    /// This node.
    pub me: NodeId,
    /// Host name or address of the server.
    pub host: String,
    /// TCP port of the server.
    pub port: u16,
    /// See [`Encryption`].
    pub encryption: Encryption,
    /// See [`Algorithm`].
    pub algorithm: Algorithm,
    /// See [`TieBreaker`].
    pub tie_breaker: TieBreaker,
    /// Whether the previously quorate partition wins a tie. Takes precedence over the tie breaker.
    pub keep_active_partition: bool,
    /// The heartbeat interval that is announced to the server, which drops a client after 1.5 silent intervals.
    pub heartbeat: Duration,
    /// Timeout for connecting and the handshake.
    pub connect_timeout: Duration,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeId>,
    /// `config_version` of the corosync.conf with that node list.
    pub config_version: u64,
}

impl Config {
    /// Whether a change from `other` requires a reconnect. The node list and its version are updated in place.
    #[must_use]
    pub fn needs_new_connection(&self, other: &Self) -> bool {
        let comparable = |config: &Self| Self { nodes: Vec::new(), config_version: 0, ..config.clone() };
        comparable(self) != comparable(other)
    }
}
