//! Growing a replicated disk. A `quorum` node cannot be resized, so the replica of a running VM is detached meanwhile.

use std::time::Duration;

use guestd_registry::Registry;
use guestd_volumes::has_native_snapshots;
use quorate_daemon::{client::deadline, clock::now};
use quorate_formats::{
    guest::VolumeId,
    replication::sync::{Cause, Record, State},
};
use quorate_proto::guest::v1::{ResizeReplicaRequest, ResizeReplicaResponse};
use quorate_types::Vmid;

use super::{is_replicated, own_record};
use crate::{
    Error, Replication, Result, peer,
    store::Stored,
    sync::{self, control, driver::Driver, replica, witness},
};

/// How long the replica may take to grow a volume.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `grow`, which grows the local `volume` to `bytes`, with the replica prepared for that. The caller holds the guest lock.
///
/// A current replica grows first, so a lack of space there rejects the resize. Any other grows in its next resync.
pub async fn grow_copies<T, E: From<Error>>(
    replication: &Replication,
    vmid: Vmid,
    (volume, bytes): (&VolumeId, u64),
    grow: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let registry = &replication.registry;
    let stored = own_record(registry, vmid).await?;
    let Some(record) = stored.map(|stored| stored.value).filter(|record| is_replicated(record, volume))
    else {
        return grow.await;
    };
    let storages = registry.storages.storage_config().await.map_err(Error::from)?;
    // The new extents of a thick LV differ between the nodes, and only a comparison finds that.
    let is_zeroed = volume.is_file() || has_native_snapshots(&storages, volume);
    let grows_replica =
        is_zeroed && record.state == State::Current && has_same_size(registry, vmid, &record, volume).await?;
    if registry.is_running(vmid) {
        let _suspension = control::suspend(&Driver::of(replication, vmid)).await?;
        let has_grown = grows_replica && grow_replica(registry, vmid, &record, volume, bytes).await?;
        if !has_grown && let Some(Stored { value, version }) = own_record(registry, vmid).await? {
            sync::commit(registry, vmid, version, &value.next_generation(Cause::OfflineWrite, now())).await?;
        }
        return grow.await;
    }
    if grows_replica && grow_replica(registry, vmid, &record, volume, bytes).await? {
        return witness::keep(&Driver::of(replication, vmid), &record, grow).await;
    }
    let _permit = control::allow_write(replication, vmid).await?;
    grow.await
}

/// Whether the replica confirms that its volume has the same size. A larger one would have old data where the grown disk has
/// zeroes.
async fn has_same_size(registry: &Registry, vmid: Vmid, record: &Record, volume: &VolumeId) -> Result<bool> {
    let (id, bytes) = (volume.to_string(), registry.volumes.volume(volume).await?.virtual_bytes);
    let found = super::migration::inspect(registry, vmid, record).await;
    Ok(found.is_ok_and(|found| found.iter().flatten().any(|it| it.volume_id == id && it.bytes == bytes)))
}

/// Grows the replica's volume. Returns `false` if the replica does not respond.
async fn grow_replica(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    volume: &VolumeId,
    bytes: u64,
) -> Result<bool> {
    let request = ResizeReplicaRequest {
        vmid: vmid.get(),
        generation: record.generation,
        volume_id: volume.to_string(),
        bytes,
    };
    match sync::client(registry, &record.replica)?.resize_replica(deadline(request, TIMEOUT)).await {
        Ok(_) => Ok(true),
        Err(status) if peer::is_unanswered(&status) => Ok(false),
        Err(status) => Err(sync::peer_error(vmid, &record.replica, status)),
    }
}

/// Serves `ResizeReplica`: grows a volume of this node's replica.
pub(in crate::sync) async fn resize(
    replication: &Replication,
    caller: &str,
    request: ResizeReplicaRequest,
) -> Result<ResizeReplicaResponse> {
    let (registry, vmid) = (&replication.registry, Vmid::try_from(request.vmid)?);
    let record = replica::authorize(registry, vmid, caller, request.generation).await?;
    let volume = replica::check_owned(registry, vmid, &record, &request.volume_id).await?;
    let driver = Driver::of(replication, vmid);
    replica::end_export(&driver).await?;
    if registry.volumes.volume(&volume).await?.virtual_bytes < request.bytes {
        let grow = async { Ok::<_, Error>(registry.volumes.grow_volume(&volume, request.bytes).await?) };
        witness::keep(&driver, &record, grow).await?;
    }
    Ok(ResizeReplicaResponse {})
}
