//! The cluster's name and nodes.

use std::collections::BTreeMap;

use quorate_daemon::client::{DEADLINE, daemon_channel, deadline};
use quorate_proto::quorum::v1::{
    GetStatusRequest, quorum_node::State, quorum_service_client::QuorumServiceClient,
};

use crate::{error::Error, guests::Guests};

impl Guests {
    /// The name of the cluster; `None` on a standalone node.
    pub(crate) async fn cluster_name(&self) -> Option<String> {
        let file = self.store.get("corosync.conf").await.ok()??;
        Some(corosync_conf::Tree::parse(&file.text()).ok()?.value("totem.cluster_name")?.to_owned())
    }

    /// Whether each node is online, by name; empty on a standalone node.
    pub(crate) async fn cluster_nodes(&self) -> Result<BTreeMap<String, bool>, Error> {
        let mut quorum = QuorumServiceClient::new(daemon_channel(&self.root, "quorumd"));
        let status = quorum.get_status(deadline(GetStatusRequest {}, DEADLINE)).await?.into_inner().status;
        let nodes = status.map(|status| status.nodes).unwrap_or_default();
        Ok(nodes.iter().map(|node| (node.name.clone(), node.state() == State::Member)).collect())
    }
}
