//! The list of findings as metrics. Objects are no labels, so the number of series does not grow with the guests.

use std::collections::BTreeMap;

use prometheus_client::metrics::{family::Family, gauge::Gauge};
use quorate_daemon::{
    Metrics, clock,
    findings::{Severity, severity_name},
};
use quorate_types::NodeName;

use super::Snapshot;

type Labels = Vec<(&'static str, String)>;

#[derive(Default)]
pub(super) struct Gauges {
    totals: Family<Labels, Gauge>,
    by_id: Family<Labels, Gauge>,
    examined: Gauge,
    /// The series of `by_id`.
    series: BTreeMap<Labels, i64>,
}

impl Gauges {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let gauges = Self::default();
        metrics.register(|registry| {
            let help = "Findings of the cluster that are not muted";
            registry.register("quorate_health_findings", help, gauges.totals.clone());
            let help = "Findings of the cluster by ID and affected node";
            registry.register("quorate_health_findings_by_id", help, gauges.by_id.clone());
            let help = "Unix time of the last examination; 0 before the first";
            registry.register("quorate_health_examined_timestamp_seconds", help, gauges.examined.clone());
        });
        gauges
    }

    pub(super) fn update(&mut self, snapshot: &Snapshot) {
        let label = |severity| ("severity", severity_name(severity).to_owned());
        for severity in [Severity::Info, Severity::Warning, Severity::Error] {
            let open = snapshot.findings.iter().filter(|it| it.mute.is_none() && it.severity() == severity);
            self.totals.get_or_create(&vec![label(severity)]).set(open.count() as i64);
        }
        let mut series = BTreeMap::new();
        for finding in &snapshot.findings {
            // The encoder does not escape values, and a directory below `nodes/` can have any name.
            let node = finding.node.parse::<NodeName>().map(|name| name.to_string()).unwrap_or_default();
            let muted = ("muted", finding.mute.is_some().to_string());
            let labels =
                vec![("id", finding.id.clone()), ("affected_node", node), label(finding.severity()), muted];
            *series.entry(labels).or_insert(0) += 1;
        }
        for cleared in self.series.keys().filter(|labels| !series.contains_key(*labels)) {
            self.by_id.remove(cleared);
        }
        for (labels, count) in &series {
            self.by_id.get_or_create(labels).set(*count);
        }
        self.series = series;
        self.examined.set(clock::unix_seconds(snapshot.examined).cast_signed());
    }
}
