//! The permissions that the rest of guestd gets from the core: to start a VM, to write its volumes, and to migrate it.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use guestd_qemu::{
    replication::{self as qemu, bitmaps, observe::observe},
    vm::Vm,
};
use guestd_registry::Error as GuestError;
use quorate_daemon::clock::{now, since_boot};
use quorate_formats::guest::VmConfig;
use quorate_types::{Reason, Vmid};
use replication_core::{
    Cause, Mismatch, Record, State,
    primary::{Action, Graph, Intent, Launch, Outcome},
};
use tokio::sync::OwnedMutexGuard;

use super::{
    catch_up, commit,
    driver::Driver,
    eligibility, invalid_copy, local, replica,
    round::{self, End, Goal, Machine},
    upkeep, volumes, witness,
};
use crate::{
    Error, Replication, Result,
    error::{failed, rejected, warn},
    store::{self, Read, Stored},
};

/// Proves that the replica is marked as stale, so the volumes of the stopped VM may change for as long as the caller holds the guest
/// lock or the configuration's lock.
#[derive(Debug)]
#[must_use]
pub struct WritePermit(());

/// Keeps the replica detached until it is dropped.
#[must_use]
pub(super) struct Suspension(Option<Arc<Driver>>);

impl Drop for Suspension {
    fn drop(&mut self) {
        if let Some(driver) = &self.0 {
            driver.settings.lock().suspensions -= 1;
            driver.round_due.notify_one();
        }
    }
}

fn busy(vmid: Vmid) -> Error {
    let cause =
        "its replication has changed, or a process from its time as the replica has not exited; retry";
    rejected(vmid, Reason::ReplicationBusy, cause)
}

/// What a QEMU is launched for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// It runs the guest.
    Run,
    /// It receives the migration with this ID, which copies any local disks.
    Receive(&'a str),
    /// It receives the migration with this ID on the replica's volumes.
    ReceiveOnReplica(&'a str),
}

impl<'a> Purpose<'a> {
    /// The ID of the migration that QEMU waits for.
    pub const fn migration_id(self) -> Option<&'a str> {
        match self {
            Self::Run => None,
            Self::Receive(id) | Self::ReceiveOnReplica(id) => Some(id),
        }
    }
}

/// The permission to launch QEMU with a block graph. The guest's driver waits until it is dropped.
///
/// Report the outcome of each launch with [`Self::launched`] or [`Self::failed`].
#[must_use]
pub struct LaunchPermit<'a> {
    purpose: Purpose<'a>,
    graph: Option<qemu::State>,
    /// `None` for a guest without a record.
    driver: Option<(Arc<Driver>, OwnedMutexGuard<Machine>)>,
    /// The launch whose outcome the core waits for.
    granted: Option<Launch>,
    has_retried: bool,
}

/// Permits a launch in the way that the guest's record allows. The caller holds the guest lock. For [`Purpose::Run`], it has just
/// taken the lease, so this node's replica of the store is up to date.
pub async fn permit_launch<'a>(
    replication: &Replication,
    vmid: Vmid,
    config: &VmConfig,
    purpose: Purpose<'a>,
) -> Result<LaunchPermit<'a>> {
    let registry = &replication.registry;
    let mut permit = LaunchPermit { purpose, graph: None, driver: None, granted: None, has_retried: false };
    super::ops::guard::check_borrowed(registry, vmid, config).await?;
    let has_record = matches!(purpose, Purpose::ReceiveOnReplica(_))
        || store::sync_record(registry, vmid, Read::Local).await?.is_some()
        || purpose == Purpose::Run && upkeep::create_record(registry, vmid).await?;
    if !has_record {
        return Ok(permit);
    }
    let driver = Driver::of(replication, vmid);
    let (driver, machine) = permit.driver.insert((driver.clone(), driver.claim_machine().await));
    let required = store::selection(registry, vmid, config).await?.required();
    let disks = eligibility::disks(registry, vmid, config).await;
    match purpose {
        Purpose::Run => {
            prepare(driver, required).await?;
            match disks {
                Err(Error::Rejected { .. }) if upkeep::may_start_alone(registry, vmid, config).await? => {
                    withdraw(driver, machine).await?;
                }
                disks => permit.request(disks?).await?,
            }
        }
        Purpose::Receive(_) => {
            // The migration copies the disks, and its commit makes the replica stale.
            witness::remove(registry, vmid, &driver.export().await).await?;
            if !matches!(disks, Err(Error::Rejected { .. })) {
                permit.graph =
                    Some(qemu::State::new(disks?, local::identity(registry, &required).await?, None));
            }
        }
        Purpose::ReceiveOnReplica(_) => permit.request(disks?).await?,
    }
    Ok(permit)
}

impl LaunchPermit<'_> {
    /// The block graph of the replicated disks; `None` if the VM runs without replication.
    pub fn graph(&self) -> Option<qemu::State> {
        self.graph.clone()
    }

    /// Runs the core until it grants a launch on these disks.
    async fn request(&mut self, disks: BTreeMap<String, String>) -> Result<()> {
        let Some((driver, machine)) = &mut self.driver else { return Ok(()) };
        let (vmid, migration_id) = (driver.vmid, self.purpose.migration_id().unwrap_or_default());
        let intent = if self.purpose == Purpose::Run { Intent::Run } else { Intent::Receive };
        let goal = Goal { intent: Some(intent), disks: Some(&disks), migration_id };
        let End::Launch(launch, record, copy) = Box::pin(round::run(driver, machine, goal)).await? else {
            return Err(busy(vmid));
        };
        let export = launch.export.map(|export| machine.endpoint(vmid, export)).transpose()?;
        if intent == Intent::Run {
            volumes::adopt(&driver.registry, vmid, &record).await?;
        }
        if export.is_none() {
            local::mark_alone(driver, &record).await?;
        }
        self.graph = Some(qemu::State::new(disks, copy.volumes.unwrap_or_default(), export));
        self.granted = Some(launch);
        Ok(())
    }

    /// Records a failed launch. Returns whether to launch again, with a new [graph](Self::graph).
    pub async fn failed(&mut self) -> Result<bool> {
        let (Some((driver, machine)), Some(launch)) = (&mut self.driver, self.granted.take()) else {
            return Ok(false);
        };
        machine.primary.report(since_boot(), &Action::Launch(launch), Outcome::Failed);
        let Some(export) = launch.export else { return Ok(false) };
        if self.purpose != Purpose::Run || std::mem::replace(&mut self.has_retried, true) {
            super::resync::close(driver, export.0);
            return Ok(false);
        }
        // The replica may have failed since its export was opened. The next round then starts without it.
        let disks = self.graph.take().unwrap_or_default().disks;
        self.request(disks).await.map(|()| true)
    }

    /// Records the launch of this QEMU, which is still paused. If that fails, it ends QEMU.
    pub async fn launched(self, vm: &Arc<Vm>, config: &VmConfig) -> Result<()> {
        let (Some((driver, mut machine)), Some(launch)) = (self.driver, self.granted) else { return Ok(()) };
        // The permission to launch expires once the core has seen the VM, which may crash before that.
        *machine = Machine { had_vm: self.purpose == Purpose::Run, ..Machine::default() };
        // The witness is removed only now, so that a failed launch does not force the next one to compare the copies.
        let removed = witness::remove(&driver.registry, vm.vmid, &driver.export().await).await;
        let gated = async {
            removed?;
            super::gates::attach(&driver.registry, vm, config).await
        };
        if let Err(error) = gated.await {
            vm.quit().await?;
            return Err(error);
        }
        let added = match launch.loads_bitmap {
            true => local::load_bitmaps(&driver.registry, vm, launch.generation).await,
            false => bitmaps::replace(vm, Some(launch.generation)).await.map_err(Error::from),
        };
        // Without a bitmap, the next round begins a new generation.
        if let Err(error) = added {
            driver.note_failure(&error);
        }
        Ok(())
    }
}

/// Prepares this node's copy for a start or a write. It ends a leftover export, and updates the record if the configuration now
/// requires other volumes.
async fn prepare(driver: &Driver, required: BTreeSet<String>) -> Result<()> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    driver.settings.lock().cluster = None;
    upkeep::refresh_cluster(driver).await?;
    replica::supervise(driver).await?;
    let stored = upkeep::corrected_record(driver).await?;
    let Some(Stored { value: record, version }) = stored.filter(|it| it.value.primary == registry.node)
    else {
        return Ok(());
    };
    if record.volumes == required {
        return Ok(());
    }
    // The new record will accept a copy without a stamp, so this is the last chance to check the volumes that stay.
    if let Some(min_stamp) = record.min_stamp {
        let kept = &required & &record.volumes;
        let (found, stamp) = (local::identity(registry, &kept).await?, local::stamp(registry, vmid).await?);
        let stamp = stamp.filter(|stamp| (min_stamp..=record.generation).contains(&stamp.generation));
        if !stamp.is_some_and(|stamp| kept.iter().all(|id| stamp.volumes.get(id) == found.get(id))) {
            return Err(invalid_copy(registry, vmid, Mismatch::Replaced));
        }
    }
    super::check_no_override(registry, vmid, &record).await?;
    volumes::adopt(registry, vmid, &record).await?;
    commit(registry, vmid, version, &record.with_volumes(required, now())).await
}

/// Makes the replica stale before the volumes of a stopped VM change. The caller holds the guest lock.
pub(crate) async fn allow_write(replication: &Replication, vmid: Vmid) -> Result<WritePermit> {
    let registry = &replication.registry;
    if store::sync_record(registry, vmid, Read::Latest).await?.is_some() {
        let driver = Driver::of(replication, vmid);
        let mut machine = driver.claim_machine().await;
        if round::live_vm(registry, vmid).is_some() || registry.hung(vmid).is_some() {
            return Err(GuestError::Running(vmid.get()).into());
        }
        let required =
            store::selection(registry, vmid, &registry.load_vm_config(vmid).await?.config).await?.required();
        prepare(&driver, required).await?;
        withdraw(&driver, &mut machine).await?;
        catch_up::closed(&driver).await;
    }
    Ok(WritePermit(()))
}

/// Has the core make the replica stale, and marks this node's copy as about to be written without it.
async fn withdraw(driver: &Arc<Driver>, machine: &mut Machine) -> Result<()> {
    let end = Box::pin(round::run(driver, machine, Goal::of(Intent::Write))).await?;
    let stored = store::sync_record(&driver.registry, driver.vmid, Read::Local).await?;
    let (End::Write, Some(stored)) = (end, stored) else { return Err(busy(driver.vmid)) };
    // The volumes are stamped once the operation has ended. A stamp from now would not match after the write.
    machine.had_vm = false;
    witness::remove(&driver.registry, driver.vmid, &driver.export().await).await?;
    local::mark_alone(driver, &stored.value).await
}

/// Returns once the replica is stale and detached. The bitmap stays valid.
pub(super) async fn suspend(driver: &Arc<Driver>) -> Result<Suspension> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    if store::sync_record(registry, vmid, Read::Latest).await?.is_none() {
        return Ok(Suspension(None));
    }
    driver.settings.lock().suspensions += 1;
    let suspension = Suspension(Some(driver.clone()));
    let mut machine = detach(driver).await?;
    // The detach was planned, so the next resync need not wait as it does after a failure.
    machine.primary.retry_now();
    if let Some(Stored { value, version }) = store::sync_record(registry, vmid, Read::Latest).await?
        && value.primary == registry.node
        && value.state != State::Stale
    {
        super::check_no_override(registry, vmid, &value).await?;
        commit(registry, vmid, version, &value.stale(Cause::Planned, now())).await?;
    }
    Ok(suspension)
}

/// Runs a round for a suspended replica, and fails if the VM still depends on it.
async fn detach(driver: &Arc<Driver>) -> Result<OwnedMutexGuard<Machine>> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let mut machine = driver.claim_machine().await;
    Box::pin(round::run(driver, &mut machine, Goal::FOLLOW)).await?;
    let is_attached = match round::live_vm(registry, vmid) {
        Some(vm) => vm.replication.is_enabled() && observe(&vm).await?.vm.graph != Graph::Detached,
        None => registry.hung(vmid).is_some(),
    };
    if is_attached {
        return Err(rejected(vmid, Reason::ReplicationBusy, "its replica cannot be detached now; retry"));
    }
    if !super::has_qemu(registry, vmid) {
        catch_up::closed(driver).await;
    }
    Ok(machine)
}

/// Flushes both copies of a migration's paused source. Returns the record for its commit, with the version that it replaces.
pub(super) async fn switchover(
    replication: &Replication,
    vmid: Vmid,
    migration_id: &str,
) -> Result<Stored<Record>> {
    let mut hasher = DefaultHasher::new();
    migration_id.hash(&mut hasher);
    let (driver, goal) =
        (Driver::of(replication, vmid), Goal::of(Intent::Switchover { migration: hasher.finish() }));
    let mut machine = driver.machine.lock().await;
    match Box::pin(round::run(&driver, &mut machine, goal)).await? {
        End::Switch(stored) => Ok(stored),
        _ => Err(failed(vmid, "it does not run with its replica; retry")),
    }
}

/// Cleans up after a migration from or to this node, whether or not it has committed.
pub async fn settle_roles(replication: &Replication, vmid: Vmid) {
    let registry = &replication.registry;
    let Some(driver) = replication.drivers.find(vmid) else { return };
    let clean_up = async {
        let Some(Stored { value: record, .. }) = store::sync_record(registry, vmid, Read::Latest).await?
        else {
            return Ok(());
        };
        if record.primary == registry.node {
            replica::supervise(&driver).await?;
            return volumes::adopt(registry, vmid, &record).await;
        }
        // The writes that the source made without its replica have moved with the guest, so its alone mark no longer applies.
        if upkeep::migration_source(registry, vmid).await?.as_ref() == Some(&registry.node) {
            local::clear_alone(registry, vmid).await?;
            volumes::inherit(&driver, &record, true).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = clean_up.await {
        warn(vmid, &error, "cannot clean up the replication after a migration");
    }
    driver.wake();
}
