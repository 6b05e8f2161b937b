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
use quorate_types::{Reason, Vmid};
use replication_core::{
    Cause, Mismatch, Record, State,
    primary::{Action, Graph, Intent, Outcome},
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
    ops::power::vm::{LaunchOptions, launch_qemu},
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

/// Starts QEMU, paused, in the way that the guest's record allows. The caller holds the guest lock and, unless QEMU is to
/// receive a migration, has just taken the lease, so this node's replica of the store is up to date.
pub(crate) async fn launch(guests: &Arc<Guests>, options: LaunchOptions<'_>) -> Result<Arc<Vm>, Error> {
    let (vmid, is_incoming) = (options.vmid, options.incoming.is_some());
    super::ops::guard::check_borrowed(guests, vmid, options.config).await?;
    let has_record = store::sync_record(guests, vmid, Read::Local).await?.is_some()
        || !is_incoming && upkeep::create_record(guests, vmid).await?;
    if !has_record {
        return launch_qemu(guests, options, None).await;
    }
    let driver = Driver::of(guests, vmid);
    let mut machine = driver.machine.lock().await;
    let required = store::selection(guests, vmid, options.config).await?.required();
    let disks = eligibility::disks(guests, vmid, options.config).await;
    if is_incoming {
        // The migration copies the disks, and its commit makes the replica stale.
        witness::remove(guests, vmid, &driver.export(guests).await).await?;
        let state = match disks {
            Ok(disks) => Some(qemu::State::new(disks, local::identity(guests, &required).await?, None)),
            Err(Error::Replication { .. }) => None,
            Err(error) => return Err(error),
        };
        return launch_qemu(guests, options, state).await;
    }
    prepare(guests, &driver, required).await?;
    match disks {
        Ok(disks) => start(guests, &driver, &mut machine, options, (Intent::Run, &disks)).await,
        Err(Error::Replication { .. }) if upkeep::is_inactive(guests, vmid).await? => {
            withdraw(guests, &driver, &mut machine).await?;
            launch_qemu(guests, options, None).await
        }
        Err(error) => Err(error),
    }
}

/// Starts the QEMU of a live migration on the replica's volumes. The caller holds the guest lock.
pub(crate) async fn receive(
    guests: &Arc<Guests>,
    vmid: Vmid,
    migration_id: &str,
    options: LaunchOptions<'_>,
) -> Result<Arc<Vm>, Error> {
    let options = LaunchOptions { incoming: Some(migration_id.to_owned()), ..options };
    let disks = eligibility::disks(guests, vmid, options.config).await?;
    let driver = Driver::of(guests, vmid);
    let mut machine = driver.machine.lock().await;
    Box::pin(start(guests, &driver, &mut machine, options, (Intent::Receive, &disks))).await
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

async fn start(
    guests: &Arc<Guests>,
    driver: &Arc<Driver>,
    machine: &mut Machine,
    options: LaunchOptions<'_>,
    (intent, disks): (Intent, &BTreeMap<String, String>),
) -> Result<Arc<Vm>, Error> {
    let (vmid, migration_id) = (driver.vmid, options.incoming.clone().unwrap_or_default());
    let goal = Goal { intent: Some(intent), disks: Some(disks), migration_id: &migration_id };
    let mut may_retry = intent == Intent::Run;
    loop {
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
        let state = qemu::State::new(disks.clone(), copy.volumes.unwrap_or_default(), export);
        let launched = Box::pin(launch_qemu(guests, options.clone(), Some(state))).await;
        let outcome = if launched.is_ok() { Outcome::Done } else { Outcome::Failed };
        machine.primary.report(since_boot(), &Action::Launch(launch), outcome);
        let vm = match launched {
            Ok(vm) => vm,
            // The replica may have failed since its export was opened. The next round then starts without it.
            Err(_) if launch.export.is_some() && std::mem::take(&mut may_retry) => continue,
            Err(error) => {
                launch.export.inspect(|export| super::resync::close(guests, vmid, export.0));
                return Err(error);
            }
        };
        // The permission to launch expires once the core has seen the VM, which may crash before that.
        *machine = Machine { had_vm: intent == Intent::Run, ..Machine::default() };
        // QEMU is still paused. A failed launch keeps the witness, which spares the next one a comparison.
        let removed = witness::remove(guests, vmid, &driver.export(guests).await).await;
        if let Err(error) = removed {
            vm.quit().await?;
            return Err(error);
        }
        let added = match launch.loads_bitmap {
            true => local::load_bitmaps(guests, &vm, launch.generation).await,
            false => bitmaps::replace(&vm, Some(launch.generation)).await.map_err(Error::from),
        };
        // Without a bitmap, the next round begins a new generation.
        if let Err(error) = added {
            driver.note_failure(&error);
        }
        return Ok(vm);
    }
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
