//! `pvesr verify`: compares the two copies of a VM's disks.
//!
//! The nodes read at different moments, so a block that the guest writes meanwhile seems to differ. Such blocks are compared
//! again, and only one that still differs while the VM is paused counts.

use std::{ops::Range, sync::Arc, time::Duration};

use guestd_registry::{Caller, Intent, Registry, task::ProgressSink};
use quorate_client::Priority;
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::{VolumeId, drive::Slot},
    replication::{
        JobId,
        sync::{Cause, Record, State},
    },
};
use quorate_types::{Reason, Vmid};
use tonic::Code;

use super::{check_primary, snapshot::has_failed_request};
use crate::{
    Error, Replication, Result,
    error::rejected,
    store::{self, Read, Stored},
    sync::{
        self,
        compare::{self, BLOCK, WINDOW},
        driver::Driver,
    },
};

/// Comparisons of a block before the VM is paused for it.
const PASSES: usize = 3;
/// The blocks that are compared in one pause, and its longest duration.
const PAUSE_BLOCKS: usize = 8;
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// Compares the copies, and returns the number of compared bytes. A difference makes the replica stale.
pub(crate) async fn verify(replication: &Replication, id: JobId, progress: &ProgressSink) -> Result<u64> {
    let (registry, vmid) = (&replication.registry, id.vmid);
    let loaded = registry.load_latest_vm_config(vmid).await?;
    loaded.admit(Intent::Control, Caller::USER)?;
    let record = comparable(registry, vmid).await?.value;
    let (verifier, mut total) = (Verifier { driver: Driver::of(replication, vmid), record: &record }, 0);
    let selection = store::selection(registry, vmid, &loaded.config).await?;
    // The copies of the UEFI variables and the TPM's state may differ in bytes that are not in use.
    for disk in selection.volumes.iter().filter(|disk| Slot::of(&disk.key).is_some()) {
        let bytes = registry.volumes.volume(&disk.volume).await?.virtual_bytes;
        progress.log(format!("{}: comparing {bytes} bytes with node '{}'", disk.key, record.replica));
        for start in (0..bytes.div_ceil(WINDOW)).map(|window| window * WINDOW) {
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
async fn comparable(registry: &Registry, vmid: Vmid) -> Result<Stored<Record>> {
    let not_current = |cause: String| rejected(vmid, Reason::ReplicaNotCurrent, cause);
    let stored = store::sync_record(registry, vmid, Read::Latest).await?;
    let stored = stored.ok_or_else(|| not_current("it has no synchronous replica".to_owned()))?;
    check_primary(registry, vmid, &stored.value)?;
    if stored.value.state != State::Current {
        let state = stored.value.state;
        return Err(not_current(format!("the replica is {state}; verify it when it is current")));
    }
    if !stored.value.is_clean && !registry.is_running(vmid) {
        let cause =
            "the VM did not stop cleanly, so the copies may differ in unfinished writes; start it first";
        return Err(not_current(cause.to_owned()));
    }
    Ok(stored)
}

struct Verifier<'a> {
    driver: Arc<Driver>,
    record: &'a Record,
}

impl Verifier<'_> {
    /// The offset of a block in `range` that differs.
    async fn window(&self, volume: &VolumeId, range: Range<u64>) -> Result<Option<u64>> {
        let end = range.end;
        let mut suspects = compare::differences(&self.driver, self.record, volume, range).await?;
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

    async fn still_different(&self, volume: &VolumeId, blocks: &[u64], end: u64) -> Result<Vec<u64>> {
        let mut left = Vec::new();
        for run in blocks.chunk_by(|block, next| block + BLOCK == *next) {
            let range = run[0]..end.min(run[run.len() - 1] + BLOCK);
            left.extend(compare::differences(&self.driver, self.record, volume, range).await?);
        }
        Ok(left)
    }

    /// Compares blocks while nothing writes. The guest lock keeps a stopped VM from starting, and a paused one from resuming.
    async fn at_rest(&self, volume: &VolumeId, blocks: &[u64], end: u64) -> Result<Vec<u64>> {
        let (registry, vmid) = (&self.driver.registry, self.driver.vmid);
        let _guest_lock = registry.lock_guest(vmid).await;
        // A migration or a backup pauses and resumes the VM without the guest lock.
        registry.load_latest_vm_config(vmid).await?.admit(Intent::Control, Caller::USER)?;
        self.unchanged().await?;
        let Some(vm) = registry.vm(vmid) else { return self.still_different(volume, blocks, end).await };
        // The lock keeps the driver from changing the VM. A stalled replica is still disconnected.
        let _machine = self.driver.machine.lock().await;
        let busy = |cause: &str| rejected(vmid, Reason::ReplicationBusy, format!("{cause}; retry"));
        vm.while_paused(async {
            let left = tokio::time::timeout(PAUSE_MAX, self.still_different(volume, blocks, end)).await;
            let left = left.map_err(|_| busy("the copies were not compared within a short pause"))??;
            if has_failed_request(&vm).await? { Err(busy("a write of the VM has failed")) } else { Ok(left) }
        })
        .await
    }

    /// Fails if the replica was resynchronized from scratch, or is not current.
    async fn unchanged(&self) -> Result<Stored<Record>> {
        let stored = comparable(&self.driver.registry, self.driver.vmid).await?;
        if stored.value.generation == self.record.generation {
            return Ok(stored);
        }
        let cause = "the replica was rebuilt during the comparison; retry";
        Err(rejected(self.driver.vmid, Reason::ReplicationBusy, cause))
    }

    /// Withdraws the replica, and returns the error for the caller.
    async fn report(&self, key: &str, offset: u64) -> Result<Error> {
        let (registry, vmid) = (&self.driver.registry, self.driver.vmid);
        let Stored { value, version } = self.unchanged().await?;
        sync::commit(registry, vmid, version, &value.next_generation(Cause::CopyReplaced, now())).await?;
        let message = format!(
            "guest {vmid}: the copies of disk {key} on nodes '{}' and '{}' differ at byte {offset}; the replica is now \
             stale, and is overwritten; check the storages of both nodes",
            value.primary, value.replica
        );
        registry.cluster_log(Priority::Error, message.clone()).await;
        Ok(Error::new(Code::DataLoss, Reason::ReplicaDiffers, message))
    }
}
