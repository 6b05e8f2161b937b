//! Backs up one disk from an NBD export, and decides which chunks must be read.

use std::{os::unix::net::UnixStream, sync::mpsc, thread};

use backup_format::{
    Id,
    blob::{BlobKind, Codec},
    snapshot::is_valid_disk,
    tree::Node,
};
use parking_lot::Mutex;
use quorate_backup::{
    Disk, Error, ErrorKind, chunk_bytes,
    operation::{Changes, DiskReport, DiskSource, Export},
};
use quorate_nbd::{Nbd, NbdError, Pipeline};

use crate::{
    Result,
    audit::is_audited,
    contents::{IMAGE, Image},
    job::Meter,
    packer::Packer,
    parallel,
    repository::is_loss,
    storage::Stored,
};

/// The range of one query of the block status.
const STATUS_BYTES: u64 = 1 << 30;
/// The bytes of the reads in flight.
const WINDOW_BYTES: u32 = 8 << 20;

pub(crate) fn disk_error(name: &str) -> impl Fn(NbdError) -> Error + Copy {
    move |error| match error {
        NbdError::Io(cause) => {
            ErrorKind::Disk.error(format!("disk {name}: the NBD connection failed: {cause}"))
        }
        error => ErrorKind::Disk.error(format!("disk {name}: {error}")),
    }
}

/// Connects to an export that has at least so many bytes.
pub(crate) fn connect(name: &str, export: &Export, bytes: u64) -> Result<Nbd<UnixStream>> {
    let nbd = Nbd::connect(&export.socket, &export.name).map_err(disk_error(name))?;
    if nbd.bytes() < bytes {
        return Err(ErrorKind::Disk
            .error(format!("disk {name} has {bytes} bytes, but its volume only {}", nbd.bytes())));
    }
    Ok(nbd)
}

/// The earlier backup to which a bitmap relates.
struct Parent {
    image: Image,
    /// Whether each chunk has been written since.
    dirty: Vec<bool>,
    time: i64,
}

/// Returns the disk's entry for the snapshot, its directory, and a report.
pub(crate) fn save_disk(
    packer: &Packer,
    meter: &Meter,
    source: &DiskSource,
    earlier: &[Stored],
    time: i64,
) -> Result<(Disk, Id, DiskReport)> {
    let (name, job) = (&source.name, &packer.repository.job);
    let parent = find_parent(packer, source, earlier)?;
    let mut report =
        DiskReport { name: name.clone(), full_read: parent.as_ref().err().cloned(), ..DiskReport::default() };
    if let Some(reason) = &report.full_read {
        job.log(format!("{name}: reading the whole disk, because {reason}"));
    }
    let parent = parent.ok();
    let disk = describe(source, parent.as_ref(), earlier);
    let mut image = Image { bytes: disk.bytes, chunk_bytes: disk.chunk_bytes.into(), chunks: Vec::new() };
    image.chunks = vec![Id::default(); image.bytes.div_ceil(image.chunk_bytes) as usize];
    let count = image.chunks.len();

    let mut nbd = connect(name, &source.export, source.bytes)?;
    let has_data = allocation(&mut nbd, &image, meter, name)?;
    // Only the last chunk can have another length.
    let (mut codec, mut zeros) = (Codec::new(&packer.repository.key), None);
    let (mut to_read, mut reused) = (Vec::new(), Vec::new());
    for (number, has_data) in has_data.into_iter().enumerate() {
        let length = image.length(number);
        let reusable = parent.as_ref().filter(|parent| {
            !parent.dirty[number]
                && !is_audited(number, count, parent.time..time)
                && packer.index.contains(BlobKind::Data, &parent.image.chunks[number])
        });
        image.chunks[number] = match (has_data, reusable, zeros) {
            (false, _, Some((known, id))) if known == length => id,
            (false, ..) => zeros.insert((length, packer.add(&mut codec, &vec![0; length])?)).1,
            (true, Some(parent), _) => {
                reused.push(number);
                parent.image.chunks[number]
            }
            (true, None, _) => {
                to_read.push(number);
                continue;
            }
        };
        meter.advance(length as u64);
    }
    let mut reader = Reader { pipeline: nbd.pipeline(), packer, meter, name };
    report.read_bytes = reader.read(&mut image, &to_read)?;
    if let Some(parent) = parent
        && let Some(number) =
            (0..count).find(|&it| !parent.dirty[it] && parent.image.chunks[it] != image.chunks[it])
    {
        let reason = format!("its bitmap has missed a write at offset {}", image.offset(number));
        job.warn(format!(
            "{name}: reading the whole disk, because {reason}; earlier backups may lack that write"
        ));
        (report.full_read, report.bitmap_was_wrong) = (Some(reason), true);
        report.read_bytes += reader.read(&mut image, &reused)?;
    }
    reader.pipeline.finish().map_err(disk_error(name))?.disconnect();
    // With a constant time, an unchanged disk has an unchanged directory, which is not stored again.
    let tree = packer.add_tree(vec![Node::file(IMAGE, 0, image.bytes, image.chunks)])?;
    Ok((disk, tree, report))
}

/// The parent, or the reason why there is none.
fn find_parent(packer: &Packer, source: &DiskSource, earlier: &[Stored]) -> Result<Result<Parent, String>> {
    let (since, ranges) = match &source.changes {
        Changes::Unknown(reason) => return Ok(Err(reason.clone())),
        Changes::Ranges { since, ranges } => (since, ranges),
    };
    let mut disks =
        earlier.iter().flat_map(|it| it.snapshot.disks.iter().map(move |disk| (&it.snapshot, disk)));
    let mut next = || disks.find(|(_, disk)| disk.token.as_ref() == Some(since));
    let (snapshot, disk) = match (next(), next()) {
        (None, _) => return Ok(Err("the backup from which its bitmap counts no longer exists".to_owned())),
        (Some(_), Some(_)) => return Ok(Err("several backups have the token of its bitmap".to_owned())),
        (Some((_, disk)), None) if disk.bytes != source.bytes => {
            return Ok(Err("its size has changed".to_owned()));
        }
        (Some(parent), None) => parent,
    };
    let image = match Image::load(packer.repository, packer.index, snapshot, disk) {
        Err(error) if is_loss(&error) => {
            return Ok(Err(format!("the previous backup is unreadable ({error})")));
        }
        result => result?,
    };
    let mut dirty = vec![false; image.chunks.len()];
    for (offset, length) in ranges {
        dirty[image.touched(*offset, *length)].fill(true);
    }
    Ok(Ok(Parent { image, dirty, time: snapshot.time }))
}

/// A disk keeps its chunk size, because chunks of another size share nothing with the earlier ones.
fn describe(source: &DiskSource, parent: Option<&Parent>, earlier: &[Stored]) -> Disk {
    let last =
        earlier.iter().rev().flat_map(|stored| &stored.snapshot.disks).find(|disk| disk.name == source.name);
    let kept = parent.map(|parent| parent.image.chunk_bytes as u32).or(last.map(|disk| disk.chunk_bytes));
    let DiskSource { name, volume, bytes, token, .. } = source.clone();
    let fresh = Disk { name, volume, bytes, chunk_bytes: chunk_bytes(bytes), token };
    // After growing to several times its size, a disk's list would take too much memory.
    let kept = kept.filter(|kept| parent.is_some() || kept * 2 >= fresh.chunk_bytes);
    kept.map(|chunk_bytes| Disk { chunk_bytes, ..fresh.clone() }).filter(is_valid_disk).unwrap_or(fresh)
}

/// Whether each chunk may hold anything but zeros.
fn allocation(nbd: &mut Nbd<UnixStream>, image: &Image, meter: &Meter, name: &str) -> Result<Vec<bool>> {
    let (mut has_data, mut offset) = (vec![false; image.chunks.len()], 0);
    while offset < image.bytes {
        meter.admit(0)?;
        let wanted = (nbd.bytes() - offset).min(STATUS_BYTES) as u32;
        for extent in nbd.status(offset, wanted).map_err(disk_error(name))? {
            if !extent.is_zero {
                has_data[image.touched(offset, extent.bytes)].fill(true);
            }
            offset += extent.bytes;
        }
    }
    Ok(has_data)
}

/// Reads chunks on one thread, and stores them on several.
struct Reader<'a> {
    pipeline: Pipeline<UnixStream>,
    packer: &'a Packer<'a>,
    meter: &'a Meter<'a>,
    name: &'a str,
}

impl Reader<'_> {
    /// Sets the IDs of these chunks, and returns their size.
    fn read(&mut self, image: &mut Image, numbers: &[usize]) -> Result<u64> {
        let (packer, meter, failed) = (self.packer, self.meter, disk_error(self.name));
        let (found, spare) = (Mutex::new(Vec::with_capacity(numbers.len())), Mutex::new(Vec::new()));
        let depth = (u64::from(WINDOW_BYTES) / image.chunk_bytes).max(4) as usize;
        let (sender, receiver) = mpsc::sync_channel::<(u64, Vec<u8>)>(depth);
        let store = || {
            let new_codec = || Codec::new(&packer.repository.key);
            parallel::for_each(
                parallel::workers(),
                receiver.into_iter(),
                new_codec,
                |codec, (offset, chunk)| {
                    let id = packer.add(codec, &chunk)?;
                    found.lock().push(((offset / image.chunk_bytes) as usize, id));
                    meter.advance(chunk.len() as u64);
                    spare.lock().push(chunk);
                    Ok(())
                },
            )
        };
        let mut fetch = |sender: mpsc::SyncSender<_>| -> Result<()> {
            // QEMU waits for its replies when it drains a disk. So nothing waits for the limit or the target while one is unread.
            for batch in numbers.chunks(depth) {
                for &number in batch {
                    meter.admit(image.length(number) as u64)?;
                }
                for &number in batch {
                    let mut buffer = spare.lock().pop().unwrap_or_default();
                    buffer.resize(image.length(number), 0);
                    self.pipeline.start_read(image.offset(number), buffer).map_err(failed)?;
                }
                let mut received = Vec::with_capacity(batch.len());
                while let Some(chunk) = self.pipeline.finish_read().map_err(failed)? {
                    received.push(chunk);
                }
                // Sending fails only if storing has failed.
                if received.into_iter().any(|chunk| sender.send(chunk).is_err()) {
                    break;
                }
            }
            Ok(())
        };
        thread::scope(|scope| {
            let storing = scope.spawn(store);
            let fetched = fetch(sender);
            storing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(fetched)
        })?;
        let found = found.into_inner();
        assert_eq!(found.len(), numbers.len(), "every chunk has been stored");
        for (number, id) in found {
            image.chunks[number] = id;
        }
        Ok(numbers.iter().map(|number| image.length(*number) as u64).sum())
    }
}
