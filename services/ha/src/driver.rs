//! The task that has the manager and the agent of this node: hands them what is seen, and does what they want.
//!
//! It waits for nobody: writes, starts and migrations run beside it and report back. So a lease is renewed in time, whatever
//! a guest needs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ha_core::{
    Agent, Edit, Files, Manager, Moment, Sid,
    agent::{Output, Written},
    manager::Around,
    times,
};
use quorate_daemon::{Daemon, Failure, clock::since_boot, telemetry::chain};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    hands::{Hands, Obeyed},
    lease_file::LeaseFile,
    leaving,
    metrics::HaMetrics,
    processes::Processes,
    snapshot::Snapshot,
    status::View,
    tree::{Tree, is_refusal},
    watchdog::Watchdog,
};

/// The longest time between two rounds.
const EVERY: Duration = Duration::from_millis(500);
/// Results that wait: one for each guest, and two writes.
const RESULTS: usize = 1024;
/// Syslog's priority of what is worth knowing.
const NOTICE: u32 = 5;

/// What has ended beside the driver.
enum Done {
    /// The agent's renewal.
    Renewed(Written),
    /// The manager's transaction.
    Managed,
    /// What the agent wanted of a guest.
    Obeyed(Output, Obeyed),
}

/// The driver.
pub(crate) struct Driver {
    name: String,
    agent: Agent,
    manager: Manager,
    is_managing: bool,
    tree: Tree,
    hands: Hands,
    lease: LeaseFile,
    watchdog: Watchdog,
    metrics: HaMetrics,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    processes: watch::Receiver<Processes>,
    shown: watch::Sender<View>,
    results: mpsc::Sender<Done>,
    done: mpsc::Receiver<Done>,
    /// Guests that wait for something, and what was told about it.
    waits: BTreeMap<Sid, String>,
}

impl Driver {
    pub(crate) fn new(
        daemon: &Daemon,
        tree: Tree,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        processes: watch::Receiver<Processes>,
        shown: watch::Sender<View>,
    ) -> Result<Self, Failure> {
        let name = daemon.node.name.to_string();
        let lease = LeaseFile::new(&daemon.root);
        let (results, done) = mpsc::channel(RESULTS);
        Ok(Self {
            agent: Agent::new(&name, times::LEASE, lease.read()),
            manager: Manager::new(&name),
            is_managing: false,
            hands: Hands::new(&daemon.root, &name),
            watchdog: Watchdog::open(daemon)?,
            metrics: daemon.metrics.register(HaMetrics::register),
            name,
            tree,
            lease,
            snapshots,
            processes,
            shown,
            results,
            done,
            waits: BTreeMap::new(),
        })
    }

    /// Runs until `stop`, and then until this node's guests are taken care of; cancels `ended` at last.
    pub(crate) async fn run(mut self, stop: CancellationToken, ended: CancellationToken) {
        let mut leaves_at: Option<Moment> = None;
        loop {
            if let Some(by) = leaves_at.filter(|by| self.agent.has_left() || since_boot() >= *by) {
                tracing::info!(in_time = since_boot() < by, "the guests of this node are taken care of");
                break;
            }
            self.round();
            tokio::select! {
                Some(done) = self.done.recv() => self.take(done),
                _ = self.snapshots.changed() => {}
                _ = self.processes.changed() => {}
                () = tokio::time::sleep(EVERY) => {}
                () = stop.cancelled(), if leaves_at.is_none() => {
                    let files = self.snapshots.borrow().files.clone();
                    let (mode, patience) = leaving::decide(&files, &self.tree).await;
                    tracing::info!(?mode, "stopping");
                    self.agent.set_mode(mode);
                    leaves_at = Some(since_boot() + patience);
                }
            }
        }
        // A timer that runs on would reset a healthy node before the next daemon is there. Guards keep the long lease meanwhile.
        if self.agent.lease().guarded.is_empty() || self.agent.has_left() {
            self.watchdog.close();
        }
        ended.cancel();
    }

    /// One look at everything.
    fn round(&mut self) {
        let seen = self.snapshots.borrow_and_update().clone();
        let processes = self.processes.borrow_and_update().clone();
        // After the files were read, and before anything that follows from them is done: see `Manager::round`, `Agent::round`.
        let now = since_boot();
        let clock = seconds();
        let around = Around { members: seen.members.clone(), usable: seen.usable.clone(), clock };
        if !(seen.writable && seen.quorate && seen.in_cluster) {
            self.manager.cannot_write();
        } else if !self.is_managing {
            let edits = self.manager.round(now, &seen.files, &around);
            if !edits.is_empty() {
                self.manage(&seen.files, edits);
            }
        }
        let lifetime = self.watchdog.lifetime(times::lease(seen.ring_worst_case));
        self.agent.set_lifetime(lifetime);
        self.agent.set_writable(seen.writable && seen.quorate);
        if let Some(processes) = processes {
            // Without a cluster no lease is renewed, whoever may write to the tree: guards end what they guard.
            if seen.in_cluster {
                let outputs = self.agent.round(now, &seen.files, &processes, clock);
                self.carry_out(outputs, &seen.files);
            }
            let runs = processes.values().filter(|process| process.guarded).count();
            self.watchdog.feed(self.agent.lease().left(now), runs > 0);
        }
        self.metrics.lease(self.agent.lease().left(now), lifetime);
        let health = self.manager.healths(now, &seen.files, &around);
        self.metrics.services(&seen.files.manager());
        self.shown.send_replace(View { node: self.name.clone(), seen, health });
    }

    /// Lets a transaction of the manager go its way; one at a time.
    fn manage(&mut self, files: &Files, edits: Vec<Edit>) {
        self.is_managing = true;
        let (tree, results, before) = (self.tree.clone(), self.results.clone(), files.manager());
        let metrics = self.metrics.clone();
        tokio::spawn(async move {
            match tree.transact(&edits).await {
                Ok(_) => {
                    let new = edits.iter().find_map(|edit| match edit {
                        Edit::Put { path, text, .. } if path == ha_core::status::MANAGER => {
                            ha_core::status::parse(text)
                        }
                        _ => None,
                    });
                    for line in crate::status::changes(&before, &new.unwrap_or_default()) {
                        tracing::info!("{line}");
                        tree.log(NOTICE, line).await;
                    }
                    metrics.fenced(&edits);
                }
                Err(status) if is_refusal(&status) => {
                    tracing::debug!(reason = status.message(), "somebody was faster than the manager");
                }
                Err(status) => tracing::warn!(reason = status.message(), "the manager cannot write"),
            }
            let _ = results.send(Done::Managed).await;
        });
    }

    fn carry_out(&mut self, outputs: Vec<Output>, files: &Files) {
        for output in outputs {
            match output {
                Output::Hold(lease) => {
                    if let Err(error) = self.lease.write(&lease) {
                        let error = chain(&error);
                        tracing::error!(error, "guards cannot be told about the lease: it is not renewed");
                        // What follows depends on it.
                        let _ = self.agent.wrote(Written::Unknown);
                        return;
                    }
                }
                Output::Write(edit) => self.renew(edit),
                output => {
                    tracing::info!(?output, "as the manager wants");
                    let (hands, results, files) = (self.hands.clone(), self.results.clone(), files.clone());
                    tokio::spawn(async move {
                        let obeyed = hands.obey(&output, &files).await;
                        let _ = results.send(Done::Obeyed(output, obeyed)).await;
                    });
                }
            }
        }
    }

    fn renew(&self, edit: Edit) {
        let (tree, results) = (self.tree.clone(), self.results.clone());
        tokio::spawn(async move {
            let written = match tree.transact(std::slice::from_ref(&edit)).await {
                Ok(version) => Written::Acknowledged(version),
                Err(status) => {
                    tracing::warn!(reason = status.message(), "the lease is not renewed");
                    if is_refusal(&status) { Written::Refused } else { Written::Unknown }
                }
            };
            if written == Written::Unknown {
                // Nobody answers faster for being asked more often.
                tokio::time::sleep(EVERY).await;
            }
            let _ = results.send(Done::Renewed(written)).await;
        });
    }

    /// Hands over what has ended.
    fn take(&mut self, done: Done) {
        match done {
            Done::Managed => self.is_managing = false,
            Done::Renewed(written) => {
                let outputs = self.agent.wrote(written);
                self.carry_out(outputs, &Files::default());
            }
            Done::Obeyed(output, obeyed) => {
                let (Output::Start(sid) | Output::Stop(sid) | Output::Kill(sid) | Output::Migrate(sid, _)) =
                    output
                else {
                    return;
                };
                let resources = self.snapshots.borrow().files.resources().all();
                let max_restart = resources.get(&sid).map_or(0, |resource| resource.max_restart);
                let waited = self.waits.remove(&sid);
                let result = match obeyed {
                    Obeyed::Done => Ok(()),
                    Obeyed::Failed(why) => {
                        self.tell(sid, &output, &why);
                        Err(why)
                    }
                    Obeyed::NotNow(why) => {
                        // It is tried every second, for as long as it takes: once is enough.
                        if waited.as_ref() != Some(&why) {
                            self.tell(sid, &output, &why);
                        }
                        self.waits.insert(sid, why);
                        Ok(())
                    }
                };
                self.agent.done(sid, &output, result, max_restart);
            }
        }
    }

    /// Says why something was not done, here and in the cluster log.
    fn tell(&self, sid: Sid, output: &Output, why: &str) {
        tracing::warn!(%sid, ?output, why, "not done");
        let (tree, line) = (self.tree.clone(), format!("{sid} on {}: {why}", self.name));
        tokio::spawn(async move { tree.log(NOTICE, line).await });
    }
}

/// Seconds since 1970.
fn seconds() -> u64 {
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

    /// An agent whose guest goes on under a long lease, as the others know.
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
        let _ = agent.wrote(Written::Acknowledged(2));
        agent
    }

    #[tokio::test]
    async fn a_restart_that_leaves_guests_running_does_not_reset_the_node() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let daemon = Daemon::new("had", root.clone(), NodeConfig::named("hp1".parse().unwrap()));
        let (_seen, snapshots) = watch::channel(Arc::default());
        let (_told, processes) = watch::channel(None);
        let (shown, _views) = watch::channel(View::default());
        let mut driver = Driver::new(&daemon, Tree::new(&root), snapshots, processes, shown).unwrap();
        let device = tempfile::NamedTempFile::new().unwrap();
        driver.watchdog = Watchdog::on(device.reopen().unwrap(), Duration::from_secs(10));
        let sid = "vm:100".parse().unwrap();
        driver.agent = restarting(sid);
        assert!(driver.agent.lease().guarded.contains(&sid));

        let (stop, ended) = (CancellationToken::new(), CancellationToken::new());
        stop.cancel();
        driver.run(stop, ended).await;

        assert_eq!(std::fs::read(device.path()).unwrap(), b"V", "its timer is stopped, not left alone");
    }
}
