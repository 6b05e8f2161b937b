//! The one list of findings, and the task that keeps it current.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use clusterd_base::{NodeAccess, error::Result};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quorate_daemon::Metrics;
use quorate_proto::gateway::v1::{Finding, Mute, NodeFacts};
use quorate_types::Reason;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval_at},
};

use super::{
    check::Depth,
    evaluate::of_error,
    examine::{Examination, Examiner},
    key,
    metrics::Gauges,
    mutes, saved,
};

/// The time between examinations. The first waits as long, while the other daemons start. A fault reaches the other nodes within
/// two intervals.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// The health of the cluster as this node sees it. A finding has cleared when it is in neither list.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The current findings, including muted ones; the most severe first.
    pub findings: Vec<Finding>,
    /// Earlier findings whose check cannot run at present.
    pub unverified: Vec<Finding>,
    /// The mutes that have not expired.
    pub mutes: Vec<Mute>,
    /// When the examination ended.
    pub examined: SystemTime,
    /// Whether this node is quorate.
    pub quorate: bool,
}

impl Snapshot {
    fn all(&self) -> Vec<Finding> {
        [&self.findings[..], &self.unverified[..]].concat()
    }

    fn with_mutes(mut self, mut list: Vec<Mute>) -> Self {
        list.retain(mutes::is_active);
        for finding in self.findings.iter_mut().chain(&mut self.unverified) {
            finding.mute = list.iter().find(|mute| mutes::matches(mute, finding)).cloned();
        }
        Self { mutes: list, ..self }
    }
}

/// Examines the cluster periodically and on request. Cheap to clone.
#[derive(Clone)]
pub struct Monitor {
    pub(super) node: Arc<NodeAccess>,
    pub(super) examiner: Arc<Examiner>,
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The current and unverified findings; at first, those from before the restart.
    known: Vec<Finding>,
    /// The start of the published examination.
    started: Instant,
    gauges: Gauges,
}

impl Monitor {
    /// Reads the findings from before the restart, and registers the metrics.
    #[must_use]
    pub fn new(node: Arc<NodeAccess>, metrics: &Metrics) -> Self {
        let known = saved::read(&node.state_dir().join(saved::FILE)).unwrap_or_else(|error| {
            tracing::warn!(%error, file = saved::FILE, "cannot read when the findings began");
            Vec::new()
        });
        let state = State { known, started: Instant::now(), gauges: Gauges::register(metrics) };
        Self {
            examiner: Arc::new(Examiner::new(node.clone())),
            node,
            snapshots: watch::Sender::new(None),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Adds a check of this node. It runs in every examination, so it must be cheap. Its error becomes `CHECK_FAILED`.
    pub fn add_node_check<F>(&self, name: &'static str, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Vec<Finding>>> + Send + 'static,
    {
        self.examiner.local.added.push(name, check);
    }

    /// Adds a check of state that all nodes share. Each node runs it for itself, and does not pass its findings on.
    pub fn add_cluster_check<F>(&self, name: &'static str, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Vec<Finding>>> + Send + 'static,
    {
        self.examiner.added.push(name, check);
    }

    /// The list after each examination; `None` before the first.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
        self.snapshots.subscribe()
    }

    /// Runs a periodic examination now.
    pub async fn refresh(&self) -> Arc<Snapshot> {
        self.examine(Depth::Periodic, "").await.1
    }

    /// Keeps the list current until the shutdown.
    pub async fn run(self) {
        let examine = async {
            let mut ticks = interval_at(Instant::now() + INTERVAL, INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                self.refresh().await;
            }
        };
        tokio::select! {
            () = examine => {}
            () = self.save_changes() => {}
            never = self.examiner.cache.follow(&self.node.store) => match never {},
            () = self.node.shutdown.cancelled() => {}
        }
    }

    fn last(&self) -> Option<Arc<Snapshot>> {
        self.snapshots.borrow().clone()
    }

    /// The last list, or a first one.
    pub(super) async fn current(&self) -> Arc<Snapshot> {
        match self.last() {
            Some(snapshot) => snapshot,
            None => self.refresh().await,
        }
    }

    /// Applies changed mutes without an examination.
    pub(super) fn set_mutes(&self, mutes: Vec<Mute>) {
        let mut state = self.state.lock();
        if let Some(last) = self.last() {
            self.publish(&mut state, Arc::new(Snapshot::clone(&last).with_mutes(mutes)));
        }
    }

    /// Runs an examination and publishes its result. The result for a `proposed` corosync.conf is not published, and it ignores
    /// mutes, because a link change relies on it.
    pub(super) async fn examine(&self, depth: Depth, proposed: &str) -> (Vec<NodeFacts>, Arc<Snapshot>) {
        let (started, own) = (Instant::now(), self.node.name.as_str());
        let examination: BoxFuture<'_, _> = Box::pin(self.examiner.examine(depth, proposed));
        let Examination { nodes, mut results } = examination.await;
        let mutes = match mutes::read(&self.node.store).await {
            Ok(mutes) => mutes,
            Err(error) if error.is(Reason::MutesInvalid) => {
                results.prepend(of_error(Reason::MutesInvalid, &error));
                Vec::new()
            }
            // The check of the store reports this. The last mutes stay in effect.
            Err(_) => self.last().map(|last| last.mutes.clone()).unwrap_or_default(),
        };
        let (mut state, examined) = (self.state.lock(), SystemTime::now());
        let (findings, unverified) = results.follow(&state.known, examined);
        let quorate = nodes.iter().any(|facts| facts.name == own && facts.quorate);
        let snapshot = Snapshot { findings, unverified, mutes: Vec::new(), examined, quorate };
        if !proposed.is_empty() {
            return (nodes, Arc::new(snapshot));
        }
        let snapshot = Arc::new(snapshot.with_mutes(mutes));
        // A slow examination must not replace the result of a later one.
        if started >= state.started {
            state.started = started;
            self.publish(&mut state, snapshot.clone());
        }
        (nodes, snapshot)
    }

    fn publish(&self, state: &mut State, snapshot: Arc<Snapshot>) {
        state.known = snapshot.all();
        state.gauges.update(&snapshot);
        self.snapshots.send_replace(Some(snapshot));
    }

    /// Writes the list when a finding appears or clears. A hung disk delays only this.
    async fn save_changes(&self) {
        let keys = |findings: &[Finding]| findings.iter().map(key).collect::<BTreeSet<_>>();
        let mut snapshots = self.subscribe();
        let mut written = keys(&self.state.lock().known);
        while snapshots.changed().await.is_ok() {
            let findings = self.state.lock().known.clone();
            if std::mem::replace(&mut written, keys(&findings)) == written {
                continue;
            }
            let path = self.node.state_dir().join(saved::FILE);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || saved::write(&path, findings)).await {
                tracing::warn!(%error, "cannot save when the findings began");
            }
        }
    }
}
