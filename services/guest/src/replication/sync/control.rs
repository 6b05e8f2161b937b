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
use quorate_daemon::{
    clock::{now, since_boot},
    telemetry::chain,
};
use quorate_formats::guest::VmConfig;
use quorate_types::{Reason, Vmid};
use replication_core::{
    Cause, Mismatch, Record, State,
    primary::{Action, Graph, Intent, Launch, Outcome},
};
use tokio::sync::OwnedMutexGuard;

use super::{
    commit,
    driver::Driver,
    eligibility, failed, local, refused, replica,
    round::{self, End, Goal, Machine},
    upkeep, volumes, witness,
};
use crate::{
    error::Error,
    registry::Guests,
    replication::{
        rejected,
        store::{self, Read, Stored},
    },
};

/// Shows that the replica is stale, and that the volumes of the stopped VM may change until its next start.
#[derive(Debug)]
#[must_use]
pub(crate) struct WritePermit(());

/// Keeps the replica detached.
#[must_use]
pub(crate) struct Suspension(Option<Arc<Driver>>);

impl Drop for Suspension {
    fn drop(&mut self) {
        if let Some(driver) = &self.0 {
            driver.settings.lock().suspensions -= 1;
            driver.round_due.notify_one();
        }
    }
}

/// Keeps the driver from changing the VM. A stalled replica is still yanked.
#[must_use]
pub(crate) struct Frozen {
    _machine: Option<OwnedMutexGuard<Machine>>,
}

pub(crate) async fn freeze(guests: &Guests, vmid: Vmid) -> Frozen {
    match guests.sync_replication.find(vmid) {
        Some(driver) => Frozen { _machine: Some(driver.machine.clone().lock_owned().await) },
        None => Frozen { _machine: None },
    }
}

fn busy(vmid: Vmid) -> Error {
    let cause =
        "its replication has changed, or a process from its time as the replica has not exited; retry";
    rejected(vmid, Reason::ReplicationBusy, cause)
}

/// What a QEMU is launched for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose<'a> {
    /// It runs the guest.
    Run,
    /// It receives the migration with this ID, which copies any local disks.
    Receive(&'a str),
    /// It receives the migration with this ID on the replica's volumes.
    ReceiveOnReplica(&'a str),
}

impl<'a> Purpose<'a> {
    /// The ID of the migration that QEMU waits for.
    pub(crate) const fn migration_id(self) -> Option<&'a str> {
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
pub(crate) struct LaunchPermit<'a> {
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
pub(crate) async fn permit_launch<'a>(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
    purpose: Purpose<'a>,
) -> Result<LaunchPermit<'a>, Error> {
    let mut permit = LaunchPermit { purpose, graph: None, driver: None, granted: None, has_retried: false };
    super::ops::guard::check_borrowed(guests, vmid, config).await?;
    let has_record = matches!(purpose, Purpose::ReceiveOnReplica(_))
        || store::sync_record(guests, vmid, Read::Local).await?.is_some()
        || purpose == Purpose::Run && upkeep::create_record(guests, vmid).await?;
    if !has_record {
        return Ok(permit);
    }
    let driver = Driver::of(guests, vmid);
    let (driver, machine) = permit.driver.insert((driver.clone(), driver.machine.clone().lock_owned().await));
    let required = store::selection(guests, vmid, config).await?.required();
    let disks = eligibility::disks(guests, vmid, config).await;
    match purpose {
        Purpose::Run => {
            prepare(guests, driver, required).await?;
            match disks {
                Err(Error::Replication { .. }) if upkeep::is_inactive(guests, vmid).await? => {
                    withdraw(guests, driver, machine).await?;
                }
                disks => permit.request(guests, disks?).await?,
            }
        }
        Purpose::Receive(_) => {
            // The migration copies the disks, and its commit makes the replica stale.
            witness::remove(guests, vmid, &driver.export(guests).await).await?;
            if !matches!(disks, Err(Error::Replication { .. })) {
                permit.graph =
                    Some(qemu::State::new(disks?, local::identity(guests, &required).await?, None));
            }
        }
        Purpose::ReceiveOnReplica(_) => permit.request(guests, disks?).await?,
    }
    Ok(permit)
}

impl LaunchPermit<'_> {
    /// The block graph of the replicated disks; `None` if the VM runs without replication.
    pub(crate) fn graph(&self) -> Option<qemu::State> {
        self.graph.clone()
    }

    /// Runs the core until it grants a launch on these disks.
    async fn request(&mut self, guests: &Arc<Guests>, disks: BTreeMap<String, String>) -> Result<(), Error> {
        let Some((driver, machine)) = &mut self.driver else { return Ok(()) };
        let (vmid, migration_id) = (driver.vmid, self.purpose.migration_id().unwrap_or_default());
        let intent = if self.purpose == Purpose::Run { Intent::Run } else { Intent::Receive };
        let goal = Goal { intent: Some(intent), disks: Some(&disks), migration_id };
        let End::Launch(launch, record, copy) = Box::pin(round::run(guests, driver, machine, goal)).await?
        else {
            return Err(busy(vmid));
        };
        let export = launch.export.map(|export| machine.endpoint(vmid, export)).transpose()?;
        if intent == Intent::Run {
            volumes::adopt(guests, vmid, &record).await?;
        }
        if export.is_none() {
            local::mark_alone(guests, driver, &record).await?;
        }
        self.graph = Some(qemu::State::new(disks, copy.volumes.unwrap_or_default(), export));
        self.granted = Some(launch);
        Ok(())
    }

    /// Records a failed launch. Returns whether to launch again, with a new [graph](Self::graph).
    pub(crate) async fn failed(&mut self, guests: &Arc<Guests>) -> Result<bool, Error> {
        let (Some((driver, machine)), Some(launch)) = (&mut self.driver, self.granted.take()) else {
            return Ok(false);
        };
        machine.primary.report(since_boot(), &Action::Launch(launch), Outcome::Failed);
        let Some(export) = launch.export else { return Ok(false) };
        if self.purpose != Purpose::Run || std::mem::replace(&mut self.has_retried, true) {
            super::resync::close(guests, driver.vmid, export.0);
            return Ok(false);
        }
        // The replica may have failed since its export was opened. The next round then starts without it.
        let disks = self.graph.take().unwrap_or_default().disks;
        self.request(guests, disks).await.map(|()| true)
    }

    /// Records the launch of this QEMU, which is still paused. If that fails, it ends QEMU.
    pub(crate) async fn launched(self, guests: &Guests, vm: &Arc<Vm>) -> Result<(), Error> {
        let (Some((driver, mut machine)), Some(launch)) = (self.driver, self.granted) else { return Ok(()) };
        // The permission to launch expires once the core has seen the VM, which may crash before that.
        *machine = Machine { had_vm: self.purpose == Purpose::Run, ..Machine::default() };
        // A failed launch keeps the witness, which spares the next one a comparison.
        let removed = witness::remove(guests, vm.vmid, &driver.export(guests).await).await;
        if let Err(error) = removed {
            vm.quit().await?;
            return Err(error);
        }
        let added = match launch.loads_bitmap {
            true => local::load_bitmaps(guests, vm, launch.generation).await,
            false => bitmaps::replace(vm, Some(launch.generation)).await.map_err(Error::from),
        };
        // Without a bitmap, the next round begins a new generation.
        if let Err(error) = added {
            driver.note_failure(&error);
        }
        Ok(())
    }
}

/// Ends this node's export, and records a changed set of volumes.
async fn prepare(guests: &Guests, driver: &Driver, required: BTreeSet<String>) -> Result<(), Error> {
    let vmid = driver.vmid;
    driver.settings.lock().cluster = None;
    upkeep::refresh_cluster(guests, driver).await?;
    replica::supervise(guests, driver).await?;
    let stored = upkeep::corrected_record(guests, driver).await?;
    let Some(Stored { value: record, version }) = stored.filter(|it| it.value.primary == guests.node) else {
        return Ok(());
    };
    if record.volumes == required {
        return Ok(());
    }
    // The new record requires no stamp, so the volumes that stay are checked now.
    if let Some(min_stamp) = record.min_stamp {
        let kept = &required & &record.volumes;
        let (found, stamp) = (local::identity(guests, &kept).await?, local::stamp(guests, vmid).await?);
        let stamp = stamp.filter(|stamp| (min_stamp..=record.generation).contains(&stamp.generation));
        if !stamp.is_some_and(|stamp| kept.iter().all(|id| stamp.volumes.get(id) == found.get(id))) {
            let node = guests.node.clone();
            return Err(refused(
                vmid,
                &replication_core::Error::InvalidCopy { node, mismatch: Mismatch::Replaced },
            ));
        }
    }
    super::check_no_override(guests, vmid, &record).await?;
    volumes::adopt(guests, vmid, &record).await?;
    commit(guests, vmid, version, &record.with_volumes(required, now())).await
}

/// Makes the replica stale before the volumes of a stopped VM change. The caller holds the guest lock.
pub(crate) async fn allow_write(guests: &Guests, vmid: Vmid) -> Result<WritePermit, Error> {
    if store::sync_record(guests, vmid, Read::Latest).await?.is_some() {
        let driver = Driver::of(guests, vmid);
        let mut machine = driver.machine.lock().await;
        if round::live_vm(guests, vmid).is_some() || guests.hung(vmid).is_some() {
            return Err(Error::Running(vmid.get()));
        }
        let required =
            store::selection(guests, vmid, &guests.load_vm_config(vmid).await?.config).await?.required();
        prepare(guests, &driver, required).await?;
        withdraw(guests, &driver, &mut machine).await?;
    }
    Ok(WritePermit(()))
}

async fn withdraw(guests: &Guests, driver: &Arc<Driver>, machine: &mut Machine) -> Result<(), Error> {
    let end = Box::pin(round::run(guests, driver, machine, Goal::of(Intent::Write))).await?;
    let stored = store::sync_record(guests, driver.vmid, Read::Local).await?;
    let (End::Write, Some(stored)) = (end, stored) else { return Err(busy(driver.vmid)) };
    // The volumes are stamped at the next start, when they no longer change.
    machine.had_vm = false;
    witness::remove(guests, driver.vmid, &driver.export(guests).await).await?;
    local::mark_alone(guests, driver, &stored.value).await
}

/// Returns once the replica is stale and detached. The bitmap stays valid.
pub(crate) async fn suspend(guests: &Guests, vmid: Vmid) -> Result<Suspension, Error> {
    if store::sync_record(guests, vmid, Read::Latest).await?.is_none() {
        return Ok(Suspension(None));
    }
    let driver = Driver::of(guests, vmid);
    driver.settings.lock().suspensions += 1;
    let suspension = Suspension(Some(driver.clone()));
    let mut machine = detach(guests, &driver).await?;
    // This detach is no failure, so the resync need not back off.
    machine.primary.retry_now();
    if let Some(Stored { value, version }) = store::sync_record(guests, vmid, Read::Latest).await?
        && value.primary == guests.node
        && value.state != State::Stale
    {
        super::check_no_override(guests, vmid, &value).await?;
        commit(guests, vmid, version, &value.stale(Cause::Planned, now())).await?;
    }
    Ok(suspension)
}

/// Runs a round for a suspended replica, and fails if the VM still depends on it.
async fn detach(guests: &Guests, driver: &Arc<Driver>) -> Result<OwnedMutexGuard<Machine>, Error> {
    let vmid = driver.vmid;
    let mut machine = driver.machine.clone().lock_owned().await;
    Box::pin(round::run(guests, driver, &mut machine, Goal::FOLLOW)).await?;
    let is_attached = match round::live_vm(guests, vmid) {
        Some(vm) => vm.replication.is_enabled() && observe(&vm).await?.vm.graph != Graph::Detached,
        None => guests.hung(vmid).is_some(),
    };
    if is_attached {
        return Err(rejected(vmid, Reason::ReplicationBusy, "its replica cannot be detached now; retry"));
    }
    Ok(machine)
}

/// Flushes both copies of a migration's paused source. Returns the record for its commit, with the version that it replaces.
pub(crate) async fn switchover(
    guests: &Guests,
    vmid: Vmid,
    migration_id: &str,
) -> Result<Stored<Record>, Error> {
    let mut hasher = DefaultHasher::new();
    migration_id.hash(&mut hasher);
    let (driver, goal) =
        (Driver::of(guests, vmid), Goal::of(Intent::Switchover { migration: hasher.finish() }));
    let mut machine = driver.machine.lock().await;
    match Box::pin(round::run(guests, &driver, &mut machine, goal)).await? {
        End::Switch(stored) => Ok(stored),
        _ => Err(failed(vmid, "it does not run with its replica; retry")),
    }
}

/// Cleans up after a migration from or to this node, whether or not it has committed.
pub(crate) async fn migration_ended(guests: &Guests, vmid: Vmid) {
    let Some(driver) = guests.sync_replication.find(vmid) else { return };
    let clean_up = async {
        let Some(Stored { value: record, .. }) = store::sync_record(guests, vmid, Read::Latest).await? else {
            return Ok(());
        };
        if record.primary == guests.node {
            replica::supervise(guests, &driver).await?;
            return volumes::adopt(guests, vmid, &record).await;
        }
        // The source's writes have moved with the guest.
        if upkeep::migration_source(guests, vmid).await?.as_ref() == Some(&guests.node) {
            local::clear_alone(guests, vmid).await?;
            volumes::inherit(guests, &driver, &record, true).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = clean_up.await {
        tracing::warn!(
            vmid = vmid.get(),
            error = chain(&error),
            "cannot clean up the replication after a migration"
        );
    }
    driver.wake();
}
