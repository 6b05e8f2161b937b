//! The numbers that dashboards show and alerts watch.

use std::time::Duration;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use crate::driver::Doing;

/// Upper bounds of the time that new rules take, in seconds.
const APPLY: [f64; 8] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 5.0];

/// Metrics of filterd, prefix `firewall_`.
#[derive(Debug)]
pub(crate) struct FirewallMetrics {
    enabled: Gauge,
    failed: Gauge,
    problems: Gauge,
    apply: Histogram,
    /// Rules that the kernel refused.
    pub(crate) failures: Counter,
    /// Changes that cost the node its quorum.
    pub(crate) taken_back: Counter,
}

impl FirewallMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            enabled: Gauge::default(),
            failed: Gauge::default(),
            problems: Gauge::default(),
            apply: Histogram::new(APPLY),
            failures: Counter::default(),
            taken_back: Counter::default(),
        };
        let registry = registry.sub_registry_with_prefix("firewall");
        registry.register("enabled", "1 while rules are in force on this node", metrics.enabled.clone());
        let failed =
            "1 while rules are wanted on this node that are not in force: pve-firewall status says why";
        registry.register("failed", failed, metrics.failed.clone());
        let problems = "Errors in the firewall's files: pve-firewall status lists them";
        registry.register("problems", problems, metrics.problems.clone());
        let apply = "Time in which the kernel took new rules";
        registry.register("apply_duration_seconds", apply, metrics.apply.clone());
        registry.register("apply_failures", "Rules that the kernel refused", metrics.failures.clone());
        let taken_back = "Changed rules that were taken back, as the node lost its quorum with them";
        registry.register("taken_back", taken_back, metrics.taken_back.clone());
        metrics
    }

    /// After each look.
    pub(crate) fn see(&self, doing: &Doing, errors: usize) {
        self.enabled.set((*doing == Doing::Enabled).into());
        self.failed.set(matches!(doing, Doing::Failed(_)).into());
        self.problems.set(errors.try_into().unwrap_or(i64::MAX));
    }

    /// New rules are in force.
    pub(crate) fn applied(&self, took: Duration) {
        self.apply.observe(took.as_secs_f64());
    }
}
