//! State shared by all requests: running guests, per-guest locks and change notifications.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use quorate_client::{ConfigStore, File, Priority};
use quorate_daemon::{Daemon, Root};
use quorate_formats::{guest::VmConfig, paths};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::{Notify, OwnedMutexGuard, broadcast};

use crate::{
    container::Containers,
    content::journal::Transfers,
    error::Error,
    metrics::GuestMetrics,
    qemu::{reattach::HungVm, vm::Vm},
    storage::{ActiveVolumes, Gates, Probes, StorageLocks, VolumeJournal},
    task::Tasks,
    usage::Usage,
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
pub struct Guests {
    pub(crate) root: Root,
    pub(crate) node: String,
    pub(crate) store: ConfigStore,
    pub(crate) metrics: GuestMetrics,
    pub(crate) changes: broadcast::Sender<Vmid>,
    /// Wakes the task that releases stale leases.
    pub(crate) lease_sweep_needed: Notify,
    /// Long-running tasks.
    pub(crate) tasks: Tasks,
    /// The records and logs of all long operations.
    pub(crate) recorder: quorate_task::Recorder,
    /// The volumes that a crash would orphan.
    pub(crate) volume_journal: VolumeJournal,
    /// Uploads and downloads.
    pub(crate) transfers: Transfers,
    /// Running containers.
    pub(crate) containers: Containers,
    /// Opens of images that are blocked.
    pub(crate) probes: Probes,
    /// The threads and the state of each storage.
    pub(crate) gates: Gates,
    /// The cluster locks of shared storages.
    pub(crate) storage_locks: Arc<StorageLocks>,
    /// The volumes that have to be deactivated after their use.
    pub(crate) active_volumes: ActiveVolumes,
    /// The last samples of usage, and their history.
    pub(crate) usage: Usage,
    vms: Mutex<BTreeMap<Vmid, Arc<Vm>>>,
    failures: Mutex<BTreeMap<Vmid, String>>,
    guest_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    hook_locks: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    clone_queues: Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    /// QEMU processes that do not respond on QMP.
    hung: Mutex<BTreeMap<Vmid, Arc<HungVm>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Guests {
    /// Creates the state with no running guests; reattaching fills it.
    #[must_use]
    pub fn new(daemon: &Daemon) -> Self {
        Self {
            root: daemon.root.clone(),
            node: daemon.node.name.to_string(),
            store: ConfigStore::local(&daemon.root),
            metrics: daemon.metrics.register(GuestMetrics::register),
            changes: broadcast::Sender::new(CHANGES_MAX),
            lease_sweep_needed: Notify::new(),
            tasks: Tasks::new(&daemon.state_dir()),
            recorder: quorate_task::Recorder::new(&daemon.root, daemon.node.name.as_str(), crate::NAME),
            volume_journal: VolumeJournal::new(&daemon.state_dir()),
            transfers: Transfers::new(&daemon.state_dir()),
            containers: Containers::default(),
            probes: Probes::default(),
            gates: Gates::default(),
            storage_locks: StorageLocks::new(ConfigStore::local(&daemon.root)),
            active_volumes: ActiveVolumes::default(),
            usage: Usage::new(daemon),
            vms: Mutex::default(),
            failures: Mutex::default(),
            guest_locks: Mutex::default(),
            hook_locks: Mutex::default(),
            clone_queues: Mutex::default(),
            hung: Mutex::default(),
        }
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
        let mutex = lock(&self.hook_locks).entry(vmid).or_default().clone();
        mutex.lock_owned().await
    }

    /// The queue of the clones that need a template's config lock.
    pub(crate) fn clone_queue(&self, vmid: Vmid) -> Arc<tokio::sync::Mutex<()>> {
        lock(&self.clone_queues).entry(vmid).or_default().clone()
    }

    fn guest_mutex(&self, vmid: Vmid) -> Arc<tokio::sync::Mutex<()>> {
        lock(&self.guest_locks).entry(vmid).or_default().clone()
    }

    /// The guest's QEMU, if it is hung. The task that retries it holds the guest lock, so kill it before taking that lock.
    pub(crate) fn hung(&self, vmid: Vmid) -> Option<Arc<HungVm>> {
        lock(&self.hung).get(&vmid).cloned()
    }

    /// The VMs whose QEMU is hung.
    pub(crate) fn hung_vmids(&self) -> Vec<Vmid> {
        lock(&self.hung).keys().copied().collect()
    }

    /// Marks a QEMU as hung, or clears the mark.
    pub(crate) fn set_hung(&self, vmid: Vmid, hung: Option<Arc<HungVm>>) {
        match hung {
            Some(hung) => drop(lock(&self.hung).insert(vmid, hung)),
            None => drop(lock(&self.hung).remove(&vmid)),
        }
    }

    /// The parent of all guests' run directories.
    pub(crate) fn run_dir(&self) -> PathBuf {
        self.root.run_dir().join("guests")
    }

    /// The run directory of one guest.
    pub(crate) fn guest_run_dir(&self, vmid: Vmid) -> PathBuf {
        self.run_dir().join(vmid.to_string())
    }

    /// The config store path of a local VM's configuration.
    pub(crate) fn vm_config_path(&self, vmid: Vmid) -> String {
        self.config_path(GuestKind::Vm, vmid)
    }

    /// The config store path of a local guest's configuration.
    pub(crate) fn config_path(&self, kind: GuestKind, vmid: Vmid) -> String {
        paths::guest_config(&self.node, kind, vmid)
    }

    /// The VM, if it has a QEMU process.
    pub(crate) fn vm(&self, vmid: Vmid) -> Option<Arc<Vm>> {
        lock(&self.vms).get(&vmid).cloned()
    }

    /// Adds a VM to the running ones.
    pub(crate) fn register_vm(&self, vm: Arc<Vm>) {
        lock(&self.vms).insert(vm.vmid, vm);
    }

    /// Removes a VM whose process has exited.
    pub(crate) fn unregister_vm(&self, vmid: Vmid) {
        lock(&self.vms).remove(&vmid);
    }

    /// Like [`Self::vm`], but fails with [`Error::NotRunning`].
    pub(crate) fn running_vm(&self, vmid: Vmid) -> Result<Arc<Vm>, Error> {
        self.vm(vmid).ok_or(Error::NotRunning(vmid.get()))
    }

    /// All VMs that have a QEMU process.
    pub(crate) fn vms(&self) -> Vec<Arc<Vm>> {
        lock(&self.vms).values().cloned().collect()
    }

    /// Whether a guest, of either kind, has a process.
    pub(crate) fn is_running(&self, vmid: Vmid) -> bool {
        self.vm(vmid).is_some() || self.containers.get(vmid).is_some()
    }

    /// The guests of both kinds that have a process.
    pub(crate) fn running_vmids(&self) -> Vec<Vmid> {
        let mut vmids: Vec<Vmid> = self.vms().iter().map(|vm| vm.vmid).collect();
        vmids.extend(self.containers.all().iter().map(|container| container.vmid));
        vmids
    }

    /// Updates the `guest_running` metric.
    pub(crate) fn update_running_gauge(&self) {
        self.metrics.running.set(self.running_vmids().len().try_into().unwrap_or(i64::MAX));
    }

    /// Records why a guest's process exited unexpectedly; `None` clears that.
    pub(crate) fn set_failure(&self, vmid: Vmid, failure: Option<String>) {
        let mut failures = lock(&self.failures);
        match failure {
            Some(failure) => {
                tracing::error!(vmid = vmid.get(), failure, "guest process failed");
                self.metrics.failures.inc();
                failures.insert(vmid, failure);
            }
            None => drop(failures.remove(&vmid)),
        }
    }

    /// The cause of the guest's last unexpected exit, or an empty string.
    pub(crate) fn failure(&self, vmid: Vmid) -> String {
        lock(&self.failures).get(&vmid).cloned().unwrap_or_default()
    }

    /// Notifies watchers that a guest changed.
    pub(crate) fn notify_changed(&self, vmid: Vmid) {
        // Fails only if there are no watchers.
        let _ = self.changes.send(vmid);
    }

    /// Like [`Self::load_config`], but rejects a container.
    pub(crate) async fn load_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_config(vmid).await?)
    }

    /// Like [`Self::load_latest_config`], but rejects a container.
    pub(crate) async fn load_latest_vm_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        require_vm(vmid, self.load_latest_config(vmid).await?)
    }

    /// Reads a local guest's configuration from this node's replica.
    pub(crate) async fn load_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        for kind in GuestKind::ALL {
            if let Some(file) = self.store.get(&self.config_path(kind, vmid)).await? {
                return parse_config(vmid, kind, file);
            }
        }
        Err(self.not_local_error(vmid).await?)
    }

    /// Reads a local guest's configuration linearizably, which requires quorum.
    pub(crate) async fn load_latest_config(&self, vmid: Vmid) -> Result<LoadedConfig, Error> {
        for kind in GuestKind::ALL {
            if let Some(file) = self.store.get_linearizable(&self.config_path(kind, vmid)).await? {
                return parse_config(vmid, kind, file);
            }
        }
        Err(self.not_local_error(vmid).await?)
    }

    async fn not_local_error(&self, vmid: Vmid) -> Result<Error, Error> {
        Ok(match self.placement(vmid).await? {
            Some(placement) if placement.node != self.node => {
                Error::OnOtherNode { vmid: vmid.get(), node: placement.node }
            }
            _ => Error::GuestUnknown(vmid.get()),
        })
    }

    /// Appends to the current task's log and, in the name of the current user, to the cluster log. Best effort.
    pub(crate) async fn cluster_log(&self, priority: Priority, message: String) {
        match priority {
            Priority::Error | Priority::Warning => quorate_task::warn(&message),
            Priority::Notice | Priority::Info => quorate_task::log(&message),
        }
        quorate_task::cluster_log(&self.store, crate::NAME, priority, message).await;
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
}

fn parse_config(vmid: Vmid, kind: GuestKind, file: File) -> Result<LoadedConfig, Error> {
    let config = VmConfig::parse(&file.content);
    let config = config.map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
    Ok(LoadedConfig { kind, config, text: file.content, version: file.version })
}

fn require_vm(vmid: Vmid, loaded: LoadedConfig) -> Result<LoadedConfig, Error> {
    if loaded.kind == GuestKind::Vm {
        Ok(loaded)
    } else {
        Err(Error::WrongGuestType { vmid: vmid.get(), is: loaded.kind })
    }
}
