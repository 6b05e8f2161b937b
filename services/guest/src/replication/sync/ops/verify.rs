//! `pvesr verify`: compares the two copies of a VM's disks.
//!
//! The nodes read at different moments, so a block that the guest writes meanwhile seems to differ. Such blocks are compared
//! again, and only one that still differs while the VM is paused counts.

use std::{ops::Range, sync::Arc, time::Duration};

use quorate_client::Priority;
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::{VolumeId, drive::Slot},
    replication::{
        JobId,
        sync::{Cause, Record, State},
    },
};
use quorate_proto::guest::v1::TaskEvent;
use quorate_types::{Reason, Vmid};
use tokio::sync::mpsc;
use tonic::Code;

use super::{check_primary, snapshot::has_failed_request};
use crate::{
    error::Error,
    ops::snapshot::vm::together::while_paused,
    registry::{Guests, config::check_lock},
    replication::{
        rejected,
        store::{self, Read, Stored},
        sync::{
            self,
            compare::{self, BLOCK, WINDOW},
        },
    },
    task::ProgressSink,
};

/// Comparisons of a block before the VM is paused for it.
const PASSES: usize = 3;
/// The blocks that are compared in one pause, and its longest duration.
const PAUSE_BLOCKS: usize = 8;
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// Returns the bytes that were compared. A difference makes the replica stale.
pub(crate) async fn verify(
    guests: &Arc<Guests>,
    id: JobId,
    events: &mpsc::Sender<TaskEvent>,
) -> Result<u64, Error> {
    let (vmid, sender) = (id.vmid, events.clone());
    let progress = ProgressSink::new(move |event| drop(sender.try_send(event)));
    let config = guests.load_latest_vm_config(vmid).await?.config;
    check_lock(vmid, &config, false)?;
    let record = comparable(guests, vmid).await?.value;
    let (verifier, mut total) = (Verifier { guests, vmid, record: &record }, 0);
    let selection = store::selection(guests, vmid, &config).await?;
    // The UEFI variables and the TPM's state are copied with a delay.
    for disk in selection.volumes.iter().filter(|disk| Slot::of(&disk.key).is_some()) {
        let bytes = guests.volumes.volume(&disk.volume).await?.virtual_bytes;
        progress.log(format!("{}: comparing {bytes} bytes with node '{}'", disk.key, record.replica));
        for start in (0..bytes.div_ceil(WINDOW)).map(|window| window * WINDOW) {
            if events.is_closed() {
                return Err(rejected(vmid, Reason::ReplicationFailed, "the comparison was cancelled"));
            }
            if let Some(offset) = verifier.window(&disk.volume, start..bytes.min(start + WINDOW)).await? {
                return Err(verifier.report(&disk.key, offset).await?);
            }
        }
        total += bytes;
    }
    verifier.unchanged().await?;
    Ok(total)
}

/// The record, if the copies must be identical.
async fn comparable(guests: &Guests, vmid: Vmid) -> Result<Stored<Record>, Error> {
    let not_current = |cause: String| rejected(vmid, Reason::ReplicaNotCurrent, cause);
    let stored = store::sync_record(guests, vmid, Read::Latest).await?;
    let stored = stored.ok_or_else(|| not_current("it has no synchronous replica".to_owned()))?;
    check_primary(guests, vmid, &stored.value)?;
    if stored.value.state != State::Current {
        return Err(not_current(format!(
            "the replica is {}; verify it when it is current",
            stored.value.state
        )));
    }
    if !stored.value.is_clean && !guests.is_running(vmid) {
        let cause =
            "the VM did not stop cleanly, so the copies may differ in unfinished writes; start it first";
        return Err(not_current(cause.to_owned()));
    }
    Ok(stored)
}

struct Verifier<'a> {
    guests: &'a Arc<Guests>,
    vmid: Vmid,
    record: &'a Record,
}

impl Verifier<'_> {
    /// The offset of a block in `range` that differs.
    async fn window(&self, volume: &VolumeId, range: Range<u64>) -> Result<Option<u64>, Error> {
        let end = range.end;
        let mut suspects = compare::differences(self.guests, self.vmid, self.record, volume, range).await?;
        for _ in 1..PASSES {
            suspects = self.still_different(volume, &suspects, end).await?;
        }
        for blocks in suspects.chunks(PAUSE_BLOCKS) {
            if let Some(offset) = self.at_rest(volume, blocks, end).await?.first() {
                return Ok(Some(*offset));
            }
        }
        Ok(None)
    }

    async fn still_different(&self, volume: &VolumeId, blocks: &[u64], end: u64) -> Result<Vec<u64>, Error> {
        let mut left = Vec::new();
        for run in blocks.chunk_by(|block, next| block + BLOCK == *next) {
            let range = run[0]..end.min(run[run.len() - 1] + BLOCK);
            left.extend(compare::differences(self.guests, self.vmid, self.record, volume, range).await?);
        }
        Ok(left)
    }

    /// Compares blocks while nothing writes. The guest lock keeps a stopped VM from starting, and a paused one from resuming.
    async fn at_rest(&self, volume: &VolumeId, blocks: &[u64], end: u64) -> Result<Vec<u64>, Error> {
        let (guests, vmid) = (self.guests, self.vmid);
        let _guest_lock = guests.lock_guest(vmid).await;
        // A migration or a backup pauses and resumes the VM without the guest lock.
        check_lock(vmid, &guests.load_latest_vm_config(vmid).await?.config, false)?;
        self.unchanged().await?;
        let Some(vm) = guests.vm(vmid) else { return self.still_different(volume, blocks, end).await };
        let _frozen = sync::freeze(guests, vmid).await;
        let busy = |cause: &str| rejected(vmid, Reason::ReplicationBusy, format!("{cause}; retry"));
        while_paused(&vm, async {
            let left = tokio::time::timeout(PAUSE_MAX, self.still_different(volume, blocks, end)).await;
            let left = left.map_err(|_| busy("the copies were not compared within a short pause"))??;
            if has_failed_request(&vm).await? { Err(busy("a write of the VM has failed")) } else { Ok(left) }
        })
        .await
    }

    /// Fails if the replica was resynchronized from scratch, or is not current.
    async fn unchanged(&self) -> Result<Stored<Record>, Error> {
        let stored = comparable(self.guests, self.vmid).await?;
        if stored.value.generation == self.record.generation {
            return Ok(stored);
        }
        Err(rejected(
            self.vmid,
            Reason::ReplicationBusy,
            "the replica was rebuilt during the comparison; retry",
        ))
    }

    /// Withdraws the replica, and returns the error for the caller.
    async fn report(&self, key: &str, offset: u64) -> Result<Error, Error> {
        let (guests, vmid) = (self.guests, self.vmid);
        let Stored { value, version } = self.unchanged().await?;
        sync::commit(guests, vmid, version, &value.next_generation(Cause::CopyReplaced, now())).await?;
        let message = format!(
            "guest {vmid}: the copies of disk {key} on nodes '{}' and '{}' differ at byte {offset}; the replica is now \
             stale, and is overwritten while the VM runs; check the storages of both nodes",
            value.primary, value.replica
        );
        guests.cluster_log(Priority::Error, message.clone()).await;
        Ok(Error::Replication { code: Code::DataLoss, reason: Reason::ReplicaDiffers, message })
    }
}
