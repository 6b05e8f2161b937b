//! This node's name and identity, and the calls to its daemons and its peers.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use corosync_conf::{ClusterConf, Node};
use quorate_client::ConfigStore;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, deadline},
};
use quorate_formats::floating_address::{self, FloatingAddress};
use quorate_pki::{identity::IdentityStore, nodes, peer};
use quorate_proto::{
    config::v1::AppendLogRequest,
    guest::v1::{GuestStatus, ListRequest, guest_service_client::GuestServiceClient},
};
use quorate_types::{NodeName, Reason};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    daemons::{Daemons, READ},
    error::{Error, Result},
    files,
};

/// Syslog priority of cluster log entries.
const NOTICE: u32 = 5;

/// This node's identity, and its connections to its other daemons and to the other nodes.
pub struct NodeAccess {
    /// Prefix of all paths.
    pub root: Root,
    /// Node name.
    pub name: NodeName,
    /// Address of the gateway, and the default address of link 0.
    pub address: IpAddr,
    /// Port of the gateway.
    pub gateway_port: u16,
    /// The other daemons.
    pub daemons: Daemons,
    /// The config store.
    pub store: ConfigStore,
    /// The TLS identity. The gateway uses a new certificate from its next handshake on.
    pub identity: IdentityStore,
    /// Cancelled when the daemon stops.
    pub shutdown: CancellationToken,
    /// The limit for connecting to a member, including the TLS handshake.
    pub dial_timeout: Duration,
}

impl NodeAccess {
    /// `var/lib/quorate/clusterd`.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.root.state_dir(crate::NAME)
    }

    /// The text of the local corosync.conf, if there is one.
    #[must_use]
    pub fn local_conf(&self) -> Option<String> {
        let content = files::read(&self.root.corosync_conf()).ok().flatten()?;
        Some(String::from_utf8_lossy(&content).into_owned())
    }

    /// The cluster's corosync.conf, or the local copy while configd is down. `None` if it is missing or invalid.
    pub async fn cluster_conf(&self) -> Option<ClusterConf> {
        nodes::cluster_conf(&self.store, &self.root).await
    }

    /// The gateway address that a node has published.
    pub async fn gateway_of(&self, name: &str) -> Option<String> {
        nodes::gateway_address(&self.store, name).await
    }

    /// Connects to a member's gateway with this node's certificate, and accepts any key that the CA has certified. This serves
    /// the checks and repairs that run while this node's replica may be too old to have the member's present key.
    ///
    /// # Errors
    /// The cause, as text.
    pub async fn connect(&self, member: &Node) -> Result<DaemonChannel, String> {
        self.dial(member, None).await
    }

    async fn dial(&self, member: &Node, certificate: Option<String>) -> Result<DaemonChannel, String> {
        let published = self.gateway_of(member.name.as_str()).await;
        let link = member.addresses.values().next().map(String::as_str);
        peer::connect_to_member(&self.identity.current(), published, link, certificate, self.dial_timeout)
            .await
    }

    /// The channel to a daemon of any node: its socket on this node, or the gateway of another one.
    ///
    /// # Errors
    /// As for [`Self::peer`].
    pub async fn channel_to(&self, name: &str, daemon: &str) -> Result<DaemonChannel> {
        if name == self.name.as_str() { Ok(self.daemons.channel(daemon)) } else { self.peer(name).await }
    }

    /// The guests of a member or of this node; `None` if its guestd does not respond in time.
    pub async fn guests_of(&self, name: &str, timeout: Duration) -> Option<Vec<GuestStatus>> {
        let channel = self.channel_to(name, "guestd").await.ok()?;
        let request = deadline(ListRequest {}, timeout);
        Some(GuestServiceClient::new(channel).list(request).await.ok()?.into_inner().guests)
    }

    /// [`Self::connect`] by node name.
    ///
    /// # Errors
    /// `NODE_UNKNOWN` or `NODE_UNREACHABLE`.
    pub async fn peer(&self, name: &str) -> Result<DaemonChannel> {
        let conf = self.cluster_conf().await;
        let member = conf.as_ref().and_then(|conf| conf.node_named(name)).ok_or_else(|| {
            let message = format!("the cluster has no node '{name}'; 'pvecm nodes' lists its nodes");
            Error::new(Code::NotFound, Reason::NodeUnknown, message).with("node", name)
        })?;
        self.dial(member, nodes::certificate(&self.store, name).await).await.map_err(|why| {
            let message = format!("node '{name}' cannot be reached: {why}");
            Error::new(Code::Unavailable, Reason::NodeUnreachable, message).with("node", name)
        })
    }

    /// Appends to the cluster log. A failure is only logged: the operation has already happened.
    pub async fn log(&self, caller: impl ToString, message: &str) {
        let entry = AppendLogRequest {
            user: caller.to_string(),
            tag: "pvecm".to_owned(),
            pid: std::process::id(),
            priority: NOTICE,
            message: message.to_owned(),
        };
        if let Err(status) = self.store.status_client().append_log(deadline(entry, READ)).await {
            tracing::warn!(reason = status.message(), message, "cannot append to the cluster log");
        }
    }
}

/// The stored setting of the floating address. An invalid one counts as none.
///
/// # Errors
/// A config store error.
pub async fn floating_address(node: &NodeAccess) -> Result<Option<FloatingAddress>> {
    let file = node.store.get(floating_address::PATH).await?;
    Ok(file.and_then(|file| FloatingAddress::parse(&file.content).ok()))
}
