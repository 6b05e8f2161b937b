//! This node, as the gateway sees it.

use std::{net::SocketAddr, sync::Arc};

use quorate_client::{ConfigStore, Priority};
use quorate_daemon::client::{DEADLINE, deadline};
use quorate_pki::identity::IdentityStore;
use quorate_proto::config::v1::AppendLogRequest;
use quorate_types::NodeName;

use crate::proxy::daemons::Daemons;

/// This node.
pub struct LocalNode {
    /// Node name.
    pub name: NodeName,
    /// Listen address of the TLS port.
    pub address: SocketAddr,
    /// `password_join` of node.toml.
    pub password_join: bool,
    /// The other daemons.
    pub daemons: Daemons,
    /// The config store.
    pub store: ConfigStore,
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
            priority: Priority::Notice as u32,
            message: message.to_owned(),
        };
        if let Err(status) = self.store.status_client().append_log(deadline(entry, DEADLINE)).await {
            tracing::warn!(reason = status.message(), message, "cannot append to the cluster log");
        }
    }
}
