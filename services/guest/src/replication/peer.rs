//! Calls to another node's guestd, which pass through both gateways, and this node's address for disk data.

use quorate_daemon::{
    caller,
    client::{DaemonChannel, daemon_channel},
    scoped::ScopedIp,
};
use quorate_formats::{cidr::Cidr, datacenter::DatacenterConfig, paths::DATACENTER_CFG};
use quorate_types::{NodeName, Reason};
use tonic::{Code, Request};

use crate::{error::Error, registry::Guests};

fn failed(message: String) -> Error {
    Error::Replication { code: Code::FailedPrecondition, reason: Reason::ReplicationFailed, message }
}

/// A channel to another node's guestd, which sees this node as the [`caller`].
pub(crate) fn channel(guests: &Guests, node: &str) -> Result<DaemonChannel, Error> {
    let name = node.parse::<NodeName>().map_err(|error| failed(error.to_string()))?;
    Ok(daemon_channel(&guests.root, "gatewayd").at(&name))
}

/// The node that makes a call. The gateway also admits root, who has no copy of the disks.
pub(crate) fn caller<T>(request: &Request<T>) -> Result<String, Error> {
    caller::node(request).ok_or_else(|| Error::Replication {
        code: Code::PermissionDenied,
        reason: Reason::ReplicationRoleMismatch,
        message: "only another node of the cluster may make this call".to_owned(),
    })
}

/// This node's address in `network`, or if that is empty in the replication network of `datacenter.cfg`.
pub(crate) async fn own_address(guests: &Guests, network: &str) -> Result<ScopedIp, Error> {
    let network = if network.is_empty() {
        let text = guests.store.get(DATACENTER_CFG).await?.map(|file| file.text()).unwrap_or_default();
        let configured = DatacenterConfig::parse(&text).replication_network();
        configured.map_err(|error| failed(format!("{DATACENTER_CFG}: {error}")))?
    } else {
        Some(network.parse::<Cidr>().map_err(|error| failed(error.to_string()))?)
    };
    let found = quorate_pki::transfer::own_address(&guests.store, &guests.root, &guests.settings, network);
    found.await.map_err(failed)
}
