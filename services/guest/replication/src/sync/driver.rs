//! A guest's replication in memory, and the tasks that keep it going. Without a job, nothing here wakes up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use guestd_fencing::Fencing;
use guestd_host::run_dir;
use guestd_qemu::{
    replication::{FAILURE_EVENT, copy, export::Export, watchdog},
    vm::Vm,
};
use guestd_registry::Registry;
use parking_lot::Mutex;
use quorate_client::Event;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{self, Mode, promotion::Cluster},
};
use quorate_proto::config::v1::Change;
use quorate_types::{Reason, Vmid};
use replication_core::gate::Version;
use tokio::{
    sync::{Notify, OwnedMutexGuard, RwLock, broadcast::error::RecvError, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    job_changes::JobChanges,
    replica, resync,
    round::{self, Machine},
    status::Status,
    upkeep, witness,
};
use crate::{Replication, Result, error::rejected, store};

/// The pause after a failure to list the guests.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the cleanup after a VM's exit waits for its stop to be recorded. A later round repeats that.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The events after which the core may have an action.
const EVENTS: [&str; 5] = ["STOP", "SHUTDOWN", "GUEST_PANICKED", "BLOCK_IO_ERROR", FAILURE_EVENT];

/// The guests that have, or have had, a synchronous job.
#[derive(Default)]
pub(crate) struct Drivers {
    all: Mutex<BTreeMap<Vmid, Arc<Driver>>>,
    /// Cancelled when the host shuts down, after which no export starts.
    pub(super) leaving: CancellationToken,
    ended: CancellationToken,
}

/// One guest on this node, in either role.
pub(super) struct Driver {
    pub(super) vmid: Vmid,
    pub(super) registry: Arc<Registry>,
    pub(super) fencing: Arc<Fencing>,
    pub(super) machine: Arc<tokio::sync::Mutex<Machine>>,
    /// Each caller that waits in [`Self::claim_machine`] holds a receiver.
    claims: watch::Sender<()>,
    claimed: Notify,
    /// Shared by the comparisons that have the volumes open.
    pub(super) readers: Arc<RwLock<()>>,
    /// The export process, once it has been found. The handle is kept, because nothing else shows a killed process that has not
    /// exited yet.
    pub(super) export: tokio::sync::Mutex<Option<Export>>,
    /// By volume: the latest state that this replica has taken.
    pub(super) received_states: Mutex<BTreeMap<String, Version>>,
    pub(super) settings: Mutex<Settings>,
    pub(super) status: Mutex<Status>,
    pub(super) round_due: Notify,
    pub(super) upkeep_due: Notify,
}

/// The inputs of a round that are not in the record.
#[derive(Debug, Default)]
pub(super) struct Settings {
    /// The job is disabled, or is being deleted.
    pub(super) is_inactive: bool,
    /// The limit of a resync; 0 is unlimited.
    pub(super) bytes_per_second: u64,
    /// The limit for a job without a rate: that of migrations in `datacenter.cfg`.
    pub(super) default_rate: u64,
    pub(super) cluster: Option<Cluster>,
    /// The number of operations that keep the replica detached.
    pub(super) suspensions: usize,
    /// The number of snapshots that are being taken or deleted, which keep a replica detached once it is stale.
    pub(super) snapshot_changes: usize,
}

impl Settings {
    pub(super) fn is_suspended(&self) -> bool {
        self.is_inactive
            || self.suspensions > 0
            || self.cluster.is_some_and(|cluster| cluster.obstacle().is_some())
    }
}

impl Drivers {
    pub(super) fn find(&self, vmid: Vmid) -> Option<Arc<Driver>> {
        self.all.lock().get(&vmid).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Driver>> {
        self.all.lock().values().cloned().collect()
    }

    /// Fails once the host has begun to shut down.
    pub(super) fn check_not_leaving(&self, vmid: Vmid) -> Result<()> {
        match self.leaving.is_cancelled() {
            true => Err(rejected(vmid, Reason::ReplicationBusy, "the host is shutting down")),
            false => Ok(()),
        }
    }
}

impl Driver {
    /// The guest's driver, whose tasks begin with its first use.
    pub(super) fn of(replication: &Replication, vmid: Vmid) -> Arc<Self> {
        let mut all = replication.drivers.all.lock();
        let create = || {
            let driver = Arc::new(Self {
                vmid,
                registry: replication.registry.clone(),
                fencing: replication.fencing.clone(),
                machine: Arc::default(),
                claims: watch::Sender::new(()),
                claimed: Notify::new(),
                readers: Arc::default(),
                export: tokio::sync::Mutex::default(),
                received_states: Mutex::default(),
                settings: Mutex::default(),
                status: Mutex::default(),
                round_due: Notify::new(),
                upkeep_due: Notify::new(),
            });
            tokio::spawn(work(driver.clone(), replication.drivers.ended.clone()));
            driver
        };
        all.entry(vmid).or_insert_with(create).clone()
    }

    /// Takes the machine, and has a round for a stopped VM abandon its call to the other node for that.
    pub(super) async fn claim_machine(&self) -> OwnedMutexGuard<Machine> {
        let _claim = self.claims.subscribe();
        self.claimed.notify_waiters();
        self.machine.clone().lock_owned().await
    }

    pub(super) fn is_claimed(&self) -> bool {
        self.claims.receiver_count() > 0
    }

    /// Completes once a caller waits in [`Self::claim_machine`].
    pub(super) async fn claimed(&self) {
        let claimed = self.claimed.notified();
        if !self.is_claimed() {
            claimed.await;
        }
    }

    pub(super) fn wake(&self) {
        self.round_due.notify_one();
        self.upkeep_due.notify_one();
    }
}

/// Runs a driver's rounds and its upkeep side by side, until guestd ends.
async fn work(driver: Arc<Driver>, ended: CancellationToken) {
    let rounds = async {
        loop {
            let pause = Box::pin(round::in_background(&driver)).await;
            wait(&driver.round_due, pause).await;
        }
    };
    let upkeep = async {
        loop {
            let pause = Box::pin(upkeep::run(&driver)).await;
            wait(&driver.upkeep_due, pause).await;
        }
    };
    ended.run_until_cancelled(async { tokio::join!(rounds, upkeep) }).await;
}

async fn wait(due: &Notify, pause: Option<Duration>) {
    match pause {
        Some(pause) => drop(timeout(pause, due.notified()).await),
        None => due.notified().await,
    }
}

/// Wakes each guest's driver when its job or its record changes, until shutdown.
pub(crate) async fn run(replication: &Replication, shutdown: &CancellationToken) {
    let mut watch =
        replication.registry.store.watch([REPLICATION_CFG.to_owned(), replication::directory(Mode::Sync)]);
    let follow = async {
        let mut jobs = JobChanges::default();
        loop {
            let Event::Message(batch) = watch.next().await else { continue };
            let mut vmids = if batch.resync { jobs.advance(None) } else { Some(BTreeSet::new()) };
            for change in &batch.changes {
                let affected = affected_guests(&replication.registry, &mut jobs, change).await;
                vmids = vmids.zip(affected).map(|(mut all, more)| {
                    all.extend(more);
                    all
                });
            }
            while vmids.is_none() {
                match known_guests(replication).await {
                    Ok(known) => vmids = Some(known),
                    Err(error) => {
                        tracing::debug!(error = chain(&error), "cannot list the synchronous jobs");
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
            for vmid in vmids.into_iter().flatten() {
                Driver::of(replication, vmid).wake();
            }
        }
    };
    shutdown.run_until_cancelled(follow).await;
    replication.drivers.ended.cancel();
}

/// The guests whose jobs or records a change concerns; `None` if it may be any.
async fn affected_guests(
    registry: &Registry,
    jobs: &mut JobChanges,
    change: &Change,
) -> Option<BTreeSet<Vmid>> {
    let entry = change.entry.as_ref().filter(|_| change.old_path.is_empty());
    if let Some((_, vmid)) = entry.and_then(|entry| replication::parse_path(&entry.path)) {
        return Some([vmid].into());
    }
    let written = entry.filter(|entry| entry.path == REPLICATION_CFG).map(|entry| entry.version);
    let file = registry.store.get(REPLICATION_CFG).await.ok().flatten();
    // A later content would hide one that a driver has read in between.
    jobs.advance(file.filter(|file| Some(file.version) == written).as_ref().map(|file| &file.content[..]))
}

/// The guests with a job, a record, an export or local state.
async fn known_guests(replication: &Replication) -> Result<BTreeSet<Vmid>> {
    let registry = &replication.registry;
    let mut vmids = store::recorded_guests(registry, Mode::Sync).await?;
    if let Some(jobs) = store::parsable_jobs(registry).await? {
        vmids.extend(jobs.value.jobs().iter().filter(|it| it.mode == Mode::Sync).map(|it| it.id.vmid));
    }
    let states = registry.root.state_dir(guestd_registry::NAME).join("replication");
    for directory in [registry.root.replicas_run_dir(), states] {
        let entries = run_dir::entries(&directory).await;
        vmids.extend(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse::<Vmid>().ok()));
    }
    vmids.extend(super::destroyed::requests(registry).await?.into_iter().map(|(vmid, _)| vmid));
    vmids.extend(replication.drivers.all().iter().map(|driver| driver.vmid));
    Ok(vmids)
}

/// Follows a VM that was started or reattached, until it exits.
pub fn supervise(replication: &Replication, vm: &Arc<Vm>) {
    if !vm.replication.is_enabled() {
        // The VM runs without replication, so the driver must make sure that its record does not say `current`.
        replication.drivers.find(vm.vmid).inspect(|driver| driver.wake());
        return;
    }
    follow(Driver::of(replication, vm.vmid), vm.clone());
}

/// Wakes the driver now and at the events of a replicated VM, and runs the VM's watchdog.
pub(super) fn follow(driver: Arc<Driver>, vm: Arc<Vm>) {
    let mut events = vm.qmp.subscribe();
    driver.wake();
    if vm.replication.is_followed.swap(true, Ordering::Relaxed) {
        return;
    }
    tokio::spawn(async move {
        let relay = async {
            loop {
                let is_due = tokio::select! {
                    () = vm.replication.changed.notified() => true,
                    event = events.recv() => match event {
                        Ok(event) => EVENTS.contains(&event.name.as_str()) || event.data["device"] == copy::JOB,
                        Err(RecvError::Lagged(_)) => true,
                        Err(RecvError::Closed) => return,
                    },
                };
                if is_due {
                    vm.replication.note_failures();
                    driver.round_due.notify_one();
                }
            }
        };
        tokio::select! {
            () = relay => {}
            () = watchdog::run(&vm) => {}
        }
    });
}

/// Records a clean stop, and ends the exports that the VM has used. Its lease is released afterwards.
pub async fn exited(replication: &Replication, vm: &Vm) {
    let Some(driver) = replication.drivers.find(vm.vmid) else { return };
    if vm.replication.is_enabled() {
        // Without the witness, the next start compares the copies, so a timeout is harmless.
        let _ = timeout(EXIT_TIMEOUT, Box::pin(witness::after_vm(&driver, vm))).await;
        if timeout(EXIT_TIMEOUT, Box::pin(round::in_background(&driver))).await.is_err() {
            tracing::warn!(vmid = vm.vmid.get(), "the stop of the replicated VM is not recorded yet");
        }
        if let Some(export) = vm.replication.state().export {
            resync::close(&driver, export.id);
        }
        replica::forget_key(&replication.registry, vm.vmid);
    }
    driver.wake();
}
