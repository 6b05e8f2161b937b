//! Runs the manager: a round on every change and at its deadlines, and one transaction at a time.

use std::{pin::Pin, sync::Arc, time::Duration};

use ha_core::{
    Edit, File, Files, Manager, Moment,
    agent::Quorum,
    manager::ClusterView,
    model::{Facts, Inputs},
    status::MANAGER,
    times,
};
use quorate_client::Transaction;
use quorate_daemon::clock::{self, since_boot};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::Cluster,
    metrics::HaMetrics,
    mirror::Snapshot,
    status::{self, StatusView},
    store::Store,
    unsupported::RuleErrors,
};

const _: () = assert!(ha_core::manager::EDITS_MAX <= Transaction::MAX_OPERATIONS);

/// How long the next round waits for the mirror to show a transaction's result, or the cause of its failure.
const RESULT_WAIT: Duration = Duration::from_millis(500);
/// Lines that one transaction adds to the cluster log, which is small. The local log has all of them.
const CLUSTER_LOG_LINES_MAX: usize = 100;

/// The manager's driver.
pub(crate) struct Planner {
    pub(crate) name: String,
    pub(crate) store: Store,
    pub(crate) metrics: HaMetrics,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(crate) clusters: watch::Receiver<Arc<Cluster>>,
    pub(crate) facts: watch::Receiver<Arc<Facts>>,
    pub(crate) views: watch::Sender<StatusView>,
}

impl Planner {
    /// Runs until shutdown.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let mut manager = Manager::new(&self.name);
        let mut rule_errors = RuleErrors::default();
        let mut commit: Option<Pin<Box<dyn Future<Output = Option<String>> + Send>>> = None;
        let mut size_error: Option<String> = None;
        loop {
            let snapshot = self.snapshots.borrow_and_update().clone();
            let cluster = self.clusters.borrow_and_update().clone();
            let files = &snapshot.files;
            let inputs = Inputs {
                inventory: snapshot.inventory.in_cluster(cluster.replication),
                facts: self.facts.borrow_and_update().clone(),
            };
            let new_errors = rule_errors.update(files, &cluster.nodes);
            if !new_errors.is_empty() && files.manager().master_node == self.name {
                let store = self.store.clone();
                tokio::spawn(async move {
                    for line in new_errors {
                        store.log(line).await;
                    }
                });
            }
            // Sampled after the files were read: see `Manager::round`.
            let now = since_boot();
            let view = ClusterView {
                members: cluster.members.clone(),
                nodes: cluster.nodes.clone(),
                quarantined: cluster.quarantined.clone(),
                absent: cluster.absent,
                unsynced_peer: cluster.unsynced_peer(&self.name),
                inputs,
                clock: clock::now(),
            };
            let quorum = if cluster.writable { cluster.quorum() } else { Quorum::None };
            let timing = cluster.timing(snapshot.inventory.datacenter());
            let lease = timing.lease;
            manager.set_quorum(now, quorum, timing);
            if !(snapshot.is_current && cluster.writable && cluster.quorate && cluster.in_cluster) {
                manager.store_not_writable();
            } else if commit.is_none() {
                let edits = manager.round(now, files, &view);
                if edits.is_empty() {
                    size_error = None;
                } else {
                    let decisions = manager.take_decisions();
                    commit = Some(Box::pin(self.commit(files.clone(), edits, decisions, lease)));
                }
            }
            let health = manager.node_health(now, files, &view);
            let deadline = manager.next_deadline(now, files);
            if !std::ptr::eq(files.manager(), self.views.borrow().snapshot.files.manager()) {
                self.metrics.services(files.manager());
            }
            let (node, rule_errors) = (self.name.clone(), rule_errors.messages.clone());
            self.views.send_replace(StatusView {
                node,
                snapshot,
                cluster,
                health,
                rule_errors,
                size_error: size_error.clone(),
            });
            tokio::select! {
                Some(rejection) = futures_util::future::OptionFuture::from(commit.as_mut()) => {
                    commit = None;
                    if let (None, Some(reason)) = (&size_error, &rejection) {
                        tracing::error!(%reason, "the manager's transaction is too large; see 'pvecm doctor'");
                    }
                    size_error = rejection;
                }
                Ok(()) = self.snapshots.changed() => {}
                Ok(()) = self.clusters.changed() => {}
                Ok(()) = self.facts.changed() => {}
                () = sleep_until(deadline) => {}
                () = shutdown.cancelled() => return,
            }
        }
    }

    /// Commits a round's edits, which are based on `files`. Returns the config store's message if they are too large.
    fn commit(
        &self,
        files: Files,
        edits: Vec<Edit>,
        decisions: Vec<String>,
        lease: Duration,
    ) -> impl Future<Output = Option<String>> + Send + use<> {
        let store = self.store.with_write_timeout(times::write_timeout(lease));
        let (metrics, mut snapshots) = (self.metrics.clone(), self.snapshots.clone());
        async move {
            let mut size_error = None;
            match store.transact(&edits).await {
                Ok(_) => {
                    metrics.fenced(&edits);
                    log_changes(&store, &files, &edits, decisions).await;
                }
                Err(error) if error.is_conflict() => {
                    tracing::debug!(reason = %error, "the manager's transaction conflicted with a concurrent write");
                }
                Err(error) if error.is_too_large() => size_error = Some(error.to_string()),
                Err(error) => tracing::warn!(reason = %error, "the manager's transaction failed"),
            }
            // A round on the same files would repeat the transaction.
            let has_changed =
                |snapshot: &Arc<Snapshot>| snapshot.files.version(MANAGER) != files.version(MANAGER);
            let _ = tokio::time::timeout(RESULT_WAIT, snapshots.wait_for(has_changed)).await;
            size_error
        }
    }
}

/// Logs the state changes of a committed transaction and the reasons for its moves, locally and in the cluster log.
async fn log_changes(store: &Store, before: &Files, edits: &[Edit], decisions: Vec<String>) {
    let mut after = before.clone();
    if let Some(Edit::Put { text, .. }) = edits.first() {
        after.set(MANAGER, Some(File { text: text.as_str().into(), version: 0 }));
    }
    if std::ptr::eq(before.manager(), after.manager()) {
        return;
    }
    let mut lines = status::changes(before.manager(), after.manager());
    lines.extend(decisions);
    for line in &lines {
        tracing::info!("{line}");
    }
    if lines.len() > CLUSTER_LOG_LINES_MAX {
        let more = lines.drain(CLUSTER_LOG_LINES_MAX..).len();
        lines.push(format!(
            "{more} more HA state changes and decisions; see the log of had on '{}'",
            after.manager().master_node
        ));
    }
    for line in lines {
        store.log(line).await;
    }
}

async fn sleep_until(deadline: Option<Moment>) {
    match deadline {
        Some(deadline) => tokio::time::sleep(deadline.saturating_sub(since_boot())).await,
        None => std::future::pending().await,
    }
}
