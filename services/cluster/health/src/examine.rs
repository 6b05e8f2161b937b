//! One examination of the cluster: the reports of all nodes, and the checks of what they share.

use std::{sync::Arc, time::Duration};

use clusterd_base::{NodeAccess, error::Result, read_cache::ReadCache};
use futures_util::future::{BoxFuture, join_all};
use quorate_client::Counters;
use quorate_daemon::findings::{Finding, checked};
use quorate_proto::gateway::v1::NodeFacts;
use tokio::time::timeout;

use super::{
    announce::{self, Announcement},
    capacity,
    check::{self, Added, CLUSTER, Check, Depth, under},
    collect::Peers,
    evaluate,
    facts::Collector,
    logins, maintenance,
    merge::Results,
    policies, rollbacks,
    settings::Scanner,
    storages,
};

/// The limit for reading the counters and the status of the config store. Without them, an examination reads every file.
const COUNTERS_LIMIT: Duration = Duration::from_secs(1);

/// Runs the checks, and caches their expensive results.
pub(super) struct Examiner {
    node: Arc<NodeAccess>,
    pub(super) local: Collector,
    pub(super) cache: Arc<ReadCache>,
    pub(super) added: Added,
    peers: Peers,
    faults: Announcement,
    settings: Scanner,
}

/// The outcome of an examination.
pub(super) struct Examination {
    /// The nodes that responded, sorted by name.
    pub(super) nodes: Vec<NodeFacts>,
    pub(super) results: Results,
}

impl Examiner {
    pub(super) fn new(node: Arc<NodeAccess>) -> Self {
        Self {
            local: Collector::new(node.clone()),
            node,
            cache: Arc::default(),
            added: Added::default(),
            peers: Peers::default(),
            faults: Announcement::default(),
            settings: Scanner::default(),
        }
    }

    /// Runs all checks. Unless `proposed` is empty, it is validated in place of the cluster's corosync.conf.
    pub(super) async fn examine(&self, depth: Depth, proposed: &str) -> Examination {
        let store = &self.node.store;
        let (counters, status) = match depth {
            Depth::Periodic => {
                let (counters, status) = tokio::join!(
                    timeout(COUNTERS_LIMIT, store.counters()),
                    timeout(COUNTERS_LIMIT, store.status())
                );
                (counters.unwrap_or_default(), status.ok().and_then(std::result::Result::ok))
            }
            Depth::Full => (Counters::default(), None),
        };
        let checks: BoxFuture<'_, Examination> = Box::pin(self.run_all(depth, proposed, counters));
        self.cache.clone().scope(status, checks).await
    }

    async fn run_all(&self, depth: Depth, proposed: &str, counters: Counters) -> Examination {
        let node = &*self.node;
        let shared = join_all([
            self.run("had", Box::pin(self.ha(depth))),
            self.run("logins", Box::pin(logins::findings(node))),
            self.run("maintenance", Box::pin(maintenance::findings(&node.store))),
        ]);
        let (reports, mut settings, shared, added) = tokio::join!(
            self.peers.reports(node, &self.local, depth, proposed, &counters),
            self.settings.examine(&node.store, proposed, &counters),
            shared,
            self.added.run(node.name.as_str(), CLUSTER),
        );
        let mut findings = evaluate::evaluate(&reports);
        if depth == Depth::Periodic {
            self.faults.note(announce::of_faults(&findings));
            self.faults.publish(node, announce::PEERS, &counters).await;
        }
        findings.extend(evaluate::redundancy(&reports));
        findings.extend(shared.into_iter().flatten().chain(added));
        findings.extend(storages::warnings(&reports));
        settings.add_firewalls(&reports);
        findings.extend(settings.hardware.warnings(&reports));
        findings.extend(settings.networks.warnings(&reports));
        findings.extend(under("settings", settings.finish()));
        let skipped = evaluate::skipped(&reports);
        let mut nodes = Vec::new();
        for report in reports {
            let Ok(mut answer) = report.answer else { continue };
            let reported = std::mem::take(&mut answer.facts.findings);
            findings.extend(under(&format!("nodes/{}", report.name), reported));
            nodes.push(answer.facts);
        }
        findings.extend(self.run("rollback", Box::pin(rollbacks::warnings(&node.store, &nodes))).await);
        Examination { nodes, results: Results::new(findings, skipped) }
    }

    async fn run(&self, name: &str, check: Check<'_>) -> Vec<Finding> {
        check::run(self.node.name.as_str(), name, CLUSTER, check).await
    }

    async fn ha(&self, depth: Depth) -> Result<Vec<Finding>> {
        let status = policies::ha_status(self.node.daemons.channel("had")).await?;
        let capacity = capacity::findings(self.node.daemons.channel("had"), &status, depth).await;
        let capacity = checked(self.node.name.as_str(), "capacity", capacity);
        Ok([policies::of_watchdogs(&status), policies::of_ha(status), capacity].concat())
    }
}
