//! Calls to another node's guestd, which pass through both gateways, and this node's address for disk data.

use guestd_registry::Registry;
use quorate_daemon::{
    caller,
    client::{DaemonChannel, daemon_channel},
    scoped::ScopedIp,
};
use quorate_formats::{cidr::Cidr, datacenter::DatacenterConfig, paths::DATACENTER_CFG};
use quorate_types::{NodeName, Reason};
use tonic::{Code, Request, Status};

use crate::{Error, Result};

fn failed(message: String) -> Error {
    Error::new(Code::FailedPrecondition, Reason::ReplicationFailed, message)
}

/// A channel to another node's guestd, which sees this node as the [`caller`].
pub(crate) fn channel(registry: &Registry, node: &str) -> Result<DaemonChannel> {
    let name = node.parse::<NodeName>().map_err(|error| failed(error.to_string()))?;
    Ok(daemon_channel(&registry.root, "gatewayd").at(&name))
}

/// The name of the node that makes a call. The gateway also admits root, so this rejects every caller that is not a node.
pub(crate) fn caller<T>(request: &Request<T>) -> Result<String> {
    let message = "only another node of the cluster may make this call";
    caller::node(request)
        .ok_or_else(|| Error::new(Code::PermissionDenied, Reason::ReplicationRoleMismatch, message))
}

/// Whether a call has failed because the other node did not respond, so that its outcome is unknown.
pub(crate) fn is_unanswered(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
}

/// This node's address in `network`, or if that is empty in the replication network of `datacenter.cfg`.
pub(crate) async fn own_address(registry: &Registry, network: &str) -> Result<ScopedIp> {
    let network = if network.is_empty() {
        let text = registry.store.get(DATACENTER_CFG).await?.map(|file| file.text()).unwrap_or_default();
        let configured = DatacenterConfig::parse(&text).replication_network();
        configured.map_err(|error| failed(format!("{DATACENTER_CFG}: {error}")))?
    } else {
        Some(network.parse::<Cidr>().map_err(|error| failed(error.to_string()))?)
    };
    let found =
        quorate_pki::transfer::own_address(&registry.store, &registry.root, &registry.settings, network);
    found.await.map_err(failed)
}
