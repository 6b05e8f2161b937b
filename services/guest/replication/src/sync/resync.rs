//! The steps of a resync that involve the other node: opening and sealing an export, and the comparison and the copy.

use std::{collections::BTreeMap, time::Duration};

use guest_core::command_line::replication::Endpoint;
use guestd_qemu::replication::{
    self as qemu, client as nbd,
    copy::{self, Progress},
    export::write_key,
    power,
};
use quorate_daemon::{
    client::deadline,
    clock::since_boot,
    scoped::{ScopedIp, needs_zone},
    telemetry::chain,
};
use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use replication_core::{
    Record, State,
    primary::{Action, Intent, Outcome},
    replica::{ExportId, Offer},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    CALL_TIMEOUT, actions, catch_up, client, compare,
    driver::Driver,
    other_node, peer_error, replica,
    round::{Machine, Step},
    snapshots,
};
use crate::{
    Result,
    error::failed,
    peer,
    store::{self, Read},
};

/// Deadline of a seal, which flushes all that the comparison has written.
const SEAL_TIMEOUT: Duration = Duration::from_secs(180);

/// An action that runs in the background.
pub(super) struct Job {
    action: Action,
    work: Work,
}

enum Work {
    /// It returns `false` if it has copied snapshots instead, which ends the export.
    Compare(AbortOnDropHandle<Result<bool>>),
    /// `keys` are the disks that are left; QEMU copies the last one.
    Copy { keys: Vec<String>, copied: u64, bytes_per_second: u64 },
}

impl Machine {
    /// Cancels a job, unless `action` polls it. QEMU's copy is removed by the detach or the next copy.
    pub(super) fn cancel_job_unless(&mut self, action: Option<&Action>) {
        let cancelled = self.job.take_if(|job| Some(&job.action) != action);
        // A write of the cancelled comparison may still arrive, so the failure makes the core give up the export.
        if let Some(Job { action, work: Work::Compare(_) }) = cancelled {
            self.primary.report(since_boot(), &action, Outcome::Failed);
        }
    }

    pub(super) fn endpoint(&self, vmid: Vmid, ExportId(id): ExportId) -> Result<Endpoint> {
        let endpoint = self.endpoint.clone().filter(|endpoint| endpoint.id == id);
        endpoint.ok_or_else(|| failed(vmid, replication_core::Error::ExportEnded))
    }
}

/// The replicated disks, with the sizes that the guest sees.
async fn disks(step: &Step<'_>) -> Result<Vec<api::ReplicaVolume>> {
    let (disks, sizes) = match step.vm {
        Some(vm) => (vm.replication.state().disks, qemu::sizes(vm).await?),
        None if step.intent == Intent::Stop => (catch_up::disks(step).await?, BTreeMap::new()),
        None => (step.goal.disks.cloned().unwrap_or_default(), BTreeMap::new()),
    };
    let mut described = Vec::new();
    for (key, volume_id) in disks {
        let bytes = match sizes.get(&key) {
            Some(bytes) => *bytes,
            None => step.registry.volumes.check_volume(&volume_id.parse()?).await?.virtual_bytes,
        };
        described.push(api::ReplicaVolume { key, volume_id, bytes, snapshots: Vec::new() });
    }
    Ok(described)
}

/// Has the other node allocate and export its volumes, and checks that this node reaches the export.
pub(super) async fn open(step: &Step<'_>, machine: &mut Machine) -> Result<Outcome> {
    let (registry, vmid, record) = (step.registry, step.vmid(), &step.stored()?.value);
    let (node, generation, disks) = (other_node(registry, record), record.generation, disks(step).await?);
    let (mut client, on_peer) = (client(registry, node)?, |status| peer_error(vmid, node, status));
    if step.intent != Intent::Receive {
        let mut volumes = disks.clone();
        for id in record.volumes.iter().filter(|id| disks.iter().all(|disk| disk.volume_id != **id)) {
            let bytes = registry.volumes.volume(&id.parse()?).await?.virtual_bytes;
            volumes.push(api::ReplicaVolume { volume_id: id.clone(), bytes, ..Default::default() });
        }
        let request = api::PrepareReplicaRequest { vmid: vmid.get(), generation, volumes };
        client.prepare_replica(deadline(request, CALL_TIMEOUT)).await.map_err(on_peer)?;
    }
    // A replica that lacks a snapshot gets it before a comparison.
    let is_resync = record.state != State::Current && step.intent != Intent::Receive;
    let lacks_snapshot = is_resync && !snapshots::survey_now(step.driver, record).await?.due.is_empty();
    let (endpoint, is_stamped) = connect(step.driver, record, disks, step.goal.migration_id).await?;
    let offer = Offer { export: ExportId(endpoint.id), is_stamped: is_stamped && !lacks_snapshot };
    machine.endpoint = Some(endpoint);
    Ok(Outcome::Opened(offer))
}

/// Has the other node export these volumes. Returns the export, and whether the copy has a stamp of the record's generation.
pub(super) async fn connect(
    driver: &Driver,
    record: &Record,
    disks: Vec<api::ReplicaVolume>,
    migration_id: &str,
) -> Result<(Endpoint, bool)> {
    let (registry, vmid, generation) = (&driver.registry, driver.vmid, record.generation);
    let node = other_node(registry, record);
    let (mut client, on_peer) = (client(registry, node)?, |status| peer_error(vmid, node, status));
    let keys: Vec<String> = disks.iter().map(|disk| disk.key.clone()).collect();
    let migration_id = migration_id.to_owned();
    let request = api::OpenReplicaRequest { vmid: vmid.get(), generation, volumes: disks, migration_id };
    let offer = client.open_replica(deadline(request, CALL_TIMEOUT)).await.map_err(on_peer)?.into_inner();
    let invalid = || failed(vmid, format!("node '{node}' has offered an invalid address"));
    let mut host: ScopedIp = offer.address.parse().map_err(|_| invalid())?;
    if needs_zone(host.ip) {
        let own = peer::own_address(registry, "").await?.completed();
        host.zone = own.map_err(|error| failed(vmid, format!("cannot reach {host}: {error}")))?.zone;
    }
    let (port, key_directory) =
        (offer.port.try_into().map_err(|_| invalid())?, replica::key_directory(registry, vmid));
    write_key(&key_directory, &offer.key).map_err(|cause| failed(vmid, cause))?;
    let endpoint = Endpoint { id: offer.export_id, host: host.to_string(), port, key_directory };
    nbd::flush(&endpoint, &keys, CALL_TIMEOUT).await.map_err(|cause| failed(vmid, cause))?;
    Ok((endpoint, offer.stamped))
}

pub(super) async fn seal(step: &Step<'_>, ExportId(export_id): ExportId) -> Result<()> {
    let (vmid, record) = (step.vmid(), &step.stored()?.value);
    let request = api::SealReplicaRequest { vmid: vmid.get(), generation: record.generation, export_id };
    let sealed = client(step.registry, &record.replica)?.seal_replica(deadline(request, SEAL_TIMEOUT)).await;
    sealed.map(drop).map_err(|status| peer_error(vmid, &record.replica, status))
}

/// Ends an export that is no longer needed, in the background. One that remains is replaced by the next.
pub(super) fn close(driver: &Driver, export_id: u64) {
    let (registry, vmid) = (driver.registry.clone(), driver.vmid);
    let close = async move {
        let Some(stored) = store::sync_record(&registry, vmid, Read::Local).await? else { return Ok(()) };
        let node = other_node(&registry, &stored.value);
        let request = deadline(api::CloseReplicaRequest { vmid: vmid.get(), export_id }, CALL_TIMEOUT);
        let closed = client(&registry, node)?.close_replica(request).await;
        closed.map(drop).map_err(|status| peer_error(vmid, node, status))
    };
    tokio::spawn(async move {
        if let Err(error) = close.await {
            tracing::debug!(vmid = vmid.get(), error = chain(&error), "cannot end the replica's export");
        }
    });
}

/// Starts or polls a comparison or a copy.
pub(super) async fn poll(step: &Step<'_>, machine: &mut Machine, action: &Action) -> Result<Outcome> {
    let mut work = match machine.job.take() {
        Some(job) => job.work,
        None => start(step, machine, action).await?,
    };
    let is_done = match &mut work {
        Work::Compare(task) if task.is_finished() => {
            let lost = |error| failed(step.vmid(), format!("the comparison has failed: {error}"));
            if !task.await.map_err(lost)?? {
                return Ok(Outcome::Failed);
            }
            true
        }
        Work::Compare(_) => false,
        Work::Copy { keys, copied, bytes_per_second } => {
            poll_copy(step, keys, copied, bytes_per_second).await?
        }
    };
    if is_done {
        return Ok(Outcome::Done);
    }
    machine.job = Some(Job { action: action.clone(), work });
    Ok(Outcome::Running)
}

async fn start(step: &Step<'_>, machine: &Machine, action: &Action) -> Result<Work> {
    if let Action::Compare(export) = action {
        let (driver, record) = (step.driver.clone(), step.stored()?.value.clone());
        let (endpoint, disks) = (machine.endpoint(driver.vmid, *export)?, disks(step).await?);
        // The comparison reads a qcow2 image beside QEMU, which may still have the places of earlier writes in its cache.
        let is_qcow2 = |disk: &api::ReplicaVolume| {
            disk.volume_id.parse::<VolumeId>().is_ok_and(|volume| volume.format() == Format::Qcow2)
        };
        if let Some(vm) = step.vm.filter(|_| disks.iter().any(is_qcow2)) {
            actions::flush_local(step.registry, vm).await?;
            power::resume(vm).await?;
        }
        let (done, finished) = tokio::sync::oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            let _done = done;
            if Box::pin(snapshots::replay(&driver, &record)).await? {
                return Ok(false);
            }
            compare::repair(&driver, &record, &endpoint, &disks).await.map(|()| true)
        });
        let driver = step.driver.clone();
        tokio::spawn(async move {
            // Nothing is sent. The channel closes when the task ends, so the next round finds it finished.
            let _ = finished.await;
            driver.round_due.notify_one();
        });
        return Ok(Work::Compare(AbortOnDropHandle::new(task)));
    }
    let vm = step.vm()?;
    let keys: Vec<String> = vm.replication.state().disks.into_keys().rev().collect();
    let bytes_per_second = step.driver.settings.lock().bytes_per_second;
    if let Some(key) = keys.last() {
        copy::start(vm, key, bytes_per_second).await?;
    }
    Ok(Work::Copy { keys, copied: 0, bytes_per_second })
}

/// Returns whether all disks are copied.
async fn poll_copy(
    step: &Step<'_>,
    keys: &mut Vec<String>,
    copied: &mut u64,
    rate: &mut u64,
) -> Result<bool> {
    let (vm, wanted) = (step.vm()?, step.driver.settings.lock().bytes_per_second);
    match copy::poll(vm).await? {
        Progress::Running { done, total } => {
            step.driver.note_progress("copying", *copied + done, *copied + total);
            // Setting the rate fails if the copy has just ended. The next poll then tries again.
            if *rate != wanted && copy::set_rate(vm, wanted).await.is_ok() {
                *rate = wanted;
            }
        }
        Progress::Done(bytes) => {
            *copied += bytes;
            keys.pop();
            let Some(key) = keys.last() else {
                step.driver.log(format!("copied {} KiB of changed blocks", *copied >> 10));
                return Ok(true);
            };
            copy::start(vm, key, *rate).await?;
        }
    }
    Ok(false)
}
