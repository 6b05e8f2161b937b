//! The client's configuration: `quorum.device` of corosync.conf. Source: corosync-qdevice(8).

use std::time::Duration;

use quorate_types::NodeId;
pub use quorate_types::corosync::{
    DeviceAlgorithm as Algorithm, DeviceTieBreaker as TieBreaker, DeviceTls as Encryption,
};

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
