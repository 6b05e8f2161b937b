//! Compares the copies by the hashes of their blocks, one window at a time, and writes the blocks that differ.

use std::{
    ops::Range,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use guest_core::command_line::replication::Endpoint;
use guestd_qemu::replication::client::Bridge;
use guestd_volumes::block::nbd::Nbd;
use quorate_daemon::client::deadline;
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use replication_core::Record;
use tokio_util::sync::CancellationToken;

use super::{
    blocks::{self, Reader},
    client,
    driver::Driver,
    peer_error, replica,
};
use crate::{Error, Replication, Result, error::failed};

/// The unit of a comparison.
pub(super) const BLOCK: u64 = 1 << 20;
/// The bytes whose hashes are in memory at once.
pub(super) const WINDOW: u64 = 256 * BLOCK;
/// How long the replica may take to hash a window.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// The blocks that are read ahead for each connection.
const QUEUE: usize = 1;
/// A connection has one write in flight, so a disk gets one more connection for each this many bytes, up to [`CONNECTIONS_MAX`].
const BYTES_PER_CONNECTION: u64 = 64 * BLOCK;
const CONNECTIONS_MAX: u64 = 4;
/// The longest sleep of the rate limit between two checks for a cancellation.
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// The limits of [`api::HashReplicaRequest`].
const BLOCK_BYTES: Range<u32> = 4096..(16 << 20) + 1;
const BLOCKS_MAX: u64 = 4096;

/// The hash of each block on the replica; `None` if it cannot be read.
type Hashes = Vec<Option<Vec<u8>>>;

/// Hashes a window of this node's copy for the primary.
pub(super) async fn hash_replica(
    replication: &Replication,
    caller: &str,
    request: api::HashReplicaRequest,
) -> Result<api::HashReplicaResponse> {
    let registry = &replication.registry;
    let api::HashReplicaRequest { offset, length, block_bytes, .. } = request;
    let (vmid, block) = (Vmid::try_from(request.vmid)?, u64::from(block_bytes));
    let is_valid = BLOCK_BYTES.contains(&block_bytes)
        && block.is_power_of_two()
        && offset.is_multiple_of(block)
        && length <= BLOCKS_MAX * block
        && offset < 1 << 62;
    if !is_valid {
        let description = format!("expected at most {BLOCKS_MAX} aligned blocks of 4 KiB to 16 MiB");
        return Err(quorate_daemon::status::invalid_field("length", description).into());
    }
    let record = replica::authorize(registry, vmid, caller, request.generation).await?;
    let volume = replica::check_owned(registry, vmid, &record, &request.volume_id).await?;
    let (storage, image) = registry.volumes.open_volume(&volume).await?;
    let read = move || {
        let mut reader = Reader::open(&image.path, block).map_err(Error::file(&image.path))?;
        let mut response = api::HashReplicaResponse { offset, ..api::HashReplicaResponse::default() };
        for (index, range) in (0..).zip(blocks::split(offset..offset + length, block)) {
            let hash = reader.read(&range).map(blocks::hash);
            response.unreadable.extend(hash.is_err().then_some(index));
            response.hashes.push(hash.unwrap_or_default().into());
        }
        Ok::<_, Error>(response)
    };
    let response = storage.io_as(read).await?;
    if let Some(id) = request.export_id
        && replica::id_of(&*Driver::of(replication, vmid).export().await) != Some(id)
    {
        return Err(super::refused(vmid, &replication_core::Error::ExportEnded));
    }
    Ok(response)
}

async fn remote_hashes(
    driver: &Driver,
    record: &Record,
    export_id: Option<u64>,
    volume: &VolumeId,
    range: Range<u64>,
) -> Result<Hashes> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let (node, length) = (&record.replica, range.end - range.start);
    let request = api::HashReplicaRequest {
        vmid: vmid.get(),
        generation: record.generation,
        export_id,
        volume_id: volume.to_string(),
        offset: range.start,
        length,
        block_bytes: BLOCK as u32,
    };
    let on_peer = |status| peer_error(vmid, node, status);
    let opened = client(registry, node)?.hash_replica(deadline(request, HASH_TIMEOUT)).await;
    let (mut stream, mut hashes) = (opened.map_err(on_peer)?.into_inner(), Hashes::new());
    let invalid = || failed(vmid, format!("node '{node}' has not sent the hashes of {volume}"));
    while (hashes.len() as u64) < length.div_ceil(BLOCK) {
        let message = tokio::time::timeout(HASH_TIMEOUT, stream.message()).await.map_err(|_| invalid())?;
        let expected = range.start + hashes.len() as u64 * BLOCK;
        let message =
            message.map_err(on_peer)?.filter(|message| message.offset == expected).ok_or_else(invalid)?;
        let readable = |index| !message.unreadable.contains(&index);
        hashes.extend((0..).zip(&message.hashes).map(|(index, hash)| readable(index).then(|| hash.to_vec())));
    }
    Ok(hashes)
}

/// Passes each block of a window that differs to `found`, with its data, which is empty for a hole. Blocking.
fn scan(
    path: &Path,
    range: Range<u64>,
    hashes: &Hashes,
    mut found: impl FnMut(Range<u64>, &[u8]) -> bool,
) -> Result<()> {
    let mut reader = Reader::open(path, BLOCK).map_err(Error::file(path))?;
    for (block, theirs) in blocks::split(range, BLOCK).zip(hashes) {
        let data = reader.read(&block).map_err(Error::file(path))?;
        if !theirs.as_ref().is_some_and(|hash| blocks::has_hash(data, hash)) && !found(block, data) {
            break;
        }
    }
    Ok(())
}

/// The offsets of the blocks that differ in at most a [`WINDOW`]. A block that the VM writes meanwhile may be among them.
pub(super) async fn differences(
    driver: &Driver,
    record: &Record,
    volume: &VolumeId,
    range: Range<u64>,
) -> Result<Vec<u64>> {
    let hashes = remote_hashes(driver, record, None, volume, range.clone()).await?;
    let (storage, image) = driver.registry.volumes.open_volume(volume).await?;
    let compare = move || {
        let mut offsets = Vec::new();
        let note = |block: Range<u64>, _: &[u8]| {
            offsets.push(block.start);
            true
        };
        scan(&image.path, range, &hashes, note).map(|()| offsets)
    };
    storage.io_as(compare).await
}

/// The writes of a comparison to one disk.
struct Writer {
    driver: Arc<Driver>,
    path: PathBuf,
    connections: Vec<Nbd<UnixStream>>,
    cancelled: CancellationToken,
    /// The total size of the earlier disks, and that of all disks, in bytes.
    progress: (u64, u64),
    written: u64,
}

impl Writer {
    /// Writes the blocks of a window that differ, while the next ones are read. Returns when all are acknowledged. Blocking.
    fn repair(&mut self, range: Range<u64>, hashes: &Hashes) -> Result<()> {
        let (vmid, path, end) = (self.driver.vmid, self.path.clone(), range.end);
        let mut connections = std::mem::take(&mut self.connections);
        std::thread::scope(|scope| {
            let (mut senders, mut threads) = (Vec::new(), Vec::new());
            for connection in &mut connections {
                let (sender, receiver) = mpsc::sync_channel::<(u64, Vec<u8>)>(QUEUE);
                senders.push(sender);
                threads.push(scope.spawn(move || {
                    receiver.into_iter().try_for_each(|(offset, data)| connection.write(offset, &data))
                }));
            }
            let (mut paced, mut count) = (Ok(()), 0);
            let scanned = scan(&path, range, hashes, |block, data| {
                let (began, bytes) = (Instant::now(), block.end - block.start);
                let mut data = data.to_vec();
                data.resize(bytes as usize, 0);
                count += 1;
                // A send fails only after a failed write, which its thread returns.
                senders[count % senders.len()].send((block.start, data)).is_ok() && {
                    paced = self.pace(block.start, bytes, began);
                    paced.is_ok()
                }
            });
            drop(senders);
            for thread in threads {
                let written = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                written.map_err(|error| failed(vmid, format!("cannot write to the replica: {error}")))?;
            }
            paced.and(scanned)
        })?;
        self.connections = connections;
        self.note_progress(end);
        Ok(())
    }

    /// Counts a write that was queued at `began`, and waits until the rate limit allows the next.
    #[expect(clippy::disallowed_methods, reason = "the rate limit of a thread without a runtime")]
    fn pace(&mut self, offset: u64, bytes: u64, began: Instant) -> Result<()> {
        self.written += bytes;
        self.note_progress(offset);
        while !self.cancelled.is_cancelled() {
            let rate = self.driver.settings.lock().bytes_per_second;
            let due = Duration::from_micros((bytes * 1_000_000).checked_div(rate).unwrap_or(0));
            match due.checked_sub(began.elapsed()) {
                Some(left) => std::thread::sleep(left.min(SLEEP_MAX)),
                None => return Ok(()),
            }
        }
        Err(failed(self.driver.vmid, "the comparison was cancelled"))
    }

    fn note_progress(&self, offset: u64) {
        if !self.cancelled.is_cancelled() {
            self.driver.note_progress("comparing", self.progress.0 + offset, self.progress.1);
        }
    }
}

/// Makes the replica equal to this node's copy, except for the blocks that the VM writes meanwhile.
pub(super) async fn repair(
    driver: &Arc<Driver>,
    record: &Record,
    export: &Endpoint,
    disks: &[api::ReplicaVolume],
) -> Result<()> {
    let (vmid, cancelled) = (driver.vmid, CancellationToken::new());
    let _cancel = cancelled.clone().drop_guard();
    let (total, mut done, mut written) = (disks.iter().map(|disk| disk.bytes).sum(), 0, 0);
    driver.note_progress("comparing", 0, total);
    for disk in disks {
        let volume: VolumeId = disk.volume_id.parse()?;
        let (storage, image) = driver.registry.volumes.open_volume(&volume).await?;
        let count = (1 + disk.bytes / BYTES_PER_CONNECTION).min(CONNECTIONS_MAX);
        let opened = (0..count).map(|_| Bridge::open(export, &disk.key, &export.key_directory));
        let opened = futures_util::future::try_join_all(opened).await.map_err(|cause| failed(vmid, cause))?;
        let (_bridges, connections): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
        let mut writer = Writer {
            driver: driver.clone(),
            path: image.path,
            connections,
            cancelled: cancelled.clone(),
            progress: (done, total),
            written: 0,
        };
        let window = |start: u64| start.min(disk.bytes)..disk.bytes.min(start + WINDOW);
        let fetch = |start| remote_hashes(driver, record, Some(export.id), &volume, window(start));
        let (mut start, mut hashes) = (0, fetch(0).await?);
        while start < disk.bytes {
            let range = window(start);
            let repaired = storage.io_as(move || writer.repair(range, &hashes).map(|()| writer));
            start += WINDOW;
            let next = fetch(start);
            let next = async move { if start < disk.bytes { next.await } else { Ok(Hashes::new()) } };
            (writer, hashes) = tokio::try_join!(repaired, next)?;
        }
        (done, written) = (done + disk.bytes, written + writer.written);
    }
    driver.log(format!("compared {} MiB, of which {} MiB differed", total >> 20, written.div_ceil(1 << 20)));
    Ok(())
}
