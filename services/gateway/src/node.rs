//! This node, as the gateway sees it.

use std::{net::SocketAddr, sync::Arc};

use quorate_daemon::client::deadline;
use quorate_pki::identity::IdentityStore;
use quorate_proto::config::v1::{AppendLogRequest, status_service_client::StatusServiceClient};
use quorate_types::NodeName;

use crate::{
    client::{Daemons, READ},
    tree::Tree,
};

/// Syslog priority of cluster log entries.
const NOTICE: u32 = 5;

/// This node.
pub struct LocalNode {
    /// Node name.
    pub name: NodeName,
    /// Listen address of the TLS port.
    pub address: SocketAddr,
    /// The other daemons.
    pub daemons: Daemons,
    /// The config store.
    pub tree: Tree,
    /// The TLS identity, which clusterd replaces.
    pub identity: Arc<IdentityStore>,
}

impl LocalNode {
    /// Appends to the cluster log. A failure is only logged: the operation has already happened.
    pub async fn log(&self, caller: &str, message: &str) {
        let entry = AppendLogRequest {
            user: caller.to_owned(),
            tag: "pvecm".to_owned(),
            pid: std::process::id(),
            priority: NOTICE,
            message: message.to_owned(),
        };
        let mut log = StatusServiceClient::new(self.daemons.channel("configd"));
        if let Err(status) = log.append_log(deadline(entry, READ)).await {
            tracing::warn!(reason = status.message(), message, "cannot append to the cluster log");
        }
    }
}
