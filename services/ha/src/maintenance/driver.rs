//! Runs the mover: one round and one transaction at a time, and its calls in the background.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use ha_core::mover::{self, Mover, Round};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use quorate_daemon::{Root, clock::since_boot, tick};
use quorate_formats::ha::maintenance::{Maintenance, PATH, Phase};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{calls::Caller, core_view, decide};
use crate::{
    mirror::Snapshot,
    model::{Models, View},
    store::Store,
};

/// How often the mover is asked whether a round is due, if nothing else happens.
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PhaseLabel {
    phase: &'static str,
}

/// The metrics of maintenance. Every label value is initialized to 0.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metrics {
    own: Gauge,
    nodes: Family<PhaseLabel, Gauge>,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        new.set("", &Maintenance::default());
        let registry = registry.sub_registry_with_prefix("ha");
        registry.register("maintenance", "1 if this node is in maintenance", new.own.clone());
        let nodes = "Nodes that are in maintenance or whose guests are not back yet, by phase; identical on every node";
        registry.register("maintenance_nodes", nodes, new.nodes.clone());
        new
    }

    fn set(&self, node: &str, file: &Maintenance) {
        self.own.set(file.enabled().any(|name| name == node).into());
        for phase in Phase::ALL {
            let count = file.nodes.values().filter(|node| node.phase == phase).count();
            self.nodes
                .get_or_create(&PhaseLabel { phase: phase.word() })
                .set(count.try_into().unwrap_or(i64::MAX));
        }
    }
}

/// The mover's driver.
pub(crate) struct Driver {
    pub(crate) root: Root,
    pub(crate) name: String,
    pub(crate) store: Store,
    pub(crate) models: Models,
    pub(crate) metrics: Metrics,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl Driver {
    /// Runs until shutdown. Calls that are in progress continue without it.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.drive()).await;
    }

    async fn drive(&mut self) {
        let (mut mover, caller) = (Mover::new(&self.name), Caller::new(&self.root));
        let mut calls = FuturesUnordered::new();
        let (mut version, mut file) = (0, Some(Maintenance::default()));
        loop {
            let snapshot = self.snapshots.borrow_and_update().clone();
            if snapshot.files.version(PATH) != version {
                version = snapshot.files.version(PATH);
                let read = mover::parse(snapshot.files.text(PATH));
                file = read
                    .inspect_err(|error| tracing::error!(%error, "maintenance and rebalancing are suspended"))
                    .ok();
                file.iter().for_each(|file| self.metrics.set(&self.name, file));
            }
            if file.as_ref().is_some_and(|file| self.is_due(&mover, file)) {
                for call in self.round(&mut mover).await {
                    tracing::info!(?call, "moving a guest");
                    let (vmid, result) = (call.vmid, tokio::spawn(caller.clone().call(call)));
                    calls.push(
                        async move { (vmid, result.await.unwrap_or_else(|error| Err(error.to_string()))) },
                    );
                }
            }
            tokio::select! {
                Some((vmid, result)) = calls.next() => mover.finished(vmid, result),
                Ok(()) = self.snapshots.changed() => {}
                () = tick(TICK) => {}
            }
        }
    }

    fn is_due(&self, mover: &Mover, file: &Maintenance) -> bool {
        let view = self.models.view();
        is_ready(&view) && mover.is_due(since_boot(), &core_view(&view), file)
    }

    /// Runs a round, commits it, and returns its calls.
    async fn round(&self, mover: &mut Mover) -> Vec<mover::Call> {
        let view = self.models.fresh().await.ok().filter(is_ready);
        let (Some(view), mut next) = (view, mover.clone()) else { return Vec::new() };
        let Ok((Round { edits, log, calls }, next)) =
            decide(view, move |view| (next.round(since_boot(), view), next)).await
        else {
            tracing::error!("a round of the mover failed");
            tokio::time::sleep(TICK).await;
            return Vec::new();
        };
        *mover = next;
        if !edits.is_empty() {
            match self.store.transact(&edits).await {
                Ok(_) => {
                    for line in log {
                        tracing::info!("{line}");
                        self.store.log(line).await;
                    }
                }
                Err(error) if error.is_conflict() => {
                    tracing::debug!(reason = %error, "the mover's transaction conflicted")
                }
                Err(error) => tracing::warn!(reason = %error, "the mover's transaction failed"),
            }
        }
        calls
    }
}

/// Whether decisions may be based on a view.
fn is_ready(View { snapshot, cluster, .. }: &View) -> bool {
    snapshot.is_current && cluster.writable && cluster.quorate && cluster.in_cluster
}
