//! The numbers that dashboards show and alerts watch.

use std::{sync::atomic::AtomicU64, time::Duration};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use quorate_daemon::metrics::add;
use quorate_proto::guest::v1::Storage;

/// Upper bounds of the durations of a start, in seconds.
const START: [f64; 8] = [0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StorageLabels {
    storage: String,
}

type StorageGauges = Family<StorageLabels, Gauge<u64, AtomicU64>>;

/// The metrics of guests and storages, with the prefix `guest_`.
#[derive(Debug)]
pub struct GuestMetrics {
    /// Guests with a process.
    pub(crate) running: Gauge,
    /// Processes that ended unasked.
    pub(crate) failures: Counter,
    start: Histogram,
    storage_online: StorageGauges,
    storage_size: StorageGauges,
    storage_free: StorageGauges,
}

impl GuestMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("guest");
        let failures = "Unexpected exits of guest processes; the cluster log has the cause of each";
        let start = "Time from a start request until the guest is running";
        let online = "1 while a storage that is enabled on this node responds";
        let free = "Space that is available on an online storage";
        Self {
            running: add(registry, "running", "Guests with a running process on this node", Gauge::default()),
            failures: add(registry, "failures", failures, Counter::default()),
            start: add(registry, "start_duration_seconds", start, Histogram::new(START)),
            storage_online: add(registry, "storage_online", online, Family::default()),
            storage_size: add(registry, "storage_size_bytes", "Size of an online storage", Family::default()),
            storage_free: add(registry, "storage_free_bytes", free, Family::default()),
        }
    }

    /// Replaces the series of all storages.
    pub fn set_storages(&self, storages: &[Storage]) {
        for family in [&self.storage_online, &self.storage_size, &self.storage_free] {
            family.clear();
        }
        for storage in storages {
            let labels = StorageLabels { storage: storage.name.clone() };
            self.storage_online.get_or_create(&labels).set(storage.active.into());
            if storage.active {
                self.storage_size.get_or_create(&labels).set(storage.total_bytes);
                self.storage_free.get_or_create(&labels).set(storage.free_bytes);
            }
        }
    }

    /// A guest was started.
    pub fn started(&self, took: Duration) {
        self.start.observe(took.as_secs_f64());
    }
}
