//! The numbers that dashboards show and alerts watch.

use std::time::Duration;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use quorate_daemon::metrics::add;

use crate::driver::FirewallState;

/// Upper bounds of the time that new rules take, in seconds.
const APPLY: [f64; 8] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 5.0];

/// Metrics of filterd, prefix `firewall_`.
#[derive(Debug)]
pub(crate) struct FirewallMetrics {
    enabled: Gauge,
    failed: Gauge,
    problems: Gauge,
    apply: Histogram,
    /// Rule updates that nft failed to apply.
    pub(crate) failures: Counter,
    /// Changes that cost the node its quorum.
    pub(crate) taken_back: Counter,
}

impl FirewallMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("firewall");
        let enabled = "1 while firewall rules are installed on this node";
        let failed = "1 while the configured rules cannot be installed on this node; pve-firewall status shows the cause";
        let problems = "Errors in the firewall files; pve-firewall status lists them";
        let apply = "Time taken to install new rules";
        let failures = "Rule updates that nft failed to apply";
        let taken_back = "Rule changes that were rolled back because the node lost quorum";
        Self {
            enabled: add(registry, "enabled", enabled, Gauge::default()),
            failed: add(registry, "failed", failed, Gauge::default()),
            problems: add(registry, "problems", problems, Gauge::default()),
            apply: add(registry, "apply_duration_seconds", apply, Histogram::new(APPLY)),
            failures: add(registry, "apply_failures", failures, Counter::default()),
            taken_back: add(registry, "taken_back", taken_back, Counter::default()),
        }
    }

    /// Called after each reconciliation.
    pub(crate) fn update(&self, firewall: &FirewallState, errors: usize) {
        self.enabled.set((*firewall == FirewallState::Enabled).into());
        self.failed.set(matches!(firewall, FirewallState::Failed(_)).into());
        self.problems.set(errors.try_into().unwrap_or(i64::MAX));
    }

    /// New rules are in force.
    pub(crate) fn applied(&self, took: Duration) {
        self.apply.observe(took.as_secs_f64());
    }
}
