//! The metrics of the backup jobs. `jobs/` updates them.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use quorate_formats::jobs::record::RunResult;

type Label = [(&'static str, &'static str); 1];

/// Metrics of the backup jobs, prefix `guest_backup_`.
#[derive(Debug, Default)]
pub(crate) struct JobMetrics {
    jobs: Family<Label, Gauge<u64, AtomicU64>>,
    results: Family<Label, Gauge<u64, AtomicU64>>,
    pub(crate) runs: Family<Label, Counter>,
    pub(crate) stalled: Gauge<u64, AtomicU64>,
}

impl JobMetrics {
    /// Registers them below guestd's prefix. Every series exists from the start.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let (registry, metrics) = (registry.sub_registry_with_prefix("guest"), Self::default());
        let help =
            "Enabled backup jobs of the cluster; an invalid one does not run, and `pvesm jobs` has the cause";
        registry.register("backup_jobs", help, metrics.jobs.clone());
        let help = "Pairs of backup job and guest in the cluster by the result of their last run; failed and missed should be 0";
        registry.register("backup_job_results", help, metrics.results.clone());
        registry.register(
            "backup_job_runs",
            "Runs of backup jobs whose result this node recorded",
            metrics.runs.clone(),
        );
        let help =
            "1 if this node has been unable to schedule backups for a minute; `pvecm log` has the cause";
        registry.register("backup_scheduler_stalled", help, metrics.stalled.clone());
        metrics.set_counts(0, 0, &[]);
        for result in RunResult::ALL {
            metrics.runs.get_or_create(&[("result", result.as_str())]).inc_by(0);
        }
        metrics
    }

    pub(crate) fn set_counts(&self, valid: usize, invalid: usize, results: &[RunResult]) {
        for (state, count) in [("valid", valid), ("invalid", invalid)] {
            self.jobs.get_or_create(&[("state", state)]).set(count as u64);
        }
        for result in RunResult::ALL {
            let count = results.iter().filter(|found| **found == result).count();
            self.results.get_or_create(&[("result", result.as_str())]).set(count as u64);
        }
    }
}
