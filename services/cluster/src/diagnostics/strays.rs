//! Findings about guests that have a process on a node without their configuration or lease.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_proto::{gateway::v1::Finding, quorum::v1::quorum_node::State};
use quorate_types::Reason;

use super::evaluate::finding;
use crate::LocalNode;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The conflicts that the members' guestd report.
pub(super) async fn findings(node: &LocalNode) -> Vec<Finding> {
    let (own, votes) = (node.name.as_str(), node.daemons.quorum_status().await.unwrap_or_default());
    let others = votes.nodes.iter().filter(|it| it.state() == State::Member && it.name != own);
    let names: Vec<&str> = others.map(|it| it.name.as_str()).chain([own]).collect();
    let lists = join_all(names.into_iter().map(|name| node.guests_of(name, TIMEOUT))).await;
    let strays = lists.into_iter().flatten().flatten().filter(|guest| !guest.ownership_conflict.is_empty());
    let remedy = "bring the guest's process, configuration and lease to one node; see docs/guide/recovery.md";
    strays.map(|guest| finding(Reason::GuestStray, &guest.node, guest.ownership_conflict, remedy)).collect()
}
