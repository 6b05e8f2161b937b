//! Findings about the failover capacity.

use std::time::Duration;

use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::{
    gateway::v1::Finding,
    ha::v1::{GetCapacityRequest, NodeCapacity, placement_service_client::PlacementServiceClient},
};
use quorate_types::Reason;

use super::evaluate::finding;

/// Timeout of the call.
const LIMIT: Duration = Duration::from_secs(8);

/// One finding for each node whose failure would leave an HA guest without a place.
pub(super) async fn findings(had: DaemonChannel) -> Result<Vec<Finding>, tonic::Status> {
    let request = deadline(GetCapacityRequest::default(), LIMIT);
    let response = PlacementServiceClient::new(had).get_capacity(request).await;
    Ok(response?.into_inner().nodes.iter().filter_map(of_node).collect())
}

fn of_node(node: &NodeCapacity) -> Option<Finding> {
    if !node.quorum_loss.is_empty() {
        let reason = format!("if it fails, the HA guests of all nodes are affected: {}", node.quorum_loss);
        let remedy = "bring the offline nodes back, or add a node or a QDevice";
        return Some(finding(Reason::FailoverCapacityLow, &node.node, reason, remedy));
    }
    let first = node.plan.as_ref()?.unplaced.first()?;
    let (count, vmid) = (node.unplaced_guests, first.guest.as_ref()?.vmid);
    let reason =
        format!("if it fails, {count} HA guest(s) fit on no other node, such as {vmid}: {}", first.reason);
    let remedy =
        "free memory, add a node, or change the guest's disks or rules; 'pvecm capacity' shows the plans";
    Some(finding(Reason::FailoverCapacityLow, &node.node, reason, remedy))
}
