//! The failover capacity as metrics.

use std::time::Duration;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quorate_daemon::tick;
use tokio_util::sync::CancellationToken;

use super::Service;

/// The interval at which the inputs are checked for changes.
const INTERVAL: Duration = Duration::from_secs(5);
/// How old an answer may get while only measurements change.
pub(super) const AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeLabel {
    failed_node: String,
}

/// Metrics with the prefix `ha_failover_`.
#[derive(Debug, Clone, Default)]
pub(crate) struct CapacityMetrics {
    sufficient: Gauge,
    unplaced: Family<NodeLabel, Gauge>,
}

impl CapacityMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        new.sufficient.set(1);
        let registry = registry.sub_registry_with_prefix("ha_failover");
        let sufficient = "1 if every HA guest finds a place whichever node fails";
        registry.register("capacity_sufficient", sufficient, new.sufficient.clone());
        let unplaced = "HA guests that would fit on no other node if this node failed";
        registry.register("unplaced_guests", unplaced, new.unplaced.clone());
        new
    }

    /// Updates the metrics until shutdown.
    pub(crate) async fn run(self, service: Service, shutdown: CancellationToken) {
        let mut labels: Vec<NodeLabel> = Vec::new();
        while shutdown.run_until_cancelled(tick(INTERVAL)).await.is_some() {
            let view = service.models.view();
            // A partition without quorum recovers nothing, but its view says nothing about the rest of the cluster.
            let (is_quorate, has_resources) =
                (view.cluster.quorate, !view.snapshot.files.resources().is_empty());
            let mut is_sufficient = is_quorate || !has_resources;
            let counts: Vec<(String, u32)> = if !has_resources || !is_quorate {
                view.cluster.nodes.iter().map(|node| (node.clone(), 0)).collect()
            } else if view.snapshot.is_current
                && let Ok(mut summary) = service.summary(view, AGE_MAX).await
            {
                service.count_quorum(&mut summary).await;
                is_sufficient = summary.sufficient;
                summary.nodes.into_iter().map(|node| (node.node, node.unplaced_guests)).collect()
            } else {
                continue;
            };
            self.sufficient.set(is_sufficient.into());
            let gone = std::mem::take(&mut labels);
            for (failed_node, count) in counts {
                let label = NodeLabel { failed_node };
                self.unplaced.get_or_create(&label).set(count.into());
                labels.push(label);
            }
            for label in gone.iter().filter(|label| !labels.contains(label)) {
                self.unplaced.remove(label);
            }
        }
    }
}
