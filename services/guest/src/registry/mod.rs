//! State shared by all requests: running guests, per-guest locks and change notifications.
//!
//! | path | holds |
//! |---|---|
//! | `config.rs`, `pools.rs` | configurations; pool membership and ACLs |
//! | `lease.rs`, `vmid.rs`, `members.rs` | guest leases; the next free VMID; the nodes |
//! | `creation.rs` | when each VMID was last given to a new guest |
//! | `outages.rs` | the guests that should run and do not |
//! | `supervisor/`, `stray/` | the guests' processes; those that run without their configuration or lease |
//! | `status.rs`, `usage.rs` | the state of guests, for the API and for the usage monitor |

pub(crate) mod config;
pub(crate) mod creation;
mod digest;
pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod outages;
mod pools;
mod status;
pub(crate) mod stray;
pub(crate) mod supervisor;
pub(crate) mod usage;
pub(crate) mod vmid;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Weak},
};

use guestd_container::Containers;
use guestd_qemu::{Vms, leftover::HungVm, vm::Vm};
use guestd_usage::Usage;
use guestd_volumes::{Contents, Node, Owners, Placement, Storages, Volumes};
use parking_lot::Mutex;
use quorate_client::{ConfigStore, File, Priority};
use quorate_daemon::{Daemon, NodeConfig, Root};
use quorate_formats::{guest::VmConfig, ha::local_lease::LeaseCache};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::{Notify, OwnedMutexGuard, broadcast};

use self::{outages::Outages, stray::Conflicts, supervisor::tool::Orphans};
use crate::{
    boot::{hold::Hold, onboot::Onboot},
    error::Error,
    metrics::GuestMetrics,
    task::Tasks,
};

/// Capacity of the change channel. A watcher that falls further behind is sent a full snapshot.
const CHANGES_MAX: usize = 1024;

/// A guest configuration with the version that it was read at, for compare-and-swap.
#[derive(Debug, Clone)]
pub(crate) struct LoadedConfig {
    /// VM or container.
    pub(crate) kind: GuestKind,
    /// The parsed configuration.
    pub(crate) config: VmConfig,
    /// The file's original content.
    pub(crate) text: bytes::Bytes,
    /// The file's version in the config store.
    pub(crate) version: u64,
}

/// This node's guests.
pub(crate) struct Guests {
    pub(crate) root: Root,
    pub(crate) node: String,
    /// The settings in node.toml.
    pub(crate) settings: NodeConfig,
    pub(crate) store: ConfigStore,
    pub(crate) metrics: GuestMetrics,
    pub(crate) changes: broadcast::Sender<Vmid>,
    /// Wakes the task that releases stale leases.
    pub(crate) lease_sweep_needed: Notify,
    /// The guests that run here without their configuration or lease.
    pub(crate) conflicts: Conflicts,
    /// The guests that should run and do not.
    pub(crate) outages: Outages,
    /// The storage tools of an earlier guestd.
    pub(crate) orphans: Orphans,
    /// Long-running tasks.
    pub(crate) tasks: Tasks,
    /// The records and logs of all long operations.
    pub(crate) recorder: quorate_task::Recorder,
    /// The storages.
    pub(crate) storages: Arc<Storages>,
    /// The guests' volumes.
    pub(crate) volumes: Arc<Volumes>,
    /// The other files on storages, with their uploads and downloads.
    pub(crate) contents: Arc<Contents>,
    /// Running VMs.
    pub(crate) vms: Arc<Vms>,
    /// Running containers.
    pub(crate) containers: Arc<Containers>,
    /// The last samples of usage, and their history.
    pub(crate) usage: Arc<Usage>,
    /// The automatic starts after a boot.
    pub(crate) onboot: Onboot,
    /// The state of a cluster shutdown.
    pub(crate) hold: Hold,
    /// The last copy of the HA lease file.
    pub(crate) ha_lease: Mutex<LeaseCache>,
    /// For each VM that was taken over, the version of its fenced node's status.
    pub(crate) handled_fences: Mutex<BTreeMap<Vmid, u64>>,
    /// For each guest whose start needs an [exemption](crate::ha::exemption), the cause.
    pub(crate) starting_risks: Mutex<BTreeMap<Vmid, String>>,
    /// The guests with a synchronous replication job.
    pub(crate) sync_replication: crate::replication::sync::Drivers,
    this: Weak<Self>,
    /// The transfers of scheduled replication.
    pub(crate) scheduled_replication: crate::replication::scheduled::State,
    failures: Mutex<BTreeMap<Vmid, String>>,
    guest_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    hook_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    clone_queues: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
}

impl Guests {
    /// Creates the state with no running guests; reattaching fills it.
    #[must_use]
    pub(crate) fn new(daemon: &Daemon) -> Arc<Self> {
        Arc::new_cyclic(|owners: &Weak<Self>| {
            let storages = Storages::new(Node::new(daemon));
            Self::with_volumes(
                daemon,
                Volumes::new(storages, &daemon.state_dir(), owners.clone()),
                owners.clone(),
            )
        })
    }

    fn with_volumes(daemon: &Daemon, volumes: Arc<Volumes>, this: Weak<Self>) -> Self {
        Self {
            this,
            sync_replication: crate::replication::sync::Drivers::default(),
            root: daemon.root.clone(),
            node: daemon.node.name.to_string(),
            settings: daemon.node.clone(),
            store: volumes.storages.node.store.clone(),
            metrics: daemon.metrics.register(GuestMetrics::register),
            changes: broadcast::Sender::new(CHANGES_MAX),
            lease_sweep_needed: Notify::new(),
            conflicts: Conflicts::default(),
            outages: Outages::new(volumes.storages.node.run_dir().join("down")),
            orphans: Orphans::default(),
            tasks: Tasks::new(daemon),
            recorder: quorate_task::Recorder::new(&daemon.root, daemon.node.name.as_str(), crate::NAME),
            storages: volumes.storages.clone(),
            onboot: Onboot::new(&volumes.storages.node.run_dir()),
            contents: Contents::new(volumes.clone()),
            containers: Arc::new(Containers::new(volumes.clone())),
            volumes,
            usage: Arc::new(Usage::new(daemon)),
            hold: Hold::new(daemon),
            vms: Arc::default(),
            ha_lease: Mutex::default(),
            handled_fences: Mutex::default(),
            starting_risks: Mutex::default(),
            scheduled_replication: Default::default(),
            failures: Mutex::default(),
            guest_locks: Mutex::default(),
            hook_locks: Mutex::default(),
            clone_queues: Mutex::default(),
        }
    }

    /// The shared handle of this state, for a step that may outlive its caller.
    pub(crate) fn shared(&self) -> Arc<Self> {
        self.this.upgrade().expect("the state is only used through its Arc")
    }

    /// Takes the in-memory lock that serializes operations on one guest. It is unrelated to the `lock` key of a
    /// configuration.
    pub(crate) async fn lock_guest(&self, vmid: Vmid) -> OwnedMutexGuard<()> {
        self.guest_mutex(vmid).lock_owned().await
    }

    /// Like [`Self::lock_guest`], but returns `None` instead of waiting.
    pub(crate) fn try_lock_guest(&self, vmid: Vmid) -> Option<OwnedMutexGuard<()>> {
        self.guest_mutex(vmid).try_lock_owned().ok()
    }

    /// Waits for a turn to run the guest's hookscript. The one after an exit runs without the guest lock.
    pub(crate) async fn lock_hooks(&self, vmid: Vmid) -> OwnedMutexGuard<()> {
        let mutex = self.hook_locks.lock().entry(vmid).or_default().clone();
        mutex.lock_owned().await
    }

    /// The queue of the clones that need a template's config lock.
    pub(crate) fn clone_queue(&self, vmid: Vmid) -> Arc<tokio::sync::Mutex<()>> {
        self.clone_queues.lock().entry(vmid).or_default().clone()
    }

    /// The guest's QEMU, if it is hung. The task that retries it holds the guest lock, so kill it before taking that lock.
    pub(crate) fn hung(&self, vmid: Vmid) -> Option<Arc<HungVm>> {
        self.vms.hung(vmid)
    }

    /// The parent of all guests' run directories.
    pub(crate) fn run_dir(&self) -> PathBuf {
        self.storages.node.run_dir()
    }

    /// The run directory of one guest.
    pub(crate) fn guest_run_dir(&self, vmid: Vmid) -> PathBuf {
        self.storages.node.guest_run_dir(vmid)
    }

    /// The config store path of a local VM's configuration.
    pub(crate) fn vm_config_path(&self, vmid: Vmid) -> String {
        self.config_path(GuestKind::Vm, vmid)
    }

    /// The config store path of a local guest's configuration.
    pub(crate) fn config_path(&self, kind: GuestKind, vmid: Vmid) -> String {
        self.storages.node.config_path(kind, vmid)
    }

    /// The VM, if it has a QEMU process.
    pub(crate) fn vm(&self, vmid: Vmid) -> Option<Arc<Vm>> {
        self.vms.get(vmid)
    }

    /// Like [`Self::vm`], but fails with [`Error::NotRunning`].
    pub(crate) fn running_vm(&self, vmid: Vmid) -> Result<Arc<Vm>, Error> {
        self.vm(vmid).ok_or(Error::NotRunning(vmid.get()))
    }

    /// Whether a guest, of either kind, has a process.
    pub(crate) fn is_running(&self, vmid: Vmid) -> bool {
        self.vm(vmid).is_some() || self.containers.get(vmid).is_some()
    }

    /// The guests of both kinds that have a process.
    pub(crate) fn running_vmids(&self) -> Vec<Vmid> {
        let mut vmids: Vec<Vmid> = self.vms.all().iter().map(|vm| vm.vmid).collect();
        vmids.extend(self.containers.all().iter().map(|container| container.vmid));
        vmids
    }

    /// Updates the `guest_running` metric.
    pub(crate) fn update_running_gauge(&self) {
        self.metrics.running.set(self.running_vmids().len().try_into().unwrap_or(i64::MAX));
    }

    /// Records why a guest's process exited unexpectedly; `None` clears that.
    pub(crate) fn set_failure(&self, vmid: Vmid, failure: Option<String>) {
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
    pub(crate) fn failure(&self, vmid: Vmid) -> String {
        self.failures.lock().get(&vmid).cloned().unwrap_or_default()
    }

    /// Notifies watchers that a guest changed.
    pub(crate) fn notify_changed(&self, vmid: Vmid) {
        // Fails only if there are no watchers.
        let _ = self.changes.send(vmid);
    }

    /// Appends to the current task's log and, in the name of the current user, to the cluster log. Best effort.
    pub(crate) async fn cluster_log(&self, priority: Priority, message: String) {
        self.storages.node.cluster_log(priority, message).await;
    }

    /// The placement of one guest; `None` if it does not exist.
    pub(crate) async fn placement(&self, vmid: Vmid) -> Result<Option<Placement>, Error> {
        Ok(self.storages.node.placement(vmid).await?)
    }

    /// The placement of every guest in the cluster.
    pub(crate) async fn placements(&self) -> Result<Vec<(Vmid, Placement)>, Error> {
        Ok(self.storages.node.placements().await?)
    }

    /// The user whose running task has made a guest's process exit; root if there is none.
    pub(crate) async fn stopped_by(&self, vmid: Vmid) -> String {
        const STOPPING: [&str; 7] = ["stop", "shutdown", "reboot", "rollback", "destroy", "igrate", "vzdump"];
        let id = vmid.to_string();
        let user = self.recorder.user_of(|task| {
            task.kind == "stopall" || (task.id == id && STOPPING.iter().any(|kind| task.kind.ends_with(kind)))
        });
        user.await.unwrap_or_else(|| quorate_task::ROOT.to_owned())
    }

    /// Writes to the cluster log that a guest has stopped.
    pub(crate) async fn log_stopped(&self, vmid: Vmid, failure: Option<String>) {
        match failure {
            Some(failure) => self.cluster_log(Priority::Error, format!("guest {vmid}: {failure}")).await,
            None => self.cluster_log(Priority::Info, format!("guest {vmid} has stopped")).await,
        }
    }

    /// The running guests, and the VMs whose QEMU is frozen or hung.
    pub(crate) fn vmids_with_process(&self) -> BTreeSet<Vmid> {
        self.vms.hung_vmids().into_iter().chain(self.running_vmids()).collect()
    }
}

impl Owners for Guests {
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

/// Parses a configuration file.
pub(crate) fn parse_config(vmid: Vmid, kind: GuestKind, file: File) -> Result<LoadedConfig, Error> {
    let config = VmConfig::parse(&file.content);
    let config = config.map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
    Ok(LoadedConfig { kind, config, text: file.content, version: file.version })
}
