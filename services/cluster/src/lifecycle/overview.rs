//! `GetCluster` and `GetNode`.

use corosync_conf::ClusterConf;
use quorate_client::unavailable;
use quorate_daemon::last_error;
use quorate_pki::{
    ca::{self, CertificateFacts},
    paths,
};
use quorate_proto::{
    config::v1::get_status_response::State,
    gateway::v1::{ClusterNode, DaemonState, GetClusterResponse, GetNodeResponse},
    membership::v1::RingState,
};
use quorate_types::Reason;
use tonic::Code;
use tonic_health::pb::health_check_response::ServingStatus;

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
            Some(why) => Err(Error::new(Code::FailedPrecondition, Reason::ConfigurationInvalid, why)),
            None => Ok(GetClusterResponse::default()),
        };
    };
    let mut nodes = Vec::new();
    for known in &conf.nodes {
        let gateway = node.gateway_of(known.name.as_str()).await;
        let certificate_expires = certificate_end(node, known.name.as_str()).await;
        nodes.push(ClusterNode {
            name: known.name.to_string(),
            node_id: known.id.get(),
            votes: known.votes,
            link_addresses: known.addresses.values().cloned().collect(),
            gateway_address: gateway.unwrap_or_default(),
            certificate_expires,
        });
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

/// Expiry of a node's published certificate.
async fn certificate_end(node: &LocalNode, name: &str) -> Option<prost_types::Timestamp> {
    let file = node.store.get(&paths::certificate(name)).await.ok()??;
    let found = ca::certificates(&file.text()).ok()?;
    Some(CertificateFacts::from_der(found.first()?).ok()?.not_after.into())
}

/// The state of this node's core daemons.
pub async fn node(node: &LocalNode) -> GetNodeResponse {
    let mut daemons = Vec::new();
    for daemon in ["membershipd", "quorumd", "configd"] {
        daemons.push(match node.daemons.health(daemon).await {
            Ok(ServingStatus::Serving) => state(daemon, Ok(())),
            Ok(_) => state(daemon, Err(why_not(node, daemon).await)),
            Err(error) => state(daemon, Err(unreachable(node, daemon, &error))),
        });
    }
    // The call has passed through both, but the gateway may lack its TCP port.
    daemons.push(state("gatewayd", last_error::read(&node.root.socket("gatewayd")).map_or(Ok(()), Err)));
    daemons.push(state(crate::NAME, Ok(())));
    GetNodeResponse {
        node_name: node.name.to_string(),
        daemons,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host: Some(host_load::load()),
    }
}

pub(crate) fn state(name: &str, serving: Result<(), String>) -> DaemonState {
    let reason = serving.err();
    DaemonState { name: name.to_owned(), serving: reason.is_none(), reason: reason.unwrap_or_default() }
}

pub(crate) fn unreachable(node: &LocalNode, daemon: &str, error: &Error) -> String {
    let cause = unavailable::broken_conf(&node.root).or_else(|| last_error::read(&node.root.socket(daemon)));
    format!("not responding ({}){}", error.message(), cause.map(|it| format!(": {it}")).unwrap_or_default())
}

/// Asks a daemon why it is not serving.
async fn why_not(node: &LocalNode, daemon: &str) -> String {
    let said = match daemon {
        "membershipd" => node.daemons.ring_status().await.map(|ring| {
            let state = ring.state();
            if state == RingState::Down {
                return format!("this node has no ring: {}", ring.down_reason);
            }
            format!(
                "the ring is in state {}",
                state.as_str_name().trim_start_matches("RING_STATE_").to_lowercase()
            )
        }),
        "quorumd" => node.daemons.quorum_status().await.map(|votes| votes.reason),
        _ => node.daemons.store_status().await.map(|store| match store.state() {
            State::Synchronising => "synchronizing the config store with the other members".to_owned(),
            _ => store.reason,
        }),
    };
    let said = said.unwrap_or_else(|error| unreachable(node, daemon, &error));
    if said.is_empty() { "it reports NOT_SERVING".to_owned() } else { said }
}
