//! Compares the copies by the hashes of their blocks, and writes the blocks that differ.
//!
//! The replica hashes the next windows while this node reads one, so both disks are busy throughout.

use std::{
    borrow::Cow,
    ops::Range,
    os::unix::net::UnixStream,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream};
use guest_core::command_line::replication::Endpoint;
use guestd_qemu::replication::client::Bridge;
use guestd_volumes::block::nbd::Nbd;
use parking_lot::Mutex;
use quorate_daemon::client::deadline;
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;
use replication_core::{Parts, Record, baseline::Unread};
use tokio::sync::{OwnedRwLockReadGuard, mpsc};
use tokio_util::sync::CancellationToken;

use super::{
    baseline,
    blocks::{self, Algorithm},
    client,
    driver::Driver,
    peer_error, replica,
    view::View,
};
use crate::{Error, Replication, Result, error::failed};

/// The unit of a comparison.
pub const BLOCK: u64 = 1 << 20;
/// The bytes that a verification compares at once.
pub(super) const WINDOW: u64 = 256 * BLOCK;
/// A repair divides a disk into this many windows, within the two limits. This node waits for the hashes of the first.
const WINDOWS: u64 = 32;
const WINDOW_MIN: u64 = 16 * BLOCK;
const WINDOW_MAX: u64 = 1024 * BLOCK;
/// The windows that the replica hashes at once, so that its disk does not wait for the next request.
const WINDOWS_AHEAD: usize = 2;
/// How long the replica may take to hash a window.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// A connection has one write in flight, so a disk gets one more connection for each this many bytes, up to [`CONNECTIONS_MAX`].
const BYTES_PER_CONNECTION: u64 = 64 * BLOCK;
const CONNECTIONS_MAX: u64 = 4;
/// The longest sleep of the rate limit between two checks for a cancellation.
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// The limits of [`api::HashReplicaRequest`].
const BLOCK_BYTES: Range<u32> = 4096..(16 << 20) + 1;
const BLOCKS_MAX: u64 = 4096;

/// A window of the replica.
struct Hashes {
    algorithm: Algorithm,
    /// The hash of each block; `None` if it cannot be read.
    blocks: Vec<Option<Vec<u8>>>,
}

/// Hashes a window of this node's copy for the primary.
pub(super) async fn hash_replica(
    replication: &Replication,
    caller: &str,
    request: api::HashReplicaRequest,
) -> Result<api::HashReplicaResponse> {
    let registry = &replication.registry;
    let api::HashReplicaRequest { offset, length, block_bytes, blake3, .. } = request;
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
    let (mut view, cancelled) = (View::open(registry, &volume, None).await?, CancellationToken::new());
    view.unread = Parts::from_offsets(&request.unread);
    let (storage, _cancel) = (view.storage.clone(), cancelled.clone().drop_guard());
    let read = move || {
        view.scan(offset..offset + length, block, |_, _, data| match cancelled.is_cancelled() {
            true => Err(failed(vmid, "the comparison was cancelled")),
            false => Ok(data.map(|data| Algorithm::of(blake3).hash(data)).ok()),
        })
    };
    let mut response = api::HashReplicaResponse { offset, blake3, ..api::HashReplicaResponse::default() };
    for (index, hash) in (0..).zip(storage.io_as(read).await?) {
        response.unreadable.extend(hash.is_none().then_some(index));
        response.hashes.push(hash.unwrap_or_default().into());
    }
    if let Some(id) = request.export_id
        && replica::id_of(&*Driver::of(replication, vmid).export().await) != Some(id)
    {
        return Err(super::refused(vmid, &replication_core::Error::ExportEnded));
    }
    Ok(response)
}

/// A block in `unread` gets the hash of zeroes, whatever the replica has.
async fn remote_hashes(
    driver: &Driver,
    record: &Record,
    export_id: Option<u64>,
    volume: &VolumeId,
    range: Range<u64>,
    unread: &Parts,
) -> Result<Hashes> {
    if unread.covers(&range) {
        let blocks = blocks::split(range, BLOCK).map(|_| Some(Vec::new())).collect();
        return Ok(Hashes { algorithm: Algorithm::Blake3, blocks });
    }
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
        unread: unread.within(&range).to_offsets(),
        blake3: true,
    };
    let on_peer = |status| peer_error(vmid, node, status);
    let opened = client(registry, node)?.hash_replica(deadline(request, HASH_TIMEOUT)).await;
    let (mut stream, mut hashes) = (opened.map_err(on_peer)?.into_inner(), Vec::new());
    let mut algorithm = Algorithm::Blake3;
    let invalid = || failed(vmid, format!("node '{node}' has not sent the hashes of {volume}"));
    while (hashes.len() as u64) < length.div_ceil(BLOCK) {
        let message = tokio::time::timeout(HASH_TIMEOUT, stream.message()).await.map_err(|_| invalid())?;
        let expected = range.start + hashes.len() as u64 * BLOCK;
        let message =
            message.map_err(on_peer)?.filter(|message| message.offset == expected).ok_or_else(invalid)?;
        algorithm = Algorithm::of(message.blake3);
        let readable = |index| !message.unreadable.contains(&index);
        hashes.extend((0..).zip(&message.hashes).map(|(index, hash)| readable(index).then(|| hash.to_vec())));
    }
    // This node may take the same block for zeroes although it has data, so it must not depend on the replica's release.
    for (_, hash) in blocks::split(range, BLOCK).zip(&mut hashes).filter(|(block, _)| unread.covers(block)) {
        *hash = Some(Vec::new());
    }
    Ok(Hashes { algorithm, blocks: hashes })
}

async fn own_hashes(
    driver: &Driver,
    volume: &VolumeId,
    range: Range<u64>,
    algorithm: Algorithm,
) -> Result<Vec<Vec<u8>>> {
    let mut view = View::open(&driver.registry, volume, None).await?;
    let (storage, path) = (view.storage.clone(), view.path.clone());
    let hash =
        move || view.scan(range, BLOCK, |_, _, data| Ok(algorithm.hash(data.map_err(Error::file(&path))?)));
    storage.io_as(hash).await
}

/// The offsets of the blocks that differ in at most a [`WINDOW`]. A block that the VM writes meanwhile may be among them.
pub(super) async fn differences(
    driver: &Driver,
    record: &Record,
    volume: &VolumeId,
    range: Range<u64>,
) -> Result<Vec<u64>> {
    let nothing = Parts::default();
    let theirs = remote_hashes(driver, record, None, volume, range.clone(), &nothing);
    let (theirs, mut ours) =
        tokio::try_join!(theirs, own_hashes(driver, volume, range.clone(), Algorithm::Blake3))?;
    if theirs.algorithm != Algorithm::Blake3 {
        ours = own_hashes(driver, volume, range.clone(), theirs.algorithm).await?;
    }
    let compared = blocks::split(range, BLOCK).zip(ours.into_iter().zip(theirs.blocks));
    Ok(compared
        .filter(|(_, (ours, theirs))| theirs.as_ref() != Some(ours))
        .map(|(block, _)| block.start)
        .collect())
}

/// The writes of a comparison to one disk.
struct Writer {
    driver: Arc<Driver>,
    /// Each has one write in flight.
    connections: Vec<Mutex<Nbd<UnixStream>>>,
    cancelled: CancellationToken,
    /// The total size of the earlier disks, and that of all disks, in bytes.
    progress: (u64, u64),
    written: AtomicU64,
    /// The threads wait for the rate limit one after the other.
    turn: Mutex<()>,
    _reading: OwnedRwLockReadGuard<()>,
}

impl Writer {
    /// Writes the blocks of a window that differ. Returns when all are acknowledged. Blocking.
    fn repair(&self, view: &mut View, range: Range<u64>, hashes: &Hashes) -> Result<()> {
        let (path, end) = (view.path.clone(), range.end);
        view.scan(range, BLOCK, |index, block, data| {
            self.check_cancelled()?;
            let data = data.map_err(Error::file(&path))?;
            if hashes.blocks[index].as_ref().is_some_and(|hash| hashes.algorithm.has_hash(data, hash)) {
                return Ok(());
            }
            let bytes = block.end - block.start;
            self.pace(block.start, bytes)?;
            let data =
                if data.is_empty() { Cow::Owned(vec![0; bytes as usize]) } else { Cow::Borrowed(data) };
            let free = self.connections.iter().find_map(Mutex::try_lock);
            let mut connection =
                free.unwrap_or_else(|| self.connections[index % self.connections.len()].lock());
            self.written.fetch_add(bytes, Ordering::Relaxed);
            let written = connection.write(block.start, &data);
            written.map_err(|error| failed(self.driver.vmid, format!("cannot write to the replica: {error}")))
        })?;
        self.note_progress(end);
        Ok(())
    }

    /// Waits until the rate limit allows a write.
    #[expect(clippy::disallowed_methods, reason = "the rate limit of a thread without a runtime")]
    fn pace(&self, offset: u64, bytes: u64) -> Result<()> {
        let (_turn, began) = (self.turn.lock(), Instant::now());
        self.note_progress(offset);
        loop {
            self.check_cancelled()?;
            let rate = self.driver.settings.lock().bytes_per_second;
            let due = Duration::from_micros((bytes * 1_000_000).checked_div(rate).unwrap_or(0));
            match due.checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
                Some(left) => std::thread::sleep(left.min(SLEEP_MAX)),
                None => return Ok(()),
            }
        }
    }

    fn check_cancelled(&self) -> Result<()> {
        match self.cancelled.is_cancelled() {
            true => Err(failed(self.driver.vmid, "the comparison was cancelled")),
            false => Ok(()),
        }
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
    let (total, mut done, mut written) = (disks.iter().map(|disk| disk.bytes).sum(), 0, 0);
    driver.note_progress("comparing", 0, total);
    for disk in disks {
        let view = View::open(&driver.registry, &disk.volume_id.parse()?, None).await?;
        let unread = Box::pin(baseline::unread(driver, record, disk)).await?;
        written += repair_disk(driver, record, export, disk, view, unread, (done, total)).await?;
        done += disk.bytes;
    }
    driver.log(format!("compared {} MiB, of which {} MiB differed", total >> 20, written.div_ceil(1 << 20)));
    Ok(())
}

/// Makes the first `disk.bytes` of the replica's volume equal to a view, and returns the bytes that it has written. They are not
/// flushed. `progress` has the bytes of the earlier comparisons, and those of all.
pub(super) async fn repair_disk(
    driver: &Arc<Driver>,
    record: &Record,
    export: &Endpoint,
    disk: &api::ReplicaVolume,
    mut view: View,
    unread: Unread,
    progress: (u64, u64),
) -> Result<u64> {
    let (vmid, volume, cancelled) =
        (driver.vmid, disk.volume_id.parse::<VolumeId>()?, CancellationToken::new());
    let _cancel = cancelled.clone().drop_guard();
    if view.bytes < disk.bytes {
        return Err(failed(vmid, format!("{volume} is smaller than the disk {}", disk.key)));
    }
    view.unread = unread.ours;
    let window = (disk.bytes / WINDOWS).next_multiple_of(BLOCK).clamp(WINDOW_MIN, WINDOW_MAX);
    let fetch = |range: Range<u64>| async {
        Ok::<_, Error>((
            remote_hashes(driver, record, Some(export.id), &volume, range.clone(), &unread.theirs).await?,
            range,
        ))
    };
    let (sender, mut windows) = mpsc::channel(1);
    let hash = async {
        let sender = sender;
        let ranges = Vec::from_iter(blocks::split(0..disk.bytes, window));
        let mut fetched = stream::iter(ranges).map(fetch).buffered(WINDOWS_AHEAD);
        while let Some(hashes) = fetched.next().await {
            // The receiver is dropped only after a failure, which ends this too.
            let _ = sender.send(hashes?).await;
        }
        Ok::<_, Error>(())
    };
    let write = async {
        let count = (1 + disk.bytes / BYTES_PER_CONNECTION).min(CONNECTIONS_MAX);
        let opened = (0..count).map(|_| Bridge::open(export, &disk.key, &export.key_directory));
        let opened = futures_util::future::try_join_all(opened).await.map_err(|cause| failed(vmid, cause))?;
        let (_bridges, connections): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
        let mut writer = Writer {
            driver: driver.clone(),
            connections: connections.into_iter().map(Mutex::new).collect(),
            cancelled: cancelled.clone(),
            progress,
            written: AtomicU64::new(0),
            turn: Mutex::new(()),
            _reading: driver.readers.clone().read_owned().await,
        };
        let storage = view.storage.clone();
        while let Some((hashes, range)) = windows.recv().await {
            let repair = move || writer.repair(&mut view, range, &hashes).map(|()| (view, writer));
            (view, writer) = storage.io_as(repair).await?;
        }
        Ok(writer.written.into_inner())
    };
    Ok(tokio::try_join!(hash, write)?.1)
}
