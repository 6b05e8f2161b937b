//! The state that all requests share: the running guests, their locks, and the notifications of changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Weak},
};

use guestd_container::Containers;
use guestd_qemu::{Vms, leftover::HungVm, vm::Vm};
use guestd_volumes::{Node, Owners, Placement, Storages, Volumes};
use parking_lot::Mutex;
use quorate_client::{ConfigStore, Priority};
use quorate_daemon::{Daemon, NodeConfig, Root};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::{Notify, OwnedMutexGuard, broadcast};

use crate::{Error, GuestLock, metrics::GuestMetrics, outages::Outages, task::Tasks, tools::Orphans};

/// Capacity of the change channel. A watcher that falls further behind is sent a full snapshot.
const CHANGES_MAX: usize = 1024;

/// This node's guests.
pub struct Registry {
    /// The prefix of the node's paths.
    pub root: Root,
    /// The node's name.
    pub node: String,
    /// The settings in node.toml.
    pub settings: NodeConfig,
    /// The config store.
    pub store: ConfigStore,
    /// The metrics of guests and storages.
    pub metrics: GuestMetrics,
    /// Names each guest whose configuration or state has changed.
    pub changes: broadcast::Sender<Vmid>,
    /// Wakes the task that releases stale leases.
    pub lease_sweep_needed: Notify,
    /// The guests that should run and do not.
    pub outages: Outages,
    /// The storage tools of an earlier guestd.
    pub orphans: Orphans,
    /// Long-running tasks.
    pub tasks: Tasks,
    /// The records and logs of all long operations.
    pub recorder: quorate_task::Recorder,
    /// The storages.
    pub storages: Arc<Storages>,
    /// The guests' volumes.
    pub volumes: Arc<Volumes>,
    /// Running VMs.
    pub vms: Arc<Vms>,
    /// Running containers.
    pub containers: Arc<Containers>,
    failures: Mutex<BTreeMap<Vmid, String>>,
    guest_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    hook_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    clone_queues: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
}

impl Registry {
    /// Creates the state with no running guests; reattaching fills it.
    #[must_use]
    pub fn new(daemon: &Daemon) -> Arc<Self> {
        Arc::new_cyclic(|owners: &Weak<Self>| {
            let storages = Storages::new(Node::new(daemon));
            Self::with_volumes(daemon, Volumes::new(storages, &daemon.state_dir(), owners.clone()))
        })
    }

    fn with_volumes(daemon: &Daemon, volumes: Arc<Volumes>) -> Self {
        Self {
            root: daemon.root.clone(),
            node: daemon.node.name.to_string(),
            settings: daemon.node.clone(),
            store: volumes.storages.node.store.clone(),
            metrics: daemon.metrics.register(GuestMetrics::register),
            changes: broadcast::Sender::new(CHANGES_MAX),
            lease_sweep_needed: Notify::new(),
            outages: Outages::new(volumes.storages.node.run_dir().join("down")),
            orphans: Orphans::default(),
            tasks: Tasks::new(daemon),
            recorder: quorate_task::Recorder::new(&daemon.root, daemon.node.name.as_str(), crate::NAME),
            storages: volumes.storages.clone(),
            containers: Arc::new(Containers::new(volumes.clone())),
            volumes,
            vms: Arc::default(),
            failures: Mutex::default(),
            guest_locks: Mutex::default(),
            hook_locks: Mutex::default(),
            clone_queues: Mutex::default(),
        }
    }

    /// Takes the in-memory lock that serializes operations on one guest. It is unrelated to the `lock` key of a
    /// configuration.
    pub async fn lock_guest(&self, vmid: Vmid) -> GuestLock {
        GuestLock::new(vmid, self.guest_mutex(vmid).lock_owned().await)
    }

    /// Like [`Self::lock_guest`], but returns `None` instead of waiting.
    pub fn try_lock_guest(&self, vmid: Vmid) -> Option<GuestLock> {
        self.guest_mutex(vmid).try_lock_owned().ok().map(|held| GuestLock::new(vmid, held))
    }

    /// Waits for a turn to run the guest's hookscript. The one after an exit runs without the guest lock.
    pub async fn lock_hooks(&self, vmid: Vmid) -> OwnedMutexGuard<()> {
        let mutex = self.hook_locks.lock().entry(vmid).or_default().clone();
        mutex.lock_owned().await
    }

    /// The queue of the clones that need a template's config lock.
    pub fn clone_queue(&self, vmid: Vmid) -> Arc<tokio::sync::Mutex<()>> {
        self.clone_queues.lock().entry(vmid).or_default().clone()
    }

    /// The guest's QEMU, if it is hung. The task that retries it holds the guest lock, so kill it before taking that lock.
    pub fn hung(&self, vmid: Vmid) -> Option<Arc<HungVm>> {
        self.vms.hung(vmid)
    }

    /// The parent of all guests' run directories.
    pub fn run_dir(&self) -> PathBuf {
        self.storages.node.run_dir()
    }

    /// The run directory of one guest.
    pub fn guest_run_dir(&self, vmid: Vmid) -> PathBuf {
        self.storages.node.guest_run_dir(vmid)
    }

    /// The config store path of a local VM's configuration.
    pub fn vm_config_path(&self, vmid: Vmid) -> String {
        self.config_path(GuestKind::Vm, vmid)
    }

    /// The config store path of a local guest's configuration.
    pub fn config_path(&self, kind: GuestKind, vmid: Vmid) -> String {
        self.storages.node.config_path(kind, vmid)
    }

    /// The VM, if it has a QEMU process.
    pub fn vm(&self, vmid: Vmid) -> Option<Arc<Vm>> {
        self.vms.get(vmid)
    }

    /// Like [`Self::vm`], but fails with [`Error::NotRunning`].
    pub fn running_vm(&self, vmid: Vmid) -> Result<Arc<Vm>, Error> {
        self.vm(vmid).ok_or(Error::NotRunning(vmid.get()))
    }

    /// Whether a guest, of either kind, has a process.
    pub fn is_running(&self, vmid: Vmid) -> bool {
        self.vm(vmid).is_some() || self.containers.get(vmid).is_some()
    }

    /// The PID of a guest's process.
    pub fn pid_of(&self, vmid: Vmid) -> Option<u32> {
        let of_container = || self.containers.get(vmid).map(|container| container.process.pid());
        self.vm(vmid).map(|vm| vm.process.pid()).or_else(of_container)
    }

    /// The guests of both kinds that have a process.
    pub fn running_vmids(&self) -> Vec<Vmid> {
        let mut vmids: Vec<Vmid> = self.vms.all().iter().map(|vm| vm.vmid).collect();
        vmids.extend(self.containers.all().iter().map(|container| container.vmid));
        vmids
    }

    /// Updates the `guest_running` metric.
    pub fn update_running_gauge(&self) {
        self.metrics.running.set(self.running_vmids().len().try_into().unwrap_or(i64::MAX));
    }

    /// Records why a guest's process exited unexpectedly; `None` clears that.
    pub fn set_failure(&self, vmid: Vmid, failure: Option<String>) {
        let mut failures = self.failures.lock();
        match failure {
            Some(failure) => {
                tracing::error!(vmid = vmid.get(), failure, "guest process failed");
                self.metrics.failures.inc();
                self.outages.begin(vmid, &failure);
                failures.insert(vmid, failure);
            }
            None => drop(failures.remove(&vmid)),
        }
    }

    /// The cause of the guest's last unexpected exit, or an empty string.
    pub fn failure(&self, vmid: Vmid) -> String {
        self.failures.lock().get(&vmid).cloned().unwrap_or_default()
    }

    /// Notifies watchers that a guest changed.
    pub fn notify_changed(&self, vmid: Vmid) {
        // Fails only if there are no watchers.
        let _ = self.changes.send(vmid);
    }

    /// Appends to the current task's log and, in the name of the current user, to the cluster log. Best effort.
    pub async fn cluster_log(&self, priority: Priority, message: String) {
        self.storages.node.cluster_log(priority, message).await;
    }

    /// The placement of one guest; `None` if it does not exist.
    pub async fn placement(&self, vmid: Vmid) -> Result<Option<Placement>, Error> {
        Ok(self.storages.node.placement(vmid).await?)
    }

    /// The placement of every guest in the cluster.
    pub async fn placements(&self) -> Result<Vec<(Vmid, Placement)>, Error> {
        Ok(self.storages.node.placements().await?)
    }

    /// The user whose running task has made a guest's process exit; root if there is none.
    pub async fn stopped_by(&self, vmid: Vmid) -> String {
        const STOPPING: [&str; 7] = ["stop", "shutdown", "reboot", "rollback", "destroy", "igrate", "vzdump"];
        let id = vmid.to_string();
        let user = self.recorder.user_of(|task| {
            task.kind == "stopall" || (task.id == id && STOPPING.iter().any(|kind| task.kind.ends_with(kind)))
        });
        user.await.unwrap_or_else(|| quorate_task::ROOT.to_owned())
    }

    /// Writes to the cluster log that a guest has stopped.
    pub async fn log_stopped(&self, vmid: Vmid, failure: Option<String>) {
        match failure {
            Some(failure) => self.cluster_log(Priority::Error, format!("guest {vmid}: {failure}")).await,
            None => self.cluster_log(Priority::Info, format!("guest {vmid} has stopped")).await,
        }
    }

    /// The running guests, and the VMs whose QEMU is frozen or hung.
    pub fn vmids_with_process(&self) -> BTreeSet<Vmid> {
        self.vms.hung_vmids().into_iter().chain(self.running_vmids()).collect()
    }
}

impl Owners for Registry {
    fn running_vmids(&self) -> Vec<Vmid> {
        Self::running_vmids(self)
    }

    fn is_incoming(&self, vmid: Vmid) -> bool {
        self.vm(vmid).is_some_and(|vm| vm.run_state().incoming.is_some())
    }

    fn has_task(&self, vmid: Vmid) -> bool {
        self.tasks.is_busy(vmid)
    }

    fn guest_mutex(&self, vmid: Vmid) -> Arc<tokio::sync::Mutex<()>> {
        self.guest_locks.lock().entry(vmid).or_default().clone()
    }
}
