//! The cluster's name and nodes.

use std::collections::BTreeMap;

use quorate_daemon::client::{DEADLINE, daemon_channel, deadline};
use quorate_proto::quorum::v1::{
    GetStatusRequest, QuorumNode, QuorumStatus, quorum_node::State,
    quorum_service_client::QuorumServiceClient,
};

use crate::Registry;
use crate::error::Error;

/// Whether a node is online.
pub fn is_member(node: &QuorumNode) -> bool {
    node.state() == State::Member
}

impl Registry {
    /// The name of the cluster; `None` on a standalone node.
    pub async fn cluster_name(&self) -> Option<String> {
        let file = self.store.get("corosync.conf").await.ok()??;
        Some(corosync_conf::Tree::parse(&file.text()).ok()?.value("totem.cluster_name")?.to_owned())
    }

    /// Whether each node is online, by name; empty on a standalone node.
    pub async fn cluster_nodes(&self) -> Result<BTreeMap<String, bool>, Error> {
        let nodes = self.quorum_status().await?.nodes;
        Ok(nodes.iter().map(|node| (node.name.clone(), is_member(node))).collect())
    }

    /// The votes, as quorumd counts them.
    pub async fn quorum_status(&self) -> Result<QuorumStatus, Error> {
        let mut quorum = QuorumServiceClient::new(daemon_channel(&self.root, "quorumd"));
        let status = quorum.get_status(deadline(GetStatusRequest {}, DEADLINE)).await?.into_inner().status;
        Ok(status.unwrap_or_default())
    }
}
