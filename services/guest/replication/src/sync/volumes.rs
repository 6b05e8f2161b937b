//! The replica's volumes. A job changes only volumes that it has allocated or inherited, never one that merely has the same name.

use std::collections::BTreeSet;

use guestd_registry::{Registry, error::VolumeError};
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{VolumeId, references, volume::Format};
use quorate_proto::guest::v1 as api;
use quorate_storage::{Plugin, qcow2_memory};
use quorate_types::{Reason, Vmid};
use replication_core::{Error as Refusal, Record, State};
use tonic::Code;

use super::{
    driver::Driver,
    local::{self, Owned},
    refused, replica, snapshots, witness,
};
use crate::{
    Error, Replication, Result,
    error::{rejected, warn, wrong_role},
    scheduled::takeover,
};

const SECTOR: u64 = 512;
/// A block volume may be this much larger than the primary's, because its storage has larger extents.
const ROUNDING_MAX: u64 = 256 << 20;

/// The size of a volume; `None` if it does not exist.
async fn size(registry: &Registry, volume: &VolumeId) -> Result<Option<u64>> {
    match registry.volumes.volume(volume).await {
        Err(VolumeError::VolumeUnknown(_)) => Ok(None),
        found => Ok(Some(found?.virtual_bytes)),
    }
}

/// Whether a volume with `found` bytes is the replica of an earlier disk of its name. After a failover, the VM would see the rest
/// of that disk. A larger volume with snapshots is kept, because it is the same disk as it was before a rollback.
async fn is_of_larger_disk(
    registry: &Registry,
    volume: &VolumeId,
    wanted: &api::ReplicaVolume,
    found: Option<u64>,
) -> Result<bool> {
    let rounding = if volume.is_file() { 0 } else { ROUNDING_MAX };
    let is_larger = found.is_some_and(|bytes| bytes > wanted.bytes.saturating_add(rounding));
    // A state disk has no key.
    Ok(is_larger && !wanted.key.is_empty() && registry.storages.native_snapshots(volume).await?.is_empty())
}

/// Gives a qcow2 image exactly this size, and any other volume at least this size. No export may run.
pub(super) async fn set_size(registry: &Registry, volume: &VolumeId, bytes: u64) -> Result<()> {
    let resize = move |plugin: &dyn Plugin, volume: &VolumeId| match plugin.open(volume)? {
        image if image.format == Format::Qcow2 => qcow2_memory::set_size(&image.path, bytes),
        image if image.virtual_bytes < bytes => plugin.resize(volume, bytes),
        _ => Ok(()),
    };
    Ok(registry.storages.with_plugin(volume, resize).await?)
}

/// Deletes a volume of the replica. The guest's configuration names the same ID, but means the primary's volume.
pub(super) async fn free(registry: &Registry, id: &str) -> Result<()> {
    let volume: VolumeId = id.parse()?;
    registry.volumes.check_not_running(&volume, true).await?;
    Ok(registry.storages.with_plugin(&volume, |plugin, volume| plugin.free(volume)).await.map(drop)?)
}

/// The existing volumes that the record gives to this replica. There are none if the guest has run on them, which a merge of the
/// config store may have removed from the record.
pub(super) async fn reusable(registry: &Registry, vmid: Vmid, record: &Record) -> Result<BTreeSet<String>> {
    let has_run_here = !record.reusable.is_empty() && takeover::is_noted(registry, vmid).await?;
    Ok(if has_run_here { BTreeSet::new() } else { record.reusable.clone() })
}

/// Allocates, grows and replaces the volumes, and deletes those that the guest no longer has.
pub(super) async fn prepare(
    replication: &Replication,
    caller: &str,
    request: api::PrepareReplicaRequest,
) -> Result<api::PrepareReplicaResponse> {
    let (registry, vmid) = (&replication.registry, Vmid::try_from(request.vmid)?);
    let driver = Driver::of(replication, vmid);
    let mut export = driver.export().await;
    // The review comes first, because a foreign write that it finds makes the authorization fail.
    witness::review(&driver, &replica::record_for(registry, vmid, caller).await?.value, &export).await?;
    let record = replica::authorize(registry, vmid, caller, request.generation).await?;
    if request.volumes.iter().map(|volume| volume.volume_id.clone()).collect::<BTreeSet<_>>()
        != record.volumes
    {
        return Err(wrong_role(vmid, "its volumes have changed; retry"));
    }
    // A new disk may have the name of a volume that a deleted snapshot had for itself.
    snapshots::prune(&driver, &record, &export).await?;
    let (before, mut sizes) = (local::owned(registry, vmid, &record).await?, Vec::new());
    let reusable = reusable(registry, vmid, &record).await?;
    for id in request.volumes.iter().map(|volume| &volume.volume_id) {
        let found = size(registry, &id.parse()?).await?;
        if found.is_some() && !before.volumes.contains(id) && !reusable.contains(id) {
            let node = &registry.node;
            let message = format!(
                "guest {vmid}: node '{node}' already has a volume {id}, which is not this job's replica; check it, and \
                 delete it there with 'pvesm free'"
            );
            return Err(Error::new(Code::AlreadyExists, Reason::ReplicaVolumeExists, message));
        }
        sizes.push(found);
    }
    for id in before.volumes.difference(&record.volumes) {
        replica::end(registry, vmid, &mut export).await?;
        free(registry, id).await?;
    }
    // The list is written before the allocation, so that a crash leaves no volume that the job would reject as foreign.
    let owned = Owned { volumes: record.volumes.clone(), is_replica: true, ..before };
    if owned != before {
        local::write_owned(registry, vmid, &owned).await?;
    }
    let mut response = api::PrepareReplicaResponse::default();
    // A volume may be replaced only in a copy that cannot be promoted, and that the resync compares in full anyway.
    let stamp = local::stamp(registry, vmid).await?;
    let is_unstamped = stamp.is_none_or(|stamp| stamp.generation != record.generation);
    let may_replace = record.is_partial && is_unstamped;
    for (wanted, mut found) in request.volumes.into_iter().zip(sizes) {
        let volume: VolumeId = wanted.volume_id.parse()?;
        // A qcow2 image can follow a rollback or the copy of a snapshot to any size, and keeps its snapshots.
        if is_unstamped
            && volume.format() == Format::Qcow2
            && found.is_some_and(|bytes| bytes != wanted.bytes)
        {
            replica::end(registry, vmid, &mut export).await?;
            local::remove_stamp(registry, vmid).await?;
            set_size(registry, &volume, wanted.bytes).await?;
            continue;
        }
        if may_replace && is_of_larger_disk(registry, &volume, &wanted, found).await? {
            replica::end(registry, vmid, &mut export).await?;
            local::remove_stamp(registry, vmid).await?;
            free(registry, &wanted.volume_id).await?;
            found = None;
        }
        // A state disk has no key, and any length.
        if found.is_some_and(|bytes| bytes >= wanted.bytes || wanted.key.is_empty()) {
            continue;
        }
        // No bitmap lists the new blocks, whose content may differ from the primary's.
        replica::end(registry, vmid, &mut export).await?;
        local::remove_stamp(registry, vmid).await?;
        if found.is_some() {
            registry.volumes.grow_volume(&volume, wanted.bytes).await?;
            continue;
        }
        let name = wanted.volume_id.split_once(':').map_or("", |(_, name)| name);
        registry.volumes.allocate(volume.storage(), vmid, wanted.bytes.max(SECTOR), None, name).await?;
        if registry.storages.with_plugin(&volume, |plugin, _| Ok(plugin.zeroes_new_volumes())).await? {
            response.zeroed.push(wanted.volume_id.clone());
        }
        response.allocated.push(wanted.volume_id);
    }
    Ok(response)
}

/// Makes the volumes that the record gives to this replica a part of the job, and those that it keeps after the guest
/// `has_migrated` away. The guest may lose one or return under other volume IDs before the first resync; they are then deleted.
pub(super) async fn inherit(driver: &Driver, record: &Record, has_migrated: bool) -> Result<()> {
    let registry = &driver.registry;
    if record.replica != registry.node || record.is_diverged || record.reusable.is_empty() && !has_migrated {
        return Ok(());
    }
    let _export = driver.export().await;
    let before = local::owned(registry, driver.vmid, record).await?;
    let reusable = reusable(registry, driver.vmid, record).await?;
    if reusable.is_subset(&before.volumes) && (before.is_replica || !has_migrated) {
        return Ok(());
    }
    // A primary's list may still have a detached disk, which another guest can use.
    let kept = if before.is_replica { before.volumes.clone() } else { &before.volumes & &record.volumes };
    let owned = Owned { volumes: &kept | &reusable, is_replica: true, ..before };
    local::write_owned(registry, driver.vmid, &owned).await
}

/// Makes the record's volumes this node's part of the job, on the primary. Replicas that a migration has superseded are deleted.
pub(super) async fn adopt(registry: &Registry, vmid: Vmid, record: &Record) -> Result<()> {
    let before = local::owned(registry, vmid, record).await?;
    let owned = Owned { volumes: record.volumes.clone(), is_replica: false, ..before };
    if owned == before {
        return Ok(());
    }
    if before.is_replica && !before.volumes.is_subset(&record.volumes) {
        let config = registry.load_vm_config(vmid).await?.config;
        let named: BTreeSet<String> = references::all(&config)
            .iter()
            .filter_map(|it| Some(it.volume()?.without_base().to_string()))
            .collect();
        for id in before.volumes.difference(&record.volumes).filter(|id| !named.contains(*id)) {
            let freed = async {
                Ok(registry.storages.with_plugin(&id.parse()?, |plugin, it| plugin.free(it)).await?)
            };
            if let Err(error) = freed.await {
                warn(vmid, &error, &format!("cannot delete the former replica {id}"));
            }
        }
    }
    local::write_owned(registry, vmid, &owned).await?;
    takeover::forget(registry, vmid).await
}

/// Deletes volumes of the replica, or all its state.
pub(super) async fn remove(
    replication: &Replication,
    caller: &str,
    request: api::RemoveReplicaRequest,
) -> Result<api::RemoveReplicaResponse> {
    let (registry, vmid) = (&replication.registry, Vmid::try_from(request.vmid)?);
    let driver = Driver::of(replication, vmid);
    let mut export = driver.export().await;
    let record = replica::record_for(registry, vmid, caller).await?.value;
    replica::check_role(registry, vmid, &record, request.generation).await?;
    if record.state != State::Stale {
        return Err(rejected(vmid, Reason::ReplicationBusy, "its replica is in use; retry"));
    }
    replica::end(registry, vmid, &mut export).await?;
    let is_diverged = record.is_diverged || local::is_alone(registry, vmid, &record).await?;
    let (owned, mut left_over) = (local::owned(registry, vmid, &record).await?, Vec::new());
    let mut ids: BTreeSet<String> = request.volume_ids.into_iter().collect();
    if request.end_job && owned.is_replica && !ids.is_empty() {
        ids.extend(owned.volumes.iter().cloned());
    }
    let reusable = reusable(registry, vmid, &record).await?;
    if request.end_job && !is_diverged && !ids.is_empty() {
        let discarded = snapshots::discard(&driver, None, &export).await;
        left_over.extend(discarded.err().map(|error| format!("the memory of a snapshot: {}", chain(&error))));
    }
    for id in &ids {
        if is_diverged {
            left_over.push(format!("{id}: {}", Refusal::Diverged { node: registry.node.clone() }));
        } else if owned.volumes.contains(id) || reusable.contains(id) {
            local::remove_stamp(registry, vmid).await?;
            left_over.extend(free(registry, id).await.err().map(|error| format!("{id}: {}", chain(&error))));
        }
    }
    if request.end_job {
        local::forget(registry, vmid).await?;
    } else if is_diverged {
        return Err(refused(vmid, &Refusal::Diverged { node: registry.node.clone() }));
    }
    Ok(api::RemoveReplicaResponse { left_over })
}
