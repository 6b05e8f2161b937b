//! Growing a replicated disk. A `quorum` node cannot be resized, so the replica of a running VM is detached meanwhile.

use std::{sync::Arc, time::Duration};

use guestd_volumes::has_native_snapshots;
use quorate_daemon::{client::deadline, clock::now};
use quorate_formats::{
    guest::VolumeId,
    replication::sync::{Cause, Record, State},
};
use quorate_proto::guest::v1::{ResizeReplicaRequest, ResizeReplicaResponse};
use quorate_types::Vmid;
use tonic::Code;

use super::{is_replicated, own_record};
use crate::{
    error::Error,
    registry::Guests,
    replication::{
        store::Stored,
        sync::{self, replica, witness},
    },
};

/// How long the replica may take to grow a volume.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `grow`, which grows the local `volume` to `bytes`, with the replica prepared for that. The caller holds the guest lock.
///
/// A current replica grows first, so a lack of space there rejects the resize. Any other grows in its next resync.
pub(crate) async fn both<T>(
    guests: &Guests,
    vmid: Vmid,
    (volume, bytes): (&VolumeId, u64),
    grow: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let stored = own_record(guests, vmid).await?;
    let Some(record) = stored.map(|stored| stored.value).filter(|record| is_replicated(record, volume))
    else {
        return grow.await;
    };
    let guests = &guests.shared();
    // The new extents of a thick LV differ between the nodes, and only a comparison finds that.
    let is_zeroed =
        volume.is_file() || has_native_snapshots(&guests.storages.storage_config().await?, volume);
    let grows_replica =
        is_zeroed && record.state == State::Current && has_same_size(guests, vmid, &record, volume).await?;
    if guests.is_running(vmid) {
        let _suspension = sync::suspend(guests, vmid).await?;
        let has_grown = grows_replica && grow_replica(guests, vmid, &record, volume, bytes).await?;
        if !has_grown && let Some(Stored { value, version }) = own_record(guests, vmid).await? {
            sync::commit(guests, vmid, version, &value.next_generation(Cause::OfflineWrite, now())).await?;
        }
        return grow.await;
    }
    if grows_replica && grow_replica(guests, vmid, &record, volume, bytes).await? {
        return witness::keep(guests, vmid, &record, grow).await;
    }
    let _permit = sync::allow_write(guests, vmid).await?;
    grow.await
}

/// A larger replica has old data where the grown disk has zeroes. One that does not respond may be larger.
async fn has_same_size(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    volume: &VolumeId,
) -> Result<bool, Error> {
    let (id, bytes) = (volume.to_string(), guests.volumes.volume(volume).await?.virtual_bytes);
    let found = super::migration::inspect(guests, vmid, record).await;
    Ok(found.is_ok_and(|found| found.iter().flatten().any(|it| it.volume_id == id && it.bytes == bytes)))
}

/// Returns `false` if the replica does not respond.
async fn grow_replica(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    volume: &VolumeId,
    bytes: u64,
) -> Result<bool, Error> {
    let request = ResizeReplicaRequest {
        vmid: vmid.get(),
        generation: record.generation,
        volume_id: volume.to_string(),
        bytes,
    };
    match sync::client(guests, &record.replica)?.resize_replica(deadline(request, TIMEOUT)).await {
        Ok(_) => Ok(true),
        Err(status)
            if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled) =>
        {
            Ok(false)
        }
        Err(status) => Err(sync::peer_error(vmid, &record.replica, status)),
    }
}

/// `ResizeReplica`.
pub(crate) async fn resize(
    guests: &Arc<Guests>,
    caller: &str,
    request: ResizeReplicaRequest,
) -> Result<ResizeReplicaResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let record = replica::authorize(guests, vmid, caller, request.generation).await?;
    let volume = replica::check_owned(guests, vmid, &record, &request.volume_id).await?;
    replica::end_export(guests, vmid).await?;
    if guests.volumes.volume(&volume).await?.virtual_bytes < request.bytes {
        let grow = async { Ok(guests.volumes.grow_volume(&volume, request.bytes).await?) };
        witness::keep(guests, vmid, &record, grow).await?;
    }
    Ok(ResizeReplicaResponse {})
}
