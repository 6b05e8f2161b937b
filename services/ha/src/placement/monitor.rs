//! The failover capacity and the guests' verdicts as metrics.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use ha_core::{
    Sid,
    verdict::{Protection, Verdict},
};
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

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProtectionLabel {
    protection: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GuestLabels {
    sid: String,
    protection: &'static str,
}

/// Metrics with the prefix `ha_`.
#[derive(Debug, Clone, Default)]
pub(crate) struct CapacityMetrics {
    sufficient: Gauge,
    unplaced: Family<NodeLabel, Gauge>,
    guests: Family<ProtectionLabel, Gauge>,
    unprotected_since: Family<GuestLabels, Gauge>,
}

impl CapacityMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        new.sufficient.set(1);
        new.set_verdicts(&BTreeMap::new(), &mut Vec::new());
        let registry = registry.sub_registry_with_prefix("ha");
        registry.register("guests", "HA guests in the cluster, by their verdict", new.guests.clone());
        let since = "Since when an HA guest that is to run has not been protected; absent while it is";
        registry.register("unprotected_timestamp_seconds", since, new.unprotected_since.clone());
        let registry = registry.sub_registry_with_prefix("failover");
        let sufficient = "1 if every HA guest finds a place whichever node fails";
        registry.register("capacity_sufficient", sufficient, new.sufficient.clone());
        let unplaced = "HA guests that would fit on no other node if this node failed";
        registry.register("unplaced_guests", unplaced, new.unplaced.clone());
        new
    }

    /// `shown` has the series of the last call. They are replaced one by one, so that a scrape misses none.
    fn set_verdicts(&self, verdicts: &BTreeMap<Sid, Verdict>, shown: &mut Vec<GuestLabels>) {
        for protection in Protection::WORDS {
            let count = verdicts.values().filter(|verdict| verdict.protection.word() == protection).count();
            self.guests
                .get_or_create(&ProtectionLabel { protection })
                .set(count.try_into().unwrap_or(i64::MAX));
        }
        let mut gone: HashSet<GuestLabels> = shown.drain(..).collect();
        for (sid, verdict) in verdicts {
            let Some(since) = verdict.since else { continue };
            let labels = GuestLabels { sid: sid.to_string(), protection: verdict.protection.word() };
            self.unprotected_since.get_or_create(&labels).set(since.try_into().unwrap_or(i64::MAX));
            gone.remove(&labels);
            shown.push(labels);
        }
        for labels in &gone {
            self.unprotected_since.remove(labels);
        }
    }

    /// Updates the metrics until shutdown.
    pub(crate) async fn run(self, service: Service, shutdown: CancellationToken) {
        let (mut labels, mut guests): (Vec<NodeLabel>, _) = Default::default();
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
            self.set_verdicts(&service.report().await.verdicts, &mut guests);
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
