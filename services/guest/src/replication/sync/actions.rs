//! Executes the primary's actions.

use std::{sync::Arc, time::Duration};

use guestd_qemu::{
    replication::{bitmaps, client, graph, power},
    vm::Vm,
    write_back,
};
use quorate_client::{Priority, Transaction};
use quorate_daemon::{client::deadline, clock::now, telemetry::chain};
use quorate_formats::{guest::start_timeout, paths, replication::Mode};
use quorate_proto::guest::v1::{StartRequest, guest_service_client::GuestServiceClient};
use quorate_types::{GuestKind, Vmid};
use replication_core::{
    Cause, Mismatch, Record, Stamp, State,
    primary::{Action, Intent, Outcome, Timings},
    replica::Request,
};
use serde_json::json;
use tokio::time::timeout;

use super::{
    check_no_override, commit, failed, inspect_peer, local, resync,
    round::{Machine, Step},
    state_disks::{self, Unsent},
    volumes,
};
use crate::{
    error::Error,
    registry::{Guests, config::check_lock, lease},
    replication::{peer, store},
};

/// How long a killed QEMU may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the replica may take to flush, unless it is syncing. A stalled write of the guest ends the wait earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(8);
/// The same after a copy, which its disk may still have in its cache.
const FIRST_FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// Deadline of the start on the new primary after a handover, for a small VM.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Executes any action but those that end a round.
pub(super) async fn execute(
    step: &Step<'_>,
    machine: &mut Machine,
    action: &Action,
) -> Result<Outcome, Error> {
    let (guests, vmid) = (step.guests, step.vmid());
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
        Action::Attach(export) => graph::attach(step.vm()?, &machine.endpoint(vmid, *export)?).await?,
        Action::Detach => {
            let (vm, record) = (step.vm()?, &step.stored()?.value);
            let export = vm.replication.state().export;
            local::mark_alone(guests, step.driver, record).await?;
            graph::detach(vm).await?;
            export.inspect(|export| resync::close(guests, vmid, export.id));
        }
        Action::FlushLocal => flush_local(guests, step.vm()?).await?,
        Action::FlushReplica(_) => interruptible(step, flush_replica(step, machine)).await?,
        Action::ResetBitmaps(generation) => {
            // The VM may have arrived by a migration that has copied its disks.
            local::mark_alone(guests, step.driver, &step.stored()?.value).await?;
            bitmaps::replace(step.vm()?, Some(*generation)).await?;
        }
        Action::AddBitmap => bitmaps::add(step.vm()?).await?,
        Action::DropBitmap => bitmaps::drop_older(step.vm()?).await?,
        Action::SaveBitmap => local::save_bitmaps(guests, step.vm()?).await?,
        Action::Reject(_) | Action::Launch(_) | Action::AllowWrite | Action::CommitMigration(_) => {
            unreachable!("{action:?} ends a round")
        }
    }
    Ok(Outcome::Done)
}

/// Gives up a wait for the other node when the VM needs the driver.
async fn interruptible<T>(step: &Step<'_>, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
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

async fn commit_record(step: &Step<'_>, next: &Record) -> Result<(), Error> {
    let (guests, stored) = (step.guests, step.stored()?);
    if next.state != State::Current {
        check_no_override(guests, step.vmid(), &stored.value).await?;
    }
    if next.state == State::Current && stored.value.state == State::Syncing {
        local::clear_alone(guests, step.vmid()).await?;
    }
    commit(guests, step.vmid(), stored.version, next).await?;
    step.driver.note_commit(guests, &stored.value, next);
    Ok(())
}

async fn write_stamp(step: &Step<'_>, stamp: &Stamp) -> Result<(), Error> {
    let (guests, vmid, record) = (step.guests, step.vmid(), &step.stored()?.value);
    // A volume that returned later would make the copy look replaced.
    if let Some(missing) = record.volumes.iter().find(|id| !stamp.volumes.contains_key(*id)) {
        return Err(crate::error::VolumeError::VolumeUnknown(missing.clone()).into());
    }
    volumes::adopt(guests, vmid, record).await?;
    local::write_stamp(guests, vmid, stamp).await
}

/// Moves the config and the record, and has the new primary start a guest that was to run.
async fn hand_over(step: &Step<'_>, next: &Record) -> Result<(), Error> {
    let (guests, vmid, target) = (step.guests, step.vmid(), &next.primary);
    let loaded = guests.load_latest_vm_config(vmid).await?;
    // Only this node can finish or undo the operation that has locked it.
    check_lock(vmid, &loaded.config, false)?;
    let selection = store::selection(guests, vmid, &loaded.config).await?;
    if step.vm.is_none() && next.state == State::Current {
        check_other_copy(step, next).await?;
    }
    // Its start there would have to give up this copy, and here it may not give up the replica.
    let is_overridden = step.vm.is_some() && store::can_minority_commit(guests).await?;
    // A running VM is not killed for a node that could not start it: it only pauses until its own disk works again.
    let rejection = match (selection.check_within(&next.volumes), step.vm) {
        (Err(rejection), _) => Some(rejection.to_string()),
        (Ok(()), Some(vm)) if vm.replication.is_replica_full() => Some("its storage is full".to_owned()),
        (Ok(()), Some(_)) if !lease::is_online(guests, target).await? => Some("it is offline".to_owned()),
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
        step.driver.announce(guests, Priority::Error, &cause);
        return Ok(());
    }
    if let Some(vm) = step.vm.filter(|_| step.intent == Intent::Run) {
        check_takeover(step, vm, next).await?;
    }
    guests.store.ensure_dir(&paths::guest_directory(target, GuestKind::Vm)).await?;
    let (mut transaction, path) = (Transaction::default(), guests.vm_config_path(vmid));
    transaction.check(&path, loaded.version);
    transaction.rename(path, paths::guest_config(target, GuestKind::Vm, vmid));
    store::put_record(guests, &mut transaction, (Mode::Sync, vmid), next.print(), step.stored()?.version)
        .await?;
    guests.store.transact(transaction).await?;
    let message = format!("its disks on node '{}' have failed; it was moved to node '{target}'", guests.node);
    step.driver.announce(guests, Priority::Error, &message);
    if let Some(vm) = step.vm.filter(|_| step.intent == Intent::Run) {
        let limit = START_TIMEOUT + start_timeout::extra(&loaded.config);
        tokio::spawn(start_elsewhere(guests.shared(), vm.clone(), target.clone(), limit));
    }
    Ok(())
}

/// Fails unless the new primary could start the VM, which then retries its request on both copies. The replica stays current,
/// so the VM continues here once its disk works, or moves once the obstacle is gone.
async fn check_takeover(step: &Step<'_>, vm: &Vm, next: &Record) -> Result<(), Error> {
    let (guests, vmid, target) = (step.guests, step.vmid(), &next.primary);
    let obstacle = match inspect_peer(guests, vmid, target, true).await {
        Ok(found) if !found.problem.is_empty() => found.problem,
        Ok(found) if found.generation != Some(next.generation) => "its copy is not valid".to_owned(),
        Ok(found) if found.can_start => return Ok(()),
        Ok(_) => "it does not confirm that it can start the VM; upgrade it".to_owned(),
        Err(error) => chain(&error),
    };
    let obstacle = obstacle.strip_prefix(&format!("guest {vmid}: ")).unwrap_or(&obstacle);
    let cause = format!(
        "its local disk has failed, and it is paused because it cannot start on node '{target}': {obstacle}"
    );
    let error = failed(vmid, cause);
    step.driver.announce_failure(guests, &error);
    if timeout(Timings::default().retry, vm.replication.stopping.cancelled()).await.is_err() {
        power::resume(vm).await?;
    }
    Err(error)
}

/// Fails unless the new primary has a valid copy. Otherwise the guest waits here, where its volumes may yet appear.
async fn check_other_copy(step: &Step<'_>, next: &Record) -> Result<(), Error> {
    let (guests, vmid, target) = (step.guests, step.vmid(), &next.primary);
    let found = inspect_peer(guests, vmid, target, false).await;
    if found.is_ok_and(|found| found.generation == Some(next.generation)) {
        return Ok(());
    }
    let mismatch = local::mismatch(guests, vmid, &step.stored()?.value).await?.unwrap_or(Mismatch::Missing);
    let error = replication_core::Error::InvalidCopy { node: guests.node.clone(), mismatch };
    Err(super::refused(vmid, &error))
}

async fn start_elsewhere(guests: Arc<Guests>, vm: Arc<Vm>, node: String, limit: Duration) {
    let vmid: Vmid = vm.vmid;
    vm.cleaned_up.cancelled().await;
    let started = async {
        if crate::ha::state_of(&guests, vmid).await?.is_managed {
            return Ok(());
        }
        let request = deadline(StartRequest { vmid: vmid.get(), ..StartRequest::default() }, limit);
        let started = GuestServiceClient::new(peer::channel(&guests, &node)?).start(request).await;
        started.map(drop).map_err(|status| super::peer_error(vmid, &node, status))
    };
    if let Err(error) = started.await {
        let message = format!("{}; start it with 'qm start {vmid}' on node '{node}'", chain(&error));
        guests.cluster_log(Priority::Error, message).await;
    }
}

async fn kill(step: &Step<'_>, vm: &Vm) -> Result<(), Error> {
    vm.expect_exit();
    if step.stored().is_ok_and(|stored| stored.value.primary != step.guests.node) {
        // It must write nothing more.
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

async fn flush_local(guests: &Guests, vm: &Arc<Vm>) -> Result<(), Error> {
    power::flush(vm).await?;
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    for (key, volume) in vm.replication.state().disks {
        let name = format!("file-{key}");
        let node = nodes.as_array().into_iter().flatten().find(|node| node["node-name"] == name.as_str());
        let path = node.and_then(|node| node["file"].as_str()).map(std::path::PathBuf::from);
        let path = path.ok_or_else(|| failed(vm.vmid, format!("the disk {key} has no file")))?;
        let (storage, vm) = (guests.storages.storage(local::parse(&volume)?.storage()).await?, vm.clone());
        storage.io_as(move || write_back::verify(&vm, &path)).await?;
    }
    Ok(())
}

/// Also sends the state disks. A restart of the other guestd only delays that, and does not end the protection.
async fn flush_replica(step: &Step<'_>, machine: &mut Machine) -> Result<(), Error> {
    let (vmid, state) = (step.vmid(), step.vm()?.replication.state());
    let export = state.export.as_ref().ok_or_else(|| failed(vmid, "its replica is not attached"))?;
    let is_syncing = step.intent == Intent::Run && step.stored()?.value.state == State::Syncing;
    let keys: Vec<String> = state.disks.keys().cloned().collect();
    let limit = if is_syncing { FIRST_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
    client::flush(export, &keys, limit).await.map_err(|cause| failed(vmid, cause))?;
    match state_disks::send((step.guests, vmid), &step.stored()?.value, machine, &state, export.id).await {
        Err(Unsent::Unreadable(error) | Unsent::Unanswered(error))
            if step.intent == Intent::Run && !is_syncing =>
        {
            step.driver.note_failure(&error)
        }
        sent => sent.map(|()| step.driver.note_success()).map_err(Unsent::into_error)?,
    }
    Ok(())
}
