//! Asks nodes that are missing from the ring whether they still run, before an operator's override treats them as powered off.
//!
//! Only a gateway that presents the node's own certificate counts. Silence proves nothing, so the override still needs the operator's word.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use corosync_conf::Node;
use quorate_client::ConfigStore;
use quorate_daemon::{Root, telemetry::chain};
use quorate_proto::quorum::v1::{GetStatusRequest, quorum_service_client::QuorumServiceClient};
use rustls::ClientConfig;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tonic::Code;

use crate::{
    ca::CertificateFacts,
    identity::{self, Identity},
    nodes, peer, tls,
};

/// How long the nodes have to answer. All addresses are tried at once.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What contradicts the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// The node answers.
    Running,
    /// The node answers, and does not rule out that it has quorum. A gateway that hangs or rejects this node rules out nothing.
    Quorate,
}

/// A node that has given the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Witness {
    /// The node's name.
    pub node: String,
    /// The address and port at which it answered.
    pub address: String,
}

/// The first of the named nodes that gives `evidence` at its gateway's address or on one of its links.
pub async fn find(store: &ConfigStore, root: &Root, names: &[String], evidence: Evidence) -> Option<Witness> {
    let conf = nodes::cluster_conf(store, root).await?;
    let config = client_config(root)
        .inspect_err(|cause| tracing::warn!(cause, "cannot ask the missing nodes whether they run"))
        .ok()?;
    let mut asked = JoinSet::new();
    for node in names.iter().filter_map(|name| conf.node_named(name)) {
        for address in addresses(nodes::gateway_address(store, node.name.as_str()).await, node) {
            asked.spawn(ask(Witness { node: node.name.to_string(), address }, config.clone(), evidence));
        }
    }
    loop {
        if let Ok(Some(witness)) = asked.join_next().await? {
            return Some(witness);
        }
    }
}

fn client_config(root: &Root) -> Result<Arc<ClientConfig>, String> {
    let identity = Identity::load(&identity::directory(root)).map_err(|error| chain(&error))?;
    let ca = identity.ca_fingerprint().ok_or("this node has no certificate of the cluster")?;
    tls::client_config(ca, Some(&identity)).map_err(|error| chain(&error))
}

fn addresses(published: Option<String>, node: &Node) -> BTreeSet<String> {
    let links = node.addresses.values().filter_map(|link| peer::member_address(None, Some(link)));
    links.chain(published).collect()
}

async fn ask(witness: Witness, config: Arc<ClientConfig>, evidence: Evidence) -> Option<Witness> {
    let end = Instant::now() + TIMEOUT;
    let stream = peer::dial(&witness.address, config.clone(), TIMEOUT).await.ok()?;
    // Another member may have taken over the address.
    let facts = CertificateFacts::from_der(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
    if facts.common_name != witness.node {
        return None;
    }
    if evidence == Evidence::Running {
        return Some(witness);
    }
    let mut quorum = QuorumServiceClient::new(peer::channel(stream, &witness.address, config, TIMEOUT));
    let may_be_quorate = match timeout_at(end, quorum.get_status(GetStatusRequest {})).await {
        Ok(Ok(response)) => response.into_inner().status.is_none_or(|status| status.quorate),
        // Without quorumd, a node has no quorum.
        Ok(Err(status)) => status.code() != Code::Unavailable,
        Err(_) => true,
    };
    may_be_quorate.then_some(witness)
}

#[cfg(test)]
mod tests {
    use corosync_conf::ClusterConf;

    use super::*;

    #[test]
    fn the_gateway_and_every_link_are_asked_once() {
        let text = "totem {\n version: 2\n cluster_name: lab\n secauth: on\n}\nquorum {\n provider: corosync_votequorum\n}\n\
                    nodelist {\n node {\n name: hp2\n nodeid: 2\n \
                    ring0_addr: 10.0.0.2\n ring1_addr: fd00::2\n }\n}\n";
        let conf = ClusterConf::parse(text).unwrap();
        let of = |published: &str| Vec::from_iter(addresses(Some(published.to_owned()), &conf.nodes[0]));
        assert_eq!(of("10.0.0.2:8006"), ["10.0.0.2:8006", "[fd00::2]:8006"]);
        assert_eq!(of("10.9.0.2:8006"), ["10.0.0.2:8006", "10.9.0.2:8006", "[fd00::2]:8006"]);
    }
}
