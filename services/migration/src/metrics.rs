//! Prometheus metrics.

use std::{sync::atomic::AtomicU64, time::Duration};

use migration_core::Outcome;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Registry, Unit},
};
use quorate_types::Reason;

/// Buckets of the migration duration, in seconds.
const DURATION: [f64; 11] = [0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 14_400.0];
/// Buckets of the downtime, in seconds.
const DOWNTIME: [f64; 9] = [0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Role {
    role: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Content {
    content: &'static str,
}

/// Metrics of migrationd, prefix `migration_`. Every label value is initialized to 0.
#[derive(Debug)]
pub(crate) struct MigrationMetrics {
    under_way: Family<Role, Gauge>,
    idle: Gauge<f64, AtomicU64>,
    ended: Family<OutcomeLabel, Counter>,
    duration: Histogram,
    downtime: Histogram,
    sent: Family<Content, Counter>,
}

impl MigrationMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let new = Self {
            under_way: Family::default(),
            idle: Gauge::default(),
            ended: Family::default(),
            duration: Histogram::new(DURATION),
            downtime: Histogram::new(DOWNTIME),
            sent: Family::default(),
        };
        new.set_active(0, 0, Duration::ZERO);
        for outcome in ["moved", "failed", "cancelled"] {
            drop(new.ended.get_or_create(&OutcomeLabel { outcome }));
        }
        for content in ["memory", "disks"] {
            drop(new.sent.get_or_create(&Content { content }));
        }
        let registry = registry.sub_registry_with_prefix("migration");
        let under_way = "Active migrations, by this node's role";
        registry.register("under_way", under_way, new.under_way.clone());
        let idle = "Longest time without progress among this node's outgoing migrations; 0 if there are none";
        registry.register_with_unit("idle", idle, Unit::Seconds, new.idle.clone());
        let ended = "Finished outgoing migrations, by outcome";
        registry.register("ended", ended, new.ended.clone());
        let duration = "Duration of successful migrations";
        registry.register_with_unit("duration", duration, Unit::Seconds, new.duration.clone());
        let downtime = "Guest downtime of successful live migrations";
        registry.register_with_unit("downtime", downtime, Unit::Seconds, new.downtime.clone());
        let sent = "Memory and disk bytes sent by outgoing migrations";
        registry.register_with_unit("sent", sent, Unit::Bytes, new.sent.clone());
        new
    }

    /// Sets the number of active migrations and the longest time without progress.
    pub(crate) fn set_active(&self, source: usize, target: usize, idle: Duration) {
        for (role, count) in [("source", source), ("target", target)] {
            self.under_way.get_or_create(&Role { role }).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        self.idle.set(idle.as_secs_f64());
    }

    /// Counts transferred bytes.
    pub(crate) fn sent(&self, memory: u64, disks: u64) {
        for (content, bytes) in [("memory", memory), ("disks", disks)] {
            self.sent.get_or_create(&Content { content }).inc_by(bytes);
        }
    }

    /// Counts a finished migration.
    pub(crate) fn ended(&self, outcome: &Outcome, took: Duration) {
        let label = match outcome {
            Outcome::Migrated { downtime_ms, .. } => {
                self.duration.observe(took.as_secs_f64());
                if *downtime_ms > 0 {
                    self.downtime.observe(Duration::from_millis(*downtime_ms).as_secs_f64());
                }
                "moved"
            }
            Outcome::Failed(failure) if failure.reason == Reason::MigrationCancelled => "cancelled",
            Outcome::Failed(_) => "failed",
        };
        self.ended.get_or_create(&OutcomeLabel { outcome: label }).inc();
    }
}

#[cfg(test)]
mod tests {
    use migration_core::Failure;
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn what_is_zero_is_there_and_ends_are_counted_by_how() {
        let mut registry = Registry::default();
        let metrics = MigrationMetrics::register(&mut registry);
        metrics.ended(&Outcome::Failed(Failure::new(Reason::MigrationCancelled, "")), Duration::ZERO);
        let moved = Outcome::Migrated { downtime_ms: 40, transferred: 7, problems: Vec::new() };
        metrics.ended(&moved, Duration::from_secs(2));
        metrics.sent(7, 0);
        let mut text = String::new();
        encode(&mut text, &registry).expect("written");
        for line in [
            "migration_under_way{role=\"target\"} 0",
            "migration_idle_seconds 0.0",
            "migration_ended_total{outcome=\"moved\"} 1",
            "migration_ended_total{outcome=\"failed\"} 0",
            "migration_ended_total{outcome=\"cancelled\"} 1",
            "migration_sent_bytes_total{content=\"memory\"} 7",
            "migration_downtime_seconds_bucket{le=\"0.05\"} 1",
            "migration_downtime_seconds_bucket{le=\"0.02\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing in\n{text}");
        }
    }
}
