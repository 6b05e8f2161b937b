//! The replica's Prometheus metrics.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use config_store_core::{Replica, State};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Unit,
};
use quorate_daemon::{Metrics, metrics::add};

/// Upper bounds of the time that a synced batch takes, in seconds: from a fast disk to a failing one.
const BATCH_SECONDS: [f64; 12] =
    [0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 2.5];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OperationLabels {
    operation: &'static str,
    applied: &'static str,
}

/// The metrics of the replica and its store.
#[derive(Debug, Clone)]
pub(crate) struct StoreMetrics {
    writable: Gauge,
    version: Gauge<u64, AtomicU64>,
    entries: Gauge<u64, AtomicU64>,
    content_bytes: Gauge<u64, AtomicU64>,
    pending: Gauge<u64, AtomicU64>,
    divergences: Gauge<u64, AtomicU64>,
    conflicts: Gauge<u64, AtomicU64>,
    undone: Gauge<u64, AtomicU64>,
    local_level: Gauge,
    cluster_level: Gauge,
    operations: Family<OperationLabels, Counter>,
    batch: Histogram,
    last_batch: Arc<Mutex<Duration>>,
}

impl StoreMetrics {
    pub(crate) fn register(metrics: &Metrics) -> Self {
        metrics.register(|registry| {
            let (content_bytes, batch) = (Gauge::default(), Histogram::new(BATCH_SECONDS));
            registry.register_with_unit("store_content", "Total size of all files; the default limit is 128 MiB", Unit::Bytes, content_bytes.clone());
            registry.register_with_unit("store_batch_duration", "Time to write and sync a batch; high values mean a slow disk", Unit::Seconds, batch.clone());
            Self {
                writable: add(registry, "store_writable", "1 while the config store is writable; 0 means no quorum, a synchronization, or a failed disk", Gauge::default()),
                version: add(registry, "store_version", "Version of the config store; differs between members only while one of them catches up", Gauge::default()),
                entries: add(registry, "store_entries", "Files and directories in the config store", Gauge::default()),
                pending: add(registry, "store_requests_pending", "Writes awaiting acknowledgement; a persistently high value means slow disks or no progress", Gauge::default()),
                divergences: add(registry, "store_divergences_seen", "Times a replica diverged at the same version; anything but 0 is a bug or a broken disk", Gauge::default()),
                conflicts: add(registry, "store_conflicts_kept", "Times that a minority's writes were saved as a conflict copy", Gauge::default()),
                undone: add(registry, "store_changes_undone", "Times that users' acknowledged changes were undone and saved as a conflict copy", Gauge::default()),
                local_level: add(registry, "store_local_level", "Highest protocol level that this replica supports", Gauge::default()),
                cluster_level: add(registry, "store_cluster_level", "Protocol level that all nodes support; below store_local_level while an upgrade is incomplete", Gauge::default()),
                operations: add(registry, "store_operations", "Operations by kind and whether they were applied", Family::default()),
                content_bytes,
                batch,
                last_batch: Arc::default(),
            }
        })
    }

    pub(crate) fn operation(&self, operation: &'static str, applied: bool) {
        let applied = if applied { "yes" } else { "no" };
        self.operations.get_or_create(&OperationLabels { operation, applied }).inc();
    }

    pub(crate) fn batch_written(&self, took: Duration) {
        self.batch.observe(took.as_secs_f64());
        *self.last_batch.lock() = took;
    }

    pub(crate) fn last_batch(&self) -> Duration {
        *self.last_batch.lock()
    }

    pub(crate) fn publish(&self, replica: &Replica) {
        self.writable.set(i64::from(matches!(replica.state(), State::Local | State::Synced)));
        self.version.set(replica.tree().version());
        self.entries.set(replica.tree().entry_count() as u64);
        self.content_bytes.set(replica.tree().byte_count() as u64);
        self.pending.set(replica.pending_requests() as u64);
        self.divergences.set(replica.stats().divergences);
        self.conflicts.set(replica.stats().conflicts_kept);
        self.undone.set(replica.stats().conflicts_to_review);
        self.local_level.set(replica.local_level().get().into());
        self.cluster_level.set(replica.cluster_level().get().into());
    }
}
