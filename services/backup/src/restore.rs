//! Restores disks into NBD exports. Neighbours in a pack are loaded with one request, by several threads.

use std::{ops::Range, os::unix::net::UnixStream};

use backup_format::{
    blob::{BlobKind, Codec},
    index::Location,
};
use parking_lot::Mutex;
use quorate_backup::{
    Event,
    operation::{DiskTarget, Restore},
};
use quorate_nbd::{NbdError, Pipeline};

use crate::{
    Result,
    contents::{Contents, Image},
    job::Meter,
    parallel,
    repository::is_loss,
    save_disk::{connect, disk_error},
    storage::Storage,
};

/// The most bytes of one request, unless a single blob has more.
const BATCH_BYTES: u64 = 4 << 20;
/// The most unwanted bytes between two blobs of one request.
const GAP_BYTES: u64 = 256 << 10;
/// The unit in which zeros are skipped: the smallest chunk of a thin pool.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// The most bytes of one request to write zeros, which a device without support for it must finish in time.
const ZEROING_BYTES: u64 = 32 << 20;

/// The location of a chunk, with its number in the image.
type Wanted<'a> = (&'a Location, usize);

pub(crate) fn restore(storage: &Storage, restore: &Restore) -> Result<()> {
    let contents = Contents::open(storage, &restore.backup)?;
    let is_wanted = |name: &String| restore.disks.iter().any(|target| target.name == *name);
    let total =
        contents.snapshot.disks.iter().filter(|disk| is_wanted(&disk.name)).map(|disk| disk.bytes).sum();
    let meter = Meter::new(storage.job(), total, restore.rate);
    for target in &restore.disks {
        restore_disk(&contents, &meter, target)?;
        storage.job().emit(Event::DiskDone(target.name.clone()));
    }
    Ok(())
}

fn restore_disk(contents: &Contents, meter: &Meter, target: &DiskTarget) -> Result<()> {
    let (repository, failed) = (&contents.repository, disk_error(&target.name));
    let image = &contents.image(&target.name)?;
    let is_zero = image.zero_chunks();
    let mut wanted: Vec<Wanted> = Vec::new();
    for (number, id) in image.chunks.iter().enumerate() {
        match contents.index.find(BlobKind::Data, id).first() {
            _ if is_zero[number] => meter.advance(image.length(number) as u64),
            Some(location) => wanted.push((location, number)),
            None => drop(contents.chunk(image, &mut Codec::new(&repository.key), number)?),
        }
    }
    wanted.sort_unstable_by_key(|(location, number)| (location.pack, location.blob.offset, *number));
    let mut batches = batches(&wanted);
    // Nearly ascending offsets keep a hard disk fast, and a qcow2 image in order.
    batches.sort_unstable_by_key(|batch| batch[0].1);

    let nbd = connect(&target.name, &target.export, image.bytes)?;
    let (export_bytes, mut pipeline) = (nbd.bytes(), nbd.pipeline());
    if !target.is_zeroed {
        for range in zero_ranges(image, &is_zero).chain(std::iter::once(image.bytes..export_bytes)) {
            for offset in range.clone().step_by(ZEROING_BYTES as usize) {
                meter.admit(0)?;
                pipeline
                    .start_zeroing(offset, (range.end - offset).min(ZEROING_BYTES) as u32)
                    .map_err(failed)?;
            }
        }
    }
    // After a failure the connection is out of step, so the other threads must not use it.
    let output = Mutex::new(Ok(pipeline));
    let write = |number: usize, chunk: &[u8]| -> Result<()> {
        contents.verify_length(image, number, chunk)?;
        meter.admit(chunk.len() as u64)?;
        let mut output = output.lock();
        let pipeline = output.as_mut().map_err(|error: &mut quorate_backup::Error| error.clone())?;
        if let Err(error) =
            write_chunk(pipeline, image.offset(number), chunk, target.is_zeroed).map_err(failed)
        {
            *output = Err(error.clone());
            return Err(error);
        }
        meter.advance(chunk.len() as u64);
        Ok(())
    };
    parallel::for_each(
        parallel::workers(),
        batches.into_iter(),
        || Codec::new(&repository.key),
        |codec, batch| {
            let (first, end) = (batch[0].0, batch.iter().map(|(location, _)| location.blob.end()).max());
            let stored = match repository.pack_range(
                contents.index.pack(first.pack),
                first.blob.offset,
                end.unwrap_or(0),
            ) {
                Err(error) if is_loss(&error) => None,
                result => Some(result?),
            };
            for same in batch.chunk_by(|left, right| left.0.blob == right.0.blob) {
                let (blob, other_copy) = (&same[0].0.blob, &mut Vec::new());
                let start = (blob.offset - first.blob.offset) as usize;
                let chunk = match stored
                    .as_ref()
                    .map(|it| codec.decode(blob, &it[start..][..blob.length as usize]))
                {
                    Some(Ok(chunk)) => chunk,
                    // This tries every copy, and explains the failure.
                    _ => {
                        *other_copy = contents.chunk(image, codec, same[0].1)?;
                        other_copy
                    }
                };
                same.iter().try_for_each(|(_, number)| write(*number, chunk))?;
            }
            Ok(())
        },
    )?;
    let mut nbd = output.into_inner()?.finish().map_err(failed)?;
    nbd.flush().map_err(failed)?;
    nbd.disconnect();
    Ok(())
}

/// Splits a list that is sorted by location into requests.
fn batches<'a>(mut wanted: &'a [Wanted<'a>]) -> Vec<&'a [Wanted<'a>]> {
    let mut batches = Vec::new();
    while let Some((first, _)) = wanted.first() {
        let fits = |[(previous, _), (next, _)]: &[Wanted; 2]| {
            next.pack == first.pack
                && u64::from(next.blob.offset) <= previous.blob.end() + GAP_BYTES
                && (next.blob == previous.blob
                    || next.blob.end() <= u64::from(first.blob.offset) + BATCH_BYTES)
        };
        let (batch, rest) = wanted.split_at(1 + wanted.array_windows().take_while(|pair| fits(pair)).count());
        batches.push(batch);
        wanted = rest;
    }
    batches
}

/// The runs of chunks that hold only zeros.
fn zero_ranges(image: &Image, is_zero: &[bool]) -> impl Iterator<Item = Range<u64>> {
    let mut number = 0;
    is_zero.chunk_by(bool::eq).filter_map(move |run| {
        number += run.len();
        run[0].then(|| image.offset(number - run.len())..image.offset(number).min(image.bytes))
    })
}

fn write_chunk(
    pipeline: &mut Pipeline<UnixStream>,
    offset: u64,
    chunk: &[u8],
    is_zeroed: bool,
) -> Result<(), NbdError> {
    let mut start = 0;
    for (block, at) in chunk.chunks(ZEROS.len()).zip((0..).step_by(ZEROS.len())) {
        if is_zeroed && *block == ZEROS[..block.len()] {
            if start < at {
                pipeline.start_write(offset + start as u64, &chunk[start..at])?;
            }
            start = at + block.len();
        }
    }
    if start < chunk.len() { pipeline.start_write(offset + start as u64, &chunk[start..]) } else { Ok(()) }
}
