//! Findings about the failover capacity.

use clusterd_base::error::Result;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::{
    gateway::v1::Finding,
    ha::v1::{
        GetCapacityRequest, GetStatusResponse, NodeCapacity, placement_service_client::PlacementServiceClient,
    },
};
use quorate_types::Reason;

use super::{
    check::{CLUSTER, Depth, LOCAL},
    evaluate::finding,
};

/// One finding for each node whose failure would leave an HA guest without a place. had keeps its summary until an input changes.
pub(super) async fn findings(
    had: DaemonChannel,
    ha: &GetStatusResponse,
    depth: Depth,
) -> Result<Vec<Finding>> {
    let cached = depth == Depth::Periodic;
    if cached && ha.services.is_empty() {
        return Ok(Vec::new());
    }
    // A timeout must not cancel the other checks of HA.
    let limit = if cached { CLUSTER.saturating_sub(LOCAL / 2) } else { CLUSTER };
    let request = deadline(GetCapacityRequest { summary_only: cached, cached, ..Default::default() }, limit);
    let response = PlacementServiceClient::new(had).get_capacity(request).await;
    Ok(response?.into_inner().nodes.iter().filter_map(of_node).collect())
}

fn of_node(node: &NodeCapacity) -> Option<Finding> {
    if !node.quorum_loss.is_empty() {
        let reason = format!("if it fails, the HA guests of all nodes are affected: {}", node.quorum_loss);
        let remedy = "bring the offline nodes back, or add a node or a QDevice";
        return Some(finding(Reason::FailoverCapacityLow, &node.node, reason, remedy));
    }
    let count = node.unplaced_guests;
    if count == 0 {
        return None;
    }
    let first = node.plan.as_ref().and_then(|plan| plan.unplaced.first());
    let example = first.and_then(|it| Some(format!(", such as {}: {}", it.guest.as_ref()?.vmid, it.reason)));
    let reason =
        format!("if it fails, {count} HA guest(s) fit on no other node{}", example.unwrap_or_default());
    let remedy =
        "free memory, add a node, or change the guest's disks or rules; 'pvecm capacity' shows the plans";
    Some(finding(Reason::FailoverCapacityLow, &node.node, reason, remedy))
}
