//! `GetCluster` and `GetNode`.

use corosync_conf::ClusterConf;
use quorate_client::unavailable;
use quorate_pki::{
    ca::{self, CertificateFacts},
    paths,
};
use quorate_proto::gateway::v1::{ClusterNode, GetClusterResponse, GetNodeResponse};
use quorate_types::Reason;

use super::host_load;
use crate::{
    LocalNode, corosync,
    error::{Error, Result},
};

/// The cluster's nodes. The cluster name is empty if this node is standalone.
///
/// # Errors
/// `CONFIGURATION_INVALID` if the local corosync.conf cannot be parsed.
pub async fn cluster(node: &LocalNode) -> Result<GetClusterResponse> {
    let mut conf = node.cluster_conf().await;
    if conf.is_none() && corosync::ring_obstacle(node).await.is_some() {
        // Not standalone: the store cannot get the cluster's file without a ring.
        conf = node.local_conf().and_then(|text| ClusterConf::parse(&text).ok());
    }
    let Some(conf) = conf else {
        return match unavailable::broken_conf(&node.root) {
            Some(why) => Err(Error::precondition(Reason::ConfigurationInvalid, why)),
            None => Ok(GetClusterResponse::default()),
        };
    };
    let mut nodes = Vec::new();
    for known in &conf.nodes {
        let gateway = node.gateway_of(known.name.as_str()).await;
        let certificate_expires = certificate_end(node, known.name.as_str()).await;
        nodes.push(ClusterNode { certificate_expires, ..describe(known, gateway) });
    }
    let ca_fingerprint = node.identity.current().ca_fingerprint();
    Ok(GetClusterResponse {
        cluster_name: conf.totem.cluster_name.clone(),
        config_version: conf.totem.config_version,
        nodes,
        ca_fingerprint: ca_fingerprint.map(|f| f.to_string()).unwrap_or_default(),
        transport: conf.totem.transport.to_string(),
        secure: conf.totem.is_protected(),
    })
}

/// A member as the API returns it, without the expiry of its certificate.
pub(super) fn describe(known: &corosync_conf::Node, gateway: Option<String>) -> ClusterNode {
    ClusterNode {
        name: known.name.to_string(),
        node_id: known.id.get(),
        votes: known.votes,
        link_addresses: known.addresses.values().cloned().collect(),
        gateway_address: gateway.unwrap_or_default(),
        certificate_expires: None,
    }
}

/// Expiry of a node's published certificate.
async fn certificate_end(node: &LocalNode, name: &str) -> Option<prost_types::Timestamp> {
    let file = node.store.get(&paths::certificate(name)).await.ok()??;
    let found = ca::certificates(&file.text()).ok()?;
    Some(CertificateFacts::from_der(found.first()?).ok()?.not_after.into())
}

/// The state of this node's core daemons.
pub async fn node(node: &LocalNode) -> GetNodeResponse {
    GetNodeResponse {
        node_name: node.name.to_string(),
        daemons: clusterd_health::core_daemons(node).await,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host: Some(host_load::load()),
    }
}
