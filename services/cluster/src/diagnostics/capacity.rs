//! Findings about the failover capacity.

use std::time::Duration;

use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_proto::{
    gateway::v1::Finding,
    ha::v1::{
        GetCapacityRequest, GetStatusResponse, NodeCapacity, placement_service_client::PlacementServiceClient,
    },
};
use quorate_types::Reason;

use super::{
    check::{CLUSTER, Depth, LOCAL, Memo, digest_of},
    evaluate::finding,
};
use crate::{LocalNode, error::Result};

/// The plans are reused for this long, unless the votes or the HA guests change.
const LIFETIME: Duration = Duration::from_secs(60);

/// Errors are kept too, so that retries back off.
type Outcome = std::result::Result<Vec<Finding>, tonic::Status>;

pub(super) struct Capacity(Memo<Outcome>);

impl Capacity {
    pub(super) fn new() -> Self {
        Self(Memo::new(LIFETIME, |outcome: &Outcome| !outcome.as_ref().is_ok_and(Vec::is_empty)))
    }

    /// One finding for each node whose failure would leave an HA guest without a place.
    pub(super) async fn findings(
        &self,
        node: &LocalNode,
        ha: &GetStatusResponse,
        depth: Depth,
    ) -> Result<Vec<Finding>> {
        if depth == Depth::Periodic && ha.services.is_empty() {
            return Ok(Vec::new());
        }
        let guests: Vec<_> = ha.services.iter().map(|it| (&it.sid, &it.node, &it.state)).collect();
        let votes = node.daemons.quorum_status().await?.total_votes;
        let check = async { Ok(plan(node.daemons.channel("had"), depth).await) };
        Ok(self.0.get(depth, digest_of((guests, votes)), check).await??)
    }
}

async fn plan(had: DaemonChannel, depth: Depth) -> Outcome {
    let summary_only = depth == Depth::Periodic;
    // A timeout is kept only if it occurs before the whole check is cancelled.
    let limit = if summary_only { CLUSTER.saturating_sub(LOCAL / 2) } else { CLUSTER };
    let request = deadline(GetCapacityRequest { summary_only, ..Default::default() }, limit);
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
