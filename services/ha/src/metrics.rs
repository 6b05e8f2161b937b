//! Prometheus metrics.

use std::{sync::atomic::AtomicU64, time::Duration};

use ha_core::{
    Edit,
    status::{ManagerStatus, State},
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

/// Metrics of had, prefix `ha_`. Every label value is initialized to 0.
#[derive(Debug, Clone, Default)]
pub(crate) struct HaMetrics {
    lease: Gauge<f64, AtomicU64>,
    lifetime: Gauge<f64, AtomicU64>,
    services: Family<StateLabel, Gauge>,
    fenced: Counter,
}

impl HaMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        new.services(&ManagerStatus::default());
        let registry = registry.sub_registry_with_prefix("ha");
        let lease =
            "Remaining time of this node's lease; its HA guests are fenced at 0. Also 0 without a lease";
        registry.register_with_unit("lease", lease, Unit::Seconds, new.lease.clone());
        let lifetime = "Lifetime of this node's lease, counted from a renewal";
        registry.register_with_unit("lease_lifetime", lifetime, Unit::Seconds, new.lifetime.clone());
        let services = "HA resources in the cluster, by state; identical on every node";
        registry.register("services", services, new.services.clone());
        let fenced = "Nodes that this node's manager has fenced";
        registry.register("fenced", fenced, new.fenced.clone());
        new
    }

    /// Sets the remaining and the full lease time.
    pub(crate) fn lease(&self, left: Duration, lifetime: Duration) {
        self.lease.set(left.as_secs_f64());
        self.lifetime.set(lifetime.as_secs_f64());
    }

    /// Sets the number of services in each state.
    pub(crate) fn services(&self, status: &ManagerStatus) {
        for state in State::ALL {
            let count = status.service_status.values().filter(|service| service.state == state).count();
            let gauge = self.services.get_or_create(&StateLabel { state: state.word() });
            gauge.set(count.try_into().unwrap_or(i64::MAX));
        }
    }

    /// Counts the fences in a committed manager transaction.
    pub(crate) fn fenced(&self, edits: &[Edit]) {
        let is_fence = |edit: &&Edit| matches!(edit, Edit::Put { path, .. } if path.ends_with("/lrm_status"));
        self.fenced.inc_by(edits.iter().filter(is_fence).count() as u64);
    }
}
