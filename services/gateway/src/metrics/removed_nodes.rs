//! The metric `gateway_removed_node_transmitting`. clusterd has the data; the gateway exports it under its released `daemon` label.

use std::time::Duration;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
};
use quorate_daemon::{
    Metrics,
    client::{DEADLINE, deadline},
};
use quorate_proto::{
    gateway::v1::{ListRemovedNodesRequest, RemovedNode, cluster_service_client::ClusterServiceClient},
    membership::v1::GetStatusRequest,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::proxy::daemons::Daemons;

const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Label {
    /// Not `node`: the scrape's own label of that name would hide it.
    removed: String,
}

/// Registers the metric and updates it until `shutdown`.
pub async fn watch(daemons: Daemons, metrics: Metrics, shutdown: CancellationToken) {
    let family = Family::<Label, Gauge>::default();
    metrics.register(|registry| {
        registry.register(
            "gateway_removed_node_transmitting",
            "1 while a removed node still sends ring packets to this node; power it off",
            family.clone(),
        );
    });
    loop {
        match removed_nodes(&daemons).await {
            Ok(nodes) => update(&family, &nodes),
            Err(status) => tracing::debug!(reason = status.message(), "cannot list the removed nodes"),
        }
        if shutdown.run_until_cancelled(quorate_daemon::sleep_to_tick(INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// Empty while no non-member sends, which spares the config store a listing.
async fn removed_nodes(daemons: &Daemons) -> Result<Vec<RemovedNode>, Status> {
    let status = daemons.membership().get_status(deadline(GetStatusRequest {}, DEADLINE)).await?;
    if status.get_ref().strangers.is_empty() {
        return Ok(Vec::new());
    }
    let mut clusterd = ClusterServiceClient::new(daemons.channel("clusterd"));
    Ok(clusterd.list_removed_nodes(deadline(ListRemovedNodesRequest {}, DEADLINE)).await?.into_inner().nodes)
}

fn update(family: &Family<Label, Gauge>, nodes: &[RemovedNode]) {
    let sending: Vec<&RemovedNode> = nodes.iter().filter(|node| node.transmitting).collect();
    for node in &sending {
        if family.get_or_create(&Label { removed: node.name.clone() }).set(1) == 0 {
            let addresses = node.link_addresses.join(", ");
            tracing::warn!(
                name = node.name,
                addresses,
                "a removed node still sends ring packets; power it off"
            );
        }
    }
    for node in nodes.iter().filter(|node| sending.iter().all(|other| other.name != node.name)) {
        family.remove(&Label { removed: node.name.clone() });
    }
    if nodes.is_empty() {
        family.clear();
    }
}
