//! The main loop: feeds snapshots to the manager and the agent, and executes their outputs.
//!
//! It never blocks. Writes, starts and migrations run in their own tasks and report back, so a slow guest cannot delay a
//! lease renewal.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ha_core::{
    Agent, Edit, Files, Manager, Moment, Sid,
    agent::{Output, WriteResult},
    manager::ClusterView,
    times,
};
use quorate_daemon::{Daemon, Failure, clock::since_boot, telemetry::chain};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    executor::{Executor, Outcome},
    lease_file::LeaseFile,
    metrics::HaMetrics,
    processes::Processes,
    shutdown,
    snapshot::Snapshot,
    status::StatusView,
    store::Store,
    watchdog::Watchdog,
};

/// The longest time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Capacity of the completion channel: one per guest, plus two writes.
const COMPLETIONS_MAX: usize = 1024;

/// The result of a background task.
enum Completion {
    Renewal(WriteResult),
    ManagerTransaction,
    /// A start, stop or migration.
    Command(Output, Outcome),
}

/// Runs this node's manager and agent.
pub(crate) struct Driver {
    name: String,
    agent: Agent,
    manager: Manager,
    transaction_pending: bool,
    store: Store,
    executor: Executor,
    lease: LeaseFile,
    watchdog: Watchdog,
    metrics: HaMetrics,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    processes: watch::Receiver<Processes>,
    view: watch::Sender<StatusView>,
    completion_sender: mpsc::Sender<Completion>,
    completions: mpsc::Receiver<Completion>,
    /// Guests whose command is being retried, with the last logged cause.
    retrying: BTreeMap<Sid, String>,
}

impl Driver {
    pub(crate) fn new(
        daemon: &Daemon,
        store: Store,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        processes: watch::Receiver<Processes>,
        view: watch::Sender<StatusView>,
    ) -> Result<Self, Failure> {
        let name = daemon.node.name.to_string();
        let lease = LeaseFile::new(&daemon.root);
        let (completion_sender, completions) = mpsc::channel(COMPLETIONS_MAX);
        Ok(Self {
            agent: Agent::new(&name, times::LEASE, lease.read()),
            manager: Manager::new(&name),
            transaction_pending: false,
            executor: Executor::new(&daemon.root, &name),
            watchdog: Watchdog::open(daemon)?,
            metrics: daemon.metrics.register(HaMetrics::register),
            name,
            store,
            lease,
            snapshots,
            processes,
            view,
            completion_sender,
            completions,
            retrying: BTreeMap::new(),
        })
    }

    /// Runs until `stop`, applies the shutdown policy, then cancels `drained`.
    pub(crate) async fn run(mut self, stop: CancellationToken, drained: CancellationToken) {
        let mut stop_deadline: Option<Moment> = None;
        loop {
            if let Some(deadline) =
                stop_deadline.filter(|deadline| self.agent.is_drained() || since_boot() >= *deadline)
            {
                tracing::info!(in_time = since_boot() < deadline, "finished handling HA guests for shutdown");
                break;
            }
            self.round();
            tokio::select! {
                Some(completion) = self.completions.recv() => self.handle_completion(completion),
                _ = self.snapshots.changed() => {}
                _ = self.processes.changed() => {}
                () = tokio::time::sleep(ROUND_INTERVAL) => {}
                () = stop.cancelled(), if stop_deadline.is_none() => {
                    let files = self.snapshots.borrow().files.clone();
                    let (mode, timeout) = shutdown::plan(&files, &self.store).await;
                    tracing::info!(?mode, "stopping");
                    self.agent.set_mode(mode);
                    stop_deadline = Some(since_boot() + timeout);
                }
            }
        }
        // An armed watchdog would reset a healthy node before the next daemon starts. The guards enforce the extended lease
        // meanwhile.
        if self.agent.lease().guarded.is_empty() || self.agent.is_drained() {
            self.watchdog.close();
        }
        drained.cancel();
    }

    /// Runs one round of the manager and the agent.
    fn round(&mut self) {
        let snapshot = self.snapshots.borrow_and_update().clone();
        let processes = self.processes.borrow_and_update().clone();
        // Sampled after the files were read and before any output is executed: see `Manager::round` and `Agent::round`.
        let now = since_boot();
        let clock = unix_time();
        let cluster =
            ClusterView { members: snapshot.members.clone(), usable: snapshot.usable.clone(), clock };
        if !(snapshot.writable && snapshot.quorate && snapshot.in_cluster) {
            self.manager.store_not_writable();
        } else if !self.transaction_pending {
            let edits = self.manager.round(now, &snapshot.files, &cluster);
            if !edits.is_empty() {
                self.commit_manager_edits(&snapshot.files, edits);
            }
        }
        let lifetime = self.watchdog.lifetime(times::lease(snapshot.ring_worst_case));
        self.agent.set_lifetime(lifetime);
        self.agent.set_writable(snapshot.writable && snapshot.quorate);
        if let Some(processes) = processes {
            // A standalone node never renews its lease, although its store is writable. The guards then stop their guests.
            if snapshot.in_cluster {
                let outputs = self.agent.round(now, &snapshot.files, &processes, clock);
                self.execute(outputs, &snapshot.files);
            }
            let runs = processes.values().filter(|process| process.guarded).count();
            self.watchdog.feed(self.agent.lease().left(now), runs > 0);
        }
        self.metrics.lease(self.agent.lease().left(now), lifetime);
        let health = self.manager.node_health(now, &snapshot.files, &cluster);
        self.metrics.services(&snapshot.files.manager());
        self.view.send_replace(StatusView { node: self.name.clone(), snapshot, health });
    }

    /// Commits the manager's edits in the background, one transaction at a time.
    fn commit_manager_edits(&mut self, files: &Files, edits: Vec<Edit>) {
        self.transaction_pending = true;
        let (store, completion_sender, before) =
            (self.store.clone(), self.completion_sender.clone(), files.manager());
        let metrics = self.metrics.clone();
        tokio::spawn(async move {
            match store.transact(&edits).await {
                Ok(_) => {
                    let new = edits.iter().find_map(|edit| match edit {
                        Edit::Put { path, text, .. } if path == ha_core::status::MANAGER => {
                            ha_core::status::parse(text)
                        }
                        _ => None,
                    });
                    for line in crate::status::changes(&before, &new.unwrap_or_default()) {
                        tracing::info!("{line}");
                        store.log(line).await;
                    }
                    metrics.fenced(&edits);
                }
                Err(error) if error.is_conflict() => {
                    tracing::debug!(reason = %error, "the manager's transaction conflicted with a concurrent write");
                }
                Err(error) => tracing::warn!(reason = %error, "the manager's transaction failed"),
            }
            let _ = completion_sender.send(Completion::ManagerTransaction).await;
        });
    }

    fn execute(&mut self, outputs: Vec<Output>, files: &Files) {
        for output in outputs {
            match output {
                Output::PublishLease(lease) => {
                    if let Err(error) = self.lease.write(&lease) {
                        let error = chain(&error);
                        tracing::error!(error, "cannot write the lease file; the lease is not renewed");
                        // The remaining outputs depend on the lease file.
                        let _ = self.agent.handle_write_result(WriteResult::Unknown);
                        return;
                    }
                }
                Output::Write(edit) => self.renew(edit),
                output => {
                    tracing::info!(?output, "executing HA command");
                    let (executor, completion_sender, files) =
                        (self.executor.clone(), self.completion_sender.clone(), files.clone());
                    tokio::spawn(async move {
                        let outcome = executor.execute(&output, &files).await;
                        let _ = completion_sender.send(Completion::Command(output, outcome)).await;
                    });
                }
            }
        }
    }

    fn renew(&self, edit: Edit) {
        let (store, completion_sender) = (self.store.clone(), self.completion_sender.clone());
        tokio::spawn(async move {
            let written = match store.transact(std::slice::from_ref(&edit)).await {
                Ok(version) => WriteResult::Acknowledged(version),
                Err(error) => {
                    tracing::warn!(reason = %error, "lease renewal failed");
                    if error.is_conflict() { WriteResult::Conflict } else { WriteResult::Unknown }
                }
            };
            if written == WriteResult::Unknown {
                // Back off before the next renewal.
                tokio::time::sleep(ROUND_INTERVAL).await;
            }
            let _ = completion_sender.send(Completion::Renewal(written)).await;
        });
    }

    fn handle_completion(&mut self, completion: Completion) {
        match completion {
            Completion::ManagerTransaction => self.transaction_pending = false,
            Completion::Renewal(written) => {
                let outputs = self.agent.handle_write_result(written);
                self.execute(outputs, &Files::default());
            }
            Completion::Command(output, outcome) => {
                let (Output::Start(sid) | Output::Stop(sid) | Output::Kill(sid) | Output::Migrate(sid, _)) =
                    output
                else {
                    return;
                };
                let resources = self.snapshots.borrow().files.resources().all();
                let max_restart = resources.get(&sid).map_or(0, |resource| resource.max_restart);
                let previous_cause = self.retrying.remove(&sid);
                let result = match outcome {
                    Outcome::Done => Ok(()),
                    Outcome::Failed(why) => {
                        self.log_failure(sid, &output, &why);
                        Err(why)
                    }
                    Outcome::Retryable(why) => {
                        // Retried every second indefinitely, so each cause is logged only once.
                        if previous_cause.as_ref() != Some(&why) {
                            self.log_failure(sid, &output, &why);
                        }
                        self.retrying.insert(sid, why);
                        Ok(())
                    }
                };
                self.agent.handle_command_result(sid, &output, result, max_restart);
            }
        }
    }

    /// Logs a failed command locally and in the cluster log.
    fn log_failure(&self, sid: Sid, output: &Output, why: &str) {
        tracing::warn!(%sid, ?output, why, "HA command failed");
        let (store, line) = (self.store.clone(), format!("{sid} on {}: {why}", self.name));
        tokio::spawn(async move { store.log(line).await });
    }
}

fn unix_time() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use ha_core::{
        File,
        status::{self, ManagerStatus, Mode, Service, State},
    };
    use quorate_daemon::{NodeConfig, Root};

    use super::*;

    /// An agent with an acknowledged extended lease that covers one guest.
    fn restarting(sid: Sid) -> Agent {
        let service =
            Service { node: "hp1".into(), state: State::Started, uid: "1".into(), ..Service::default() };
        let manager =
            ManagerStatus { service_status: BTreeMap::from([(sid, service)]), ..ManagerStatus::default() };
        let files =
            [("ha/resources.cfg", "vm: 100\n".to_owned()), (status::MANAGER, status::print(&manager))];
        let file = |(path, text): (&str, String)| (path.to_owned(), File { text: text.into(), version: 1 });
        let files = Files(files.map(file).into());
        let mut agent = Agent::new("hp1", times::LEASE, ha_core::LocalLease::default());
        agent.set_mode(Mode::Restart);
        let _ = agent.round(since_boot(), &files, &BTreeMap::new(), 0);
        let _ = agent.handle_write_result(WriteResult::Acknowledged(2));
        agent
    }

    #[tokio::test]
    async fn a_restart_that_leaves_guests_running_does_not_reset_the_node() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let daemon = Daemon::new("had", root.clone(), NodeConfig::named("hp1".parse().unwrap()));
        let (_snapshot, snapshots) = watch::channel(Arc::default());
        let (_processes, processes) = watch::channel(None);
        let (view, _views) = watch::channel(StatusView::default());
        let mut driver = Driver::new(&daemon, Store::new(&root), snapshots, processes, view).unwrap();
        let device = tempfile::NamedTempFile::new().unwrap();
        driver.watchdog = Watchdog::on(device.reopen().unwrap(), Duration::from_secs(10));
        let sid = "vm:100".parse().unwrap();
        driver.agent = restarting(sid);
        assert!(driver.agent.lease().guarded.contains(&sid));

        let (stop, drained) = (CancellationToken::new(), CancellationToken::new());
        stop.cancel();
        driver.run(stop, drained).await;

        assert_eq!(std::fs::read(device.path()).unwrap(), b"V", "its timer is stopped, not left alone");
    }
}
