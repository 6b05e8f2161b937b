//! Executes the primary's actions.

use std::{sync::Arc, time::Duration};

use guestd_qemu::{
    replication::{bitmaps, client, graph, power},
    vm::Vm,
    write_back,
};
use guestd_registry::{Caller, Change, Registry, lease};
use quorate_client::{Priority, Transaction};
use quorate_daemon::{client::deadline, clock::now, telemetry::chain};
use quorate_formats::guest::{VolumeId, start_timeout};
use quorate_proto::guest::v1::{StartRequest, guest_service_client::GuestServiceClient};
use replication_core::{
    Cause, Mismatch, Record, Stamp, State,
    primary::{Action, Intent, Outcome, Timings},
    replica::{ExportId, Request},
};
use serde_json::json;
use tokio::time::timeout;

use super::{
    catch_up, check_no_override, commit,
    driver::Driver,
    inspect_peer, local, resync,
    round::{Machine, Step},
    state_disks::{Destination, Source},
    volumes, witness,
};
use crate::{Error, Result, error::failed, peer, store};

/// How long a killed QEMU may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the replica may take to flush, unless it is syncing. A stalled write of the guest ends the wait earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the first flush after a resync may take. The replica's disk may still have all the copied data in its cache.
const FIRST_FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// Deadline of the start on the new primary after a handover, for a small VM.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Executes any action but those that end a round.
pub(super) async fn execute(step: &Step<'_>, machine: &mut Machine, action: &Action) -> Result<Outcome> {
    let (registry, vmid) = (step.registry, step.vmid());
    match action {
        Action::Commit(next) => commit_record(step, next).await?,
        Action::HandOver(next) => hand_over(step, next).await?,
        Action::WriteStamp(stamp) => write_stamp(step, stamp).await?,
        Action::Call(Request::Open { .. }) => return interruptible(step, resync::open(step, machine)).await,
        Action::Call(Request::Seal { export, .. }) => {
            interruptible(step, resync::seal(step, *export)).await?
        }
        Action::Compare(_) | Action::Copy(_) => return resync::poll(step, machine, action).await,
        Action::Pause => power::pause(step.vm()?).await?,
        Action::Resume => power::resume(step.vm()?).await?,
        Action::Diagnose => power::diagnose(step.vm()?).await?,
        Action::Kill => kill(step, step.vm()?).await?,
        Action::Attach(export) => {
            let config = registry.load_vm_config(vmid).await?.config;
            graph::attach(step.vm()?, &machine.endpoint(vmid, *export)?).await?;
            super::gates::attach(&step.driver.registry, step.vm()?, &config).await?;
        }
        Action::Detach => {
            let (vm, record) = (step.vm()?, &step.stored()?.value);
            let export = vm.replication.state().export;
            local::mark_alone(step.driver, record).await?;
            graph::detach(vm).await?;
            export.inspect(|export| resync::close(step.driver, export.id));
        }
        Action::FlushLocal => flush_local(registry, step.vm()?).await?,
        Action::Settle => witness::settle(step.driver, &step.stored()?.value).await?,
        Action::FlushReplica(export) if step.vm.is_none() => flush_stopped(step, machine, *export).await?,
        Action::FlushReplica(_) => interruptible(step, flush_replica(step)).await?,
        Action::ResetBitmaps(generation) => {
            // The VM may have arrived by a migration that has copied its disks.
            local::mark_alone(step.driver, &step.stored()?.value).await?;
            bitmaps::replace(step.vm()?, Some(*generation)).await?;
        }
        Action::AddBitmap => bitmaps::add(step.vm()?).await?,
        Action::DropBitmap => bitmaps::drop_older(step.vm()?).await?,
        Action::SaveBitmap => local::save_bitmaps(registry, step.vm()?).await?,
        Action::Reject(_) | Action::Launch(_) | Action::AllowWrite | Action::CommitMigration(_) => {
            unreachable!("{action:?} ends a round")
        }
    }
    Ok(Outcome::Done)
}

/// Awaits a call to the other node, but abandons it when the VM needs the driver for something else.
async fn interruptible<T>(step: &Step<'_>, work: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(vm) = step.vm else { return work.await };
    let cause = tokio::select! {
        biased;
        () = vm.replication.broken() => "the connection to the replica has failed",
        () = vm.replication.stopping.cancelled(), if step.intent == Intent::Run => "the VM is being stopped",
        () = vm.process.exited() => "the VM has exited",
        done = work => return done,
    };
    Err(failed(step.vmid(), cause))
}

async fn commit_record(step: &Step<'_>, next: &Record) -> Result<()> {
    let (registry, stored) = (step.registry, step.stored()?);
    if next.state != State::Current {
        check_no_override(registry, step.vmid(), &stored.value).await?;
    }
    if next.state == State::Current && stored.value.state == State::Syncing {
        local::clear_alone(registry, step.vmid()).await?;
    }
    commit(registry, step.vmid(), stored.version, next).await?;
    step.driver.note_commit(&stored.value, next);
    Ok(())
}

async fn write_stamp(step: &Step<'_>, stamp: &Stamp) -> Result<()> {
    let (registry, vmid, record) = (step.registry, step.vmid(), &step.stored()?.value);
    // If the stamp omitted a missing volume, that volume's return would make the copy look replaced.
    if let Some(missing) = record.volumes.iter().find(|id| !stamp.volumes.contains_key(*id)) {
        return Err(guestd_registry::error::VolumeError::VolumeUnknown(missing.clone()).into());
    }
    volumes::adopt(registry, vmid, record).await?;
    local::write_stamp(registry, vmid, stamp).await
}

/// Moves the config and the record, and has the new primary start a guest that was to run.
async fn hand_over(step: &Step<'_>, next: &Record) -> Result<()> {
    let (registry, vmid, target) = (step.registry, step.vmid(), &next.primary);
    let loaded = registry.load_latest_vm_config(vmid).await?;
    // A locked guest stays, because only this node can finish or undo the operation that has locked it.
    let access = loaded.admit_failover(Caller::USER)?;
    let selection = store::selection(registry, vmid, &loaded.config).await?;
    if step.vm.is_none() && next.state == State::Current {
        check_other_copy(step, next).await?;
    }
    // Under an override, neither node may give up the other's copy, so the VM can neither start there nor continue alone here.
    let is_overridden = step.vm.is_some() && store::can_minority_commit(registry).await?;
    // A running VM is not killed for a node that could not start it: it only pauses until its own disk works again.
    let rejection = match (selection.check_within(&next.volumes), step.vm) {
        (Err(rejection), _) => Some(rejection.to_string()),
        (Ok(()), Some(vm)) if vm.replication.is_replica_full() => Some("its storage is full".to_owned()),
        (Ok(()), Some(_)) if !lease::is_online(registry, target).await? => Some("it is offline".to_owned()),
        (Ok(()), Some(_)) if is_overridden => Some("quorum is overridden".to_owned()),
        (Ok(()), _) => None,
    };
    if let Some(rejection) = rejection {
        let cause = format!("its local disk has failed, but it cannot move to node '{target}': {rejection}");
        if step.vm.is_none() || is_overridden {
            return Err(failed(vmid, cause));
        }
        // Without a current replica, the core retries the request.
        commit_record(step, &step.stored()?.value.stale(Cause::DiskFailed, now())).await?;
        step.driver.announce(Priority::Error, &cause);
        return Ok(());
    }
    if let Some(vm) = step.vm.filter(|_| step.intent == Intent::Run) {
        check_takeover(step, vm, next).await?;
    }
    let mut record = Transaction::default();
    store::put_sync(&mut record, vmid, next, step.stored()?.version);
    registry.write(access.write(&loaded, Change::Move { to: target, config: None }).with(record)).await?;
    let message =
        format!("its disks on node '{}' have failed; it was moved to node '{target}'", registry.node);
    step.driver.announce(Priority::Error, &message);
    if let Some(vm) = step.vm.filter(|_| step.intent == Intent::Run) {
        let limit = START_TIMEOUT + start_timeout::extra(&loaded.config);
        tokio::spawn(start_elsewhere(step.driver.clone(), vm.clone(), target.clone(), limit));
    }
    Ok(())
}

/// Fails unless the new primary could start the VM. After a failure, the VM retries its request on both copies. The replica stays
/// current, so the VM continues here once its disk works, or moves once the obstacle is gone.
async fn check_takeover(step: &Step<'_>, vm: &Vm, next: &Record) -> Result<()> {
    let (registry, vmid, target) = (step.registry, step.vmid(), &next.primary);
    let obstacle = match inspect_peer(registry, vmid, target, true).await {
        Ok(found) if !found.problem.is_empty() => found.problem,
        Ok(found) if found.generation != Some(next.generation) => "its copy is not valid".to_owned(),
        Ok(found) if found.can_start => return Ok(()),
        // A node of release 0.2.1 ignores `check_start`.
        Ok(_) => "it does not confirm that it can start the VM; upgrade it".to_owned(),
        Err(error) => chain(&error),
    };
    let obstacle = super::without_guest(vmid, &obstacle);
    let cause = format!(
        "its local disk has failed, and it is paused because it cannot start on node '{target}': {obstacle}"
    );
    let error = failed(vmid, cause);
    step.driver.announce_failure(&error);
    if timeout(Timings::default().retry, vm.replication.stopping.cancelled()).await.is_err() {
        power::resume(vm).await?;
    }
    Err(error)
}

/// Fails unless the new primary has a valid copy. Otherwise the guest waits here, where its volumes may yet appear.
async fn check_other_copy(step: &Step<'_>, next: &Record) -> Result<()> {
    let (registry, vmid, target) = (step.registry, step.vmid(), &next.primary);
    let found = inspect_peer(registry, vmid, target, false).await;
    if found.is_ok_and(|found| found.generation == Some(next.generation)) {
        return Ok(());
    }
    let mismatch = local::mismatch(registry, vmid, &step.stored()?.value).await?.unwrap_or(Mismatch::Missing);
    Err(super::invalid_copy(registry, vmid, mismatch))
}

/// Starts the VM on its new primary once its QEMU here is gone, unless HA does that.
async fn start_elsewhere(driver: Arc<Driver>, vm: Arc<Vm>, node: String, limit: Duration) {
    let (registry, vmid) = (&driver.registry, vm.vmid);
    vm.cleaned_up.cancelled().await;
    let started = async {
        if driver.fencing.state_of(vmid).await?.is_managed {
            return Ok(());
        }
        let request = deadline(StartRequest { vmid: vmid.get(), ..StartRequest::default() }, limit);
        let started = GuestServiceClient::new(peer::channel(registry, &node)?).start(request).await;
        started.map(drop).map_err(|status| super::peer_error(vmid, &node, status))
    };
    if let Err(error) = started.await {
        let message = format!("{}; start it with 'qm start {vmid}' on node '{node}'", chain(&error));
        registry.cluster_log(Priority::Error, message).await;
    }
}

async fn kill(step: &Step<'_>, vm: &Vm) -> Result<()> {
    vm.expect_exit();
    if step.stored().is_ok_and(|stored| stored.value.primary != step.registry.node) {
        // The guest has moved to the other node, so this QEMU must not write anything more, not even its caches.
        vm.process.kill().map_err(Error::file(format!("/proc/{}", vm.process.pid())))?;
    } else {
        // QEMU flushes again at its exit, which a stalled replica would block.
        if let Err(error) = graph::yank(vm).await {
            tracing::debug!(vmid = vm.vmid.get(), error = chain(&error), "cannot disconnect the replica");
        }
        vm.quit().await?;
    }
    let exited = timeout(EXIT_TIMEOUT, vm.process.exited()).await;
    exited.map_err(|_| failed(vm.vmid, "its QEMU was killed, but has not exited"))
}

pub(super) async fn flush_local(registry: &Registry, vm: &Arc<Vm>) -> Result<()> {
    power::flush(vm).await?;
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    for (key, volume) in vm.replication.state().disks {
        let name = format!("file-{key}");
        let node = nodes.as_array().into_iter().flatten().find(|node| node["node-name"] == name.as_str());
        let path = node.and_then(|node| node["file"].as_str()).map(std::path::PathBuf::from);
        let path = path.ok_or_else(|| failed(vm.vmid, format!("the disk {key} has no file")))?;
        let (storage, vm) =
            (registry.storages.storage(volume.parse::<VolumeId>()?.storage()).await?, vm.clone());
        storage.io_as(move || write_back::verify(&vm, &path)).await?;
    }
    Ok(())
}

/// Sends the state disks of a stopped VM, and flushes what the comparison has written.
async fn flush_stopped(step: &Step<'_>, machine: &Machine, export: ExportId) -> Result<()> {
    let (registry, vmid, record) = (step.registry, step.vmid(), &step.stored()?.value);
    let (endpoint, disks) = (machine.endpoint(vmid, export)?, catch_up::disks(step).await?);
    let keys: Vec<String> = disks.keys().cloned().collect();
    let destination = Destination { registry, vmid, record, export_id: endpoint.id };
    for id in record.volumes.iter().filter(|id| !disks.values().any(|disk| disk == *id)) {
        destination.send(id, Source::Volume).await?;
    }
    client::flush(&endpoint, &keys, FIRST_FLUSH_TIMEOUT).await.map_err(|cause| failed(vmid, cause))
}

/// Flushes the replica. A resync and a stop also send the state disks, whose gates do that while the replica is current.
async fn flush_replica(step: &Step<'_>) -> Result<()> {
    let (vmid, state) = (step.vmid(), step.vm()?.replication.state());
    let export = state.export.as_ref().ok_or_else(|| failed(vmid, "its replica is not attached"))?;
    let is_syncing = step.intent == Intent::Run && step.stored()?.value.state == State::Syncing;
    let keys: Vec<String> = state.disks.keys().cloned().collect();
    let limit = if is_syncing { FIRST_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
    client::flush(export, &keys, limit).await.map_err(|cause| failed(vmid, cause))?;
    if is_syncing || step.intent == Intent::Stop {
        let (registry, record) = (step.registry, &step.stored()?.value);
        Destination { registry, vmid, record, export_id: export.id }.send_all(step.vm()?).await?;
    }
    step.driver.note_success();
    Ok(())
}
