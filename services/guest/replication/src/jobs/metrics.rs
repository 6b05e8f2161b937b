//! Metrics of the replication jobs of this node's guests, prefix `guest_replication_`.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quorate_proto::guest::v1::{ReplicationJob, ReplicationMode, ReplicationState};

/// Prometheus reserves the label `job`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    id: String,
    mode: &'static str,
}

/// One series for each job that is enabled and not being deleted.
#[derive(Debug, Default)]
pub(crate) struct ReplicationMetrics {
    recoverable: Family<Labels, Gauge>,
    failures: Family<Labels, Gauge>,
    unprotected_since: Family<Labels, Gauge>,
    last_sync: Family<Labels, Gauge>,
}

impl ReplicationMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("guest_replication");
        let metrics = Self::default();
        let help = "1 while HA could restart the guest on the job's replica";
        registry.register("recoverable", help, metrics.recoverable.clone());
        let help = "Failed runs or resyncs of a job since its last success";
        registry.register("failures", help, metrics.failures.clone());
        let help = "Since when a synchronous job has had no current replica; absent while it has one";
        registry.register("unprotected_timestamp_seconds", help, metrics.unprotected_since.clone());
        let help = "Time of the data in the replica of a scheduled job";
        registry.register("last_sync_timestamp_seconds", help, metrics.last_sync.clone());
        metrics
    }

    /// Replaces all series.
    pub(super) fn set(&self, jobs: &[ReplicationJob]) {
        for family in [&self.recoverable, &self.failures, &self.unprotected_since, &self.last_sync] {
            family.clear();
        }
        for job in jobs.iter().filter(|job| job.enabled && job.state() != ReplicationState::Removing) {
            let mode = match job.mode() {
                ReplicationMode::Sync => "sync",
                ReplicationMode::Scheduled => "scheduled",
                ReplicationMode::Unspecified => "invalid",
            };
            let labels = Labels { id: job.id.clone(), mode };
            self.recoverable.get_or_create(&labels).set(job.recoverable.into());
            self.failures.get_or_create(&labels).set(job.failures.into());
            for (family, time) in
                [(&self.unprotected_since, job.unprotected_since), (&self.last_sync, job.last_sync)]
            {
                if let Some(time) = time {
                    family.get_or_create(&labels).set(time.seconds);
                }
            }
        }
    }
}
