//! Reads a whole disk over NBD, without transferring its zero ranges. Blocking.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{Read, Write},
};

use guest_core::archive::CLUSTER;

use super::nbd::{Extent, Nbd, NbdError};

/// Maximum size of one read: a multiple of the cluster size.
const CHUNK_BYTES: u64 = 1 << 20;
/// The most reads in flight. QEMU works on 16 requests of a connection at a time.
const READS_MAX: usize = 16;
/// Range of one block status query, in bytes.
const LOOK_AHEAD: u64 = 1 << 30;

/// Reads a disk with several requests in flight. `sink` gets its parts in ascending order, in whole VMA clusters except for the
/// last: the offset, the length and the data, which is empty for a zero range.
///
/// No read is in flight while `sink` runs, which may wait for a bandwidth limit or a storage. QEMU waits for the replies of its
/// exports whenever it drains a disk, so an unread one would hang a running VM.
pub fn read_all<S: Read + Write, E>(
    mut disk: Nbd<S>,
    failed: impl Fn(NbdError) -> E + Copy,
    bytes: u64,
    mut sink: impl FnMut(u64, u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    if disk.bytes() < bytes {
        return Err(failed(NbdError::Protocol("the export is smaller than the disk")));
    }
    let (mut offset, mut extents, mut spare) = (0, VecDeque::new(), Vec::<Vec<u8>>::new());
    while offset < bytes {
        if extents.is_empty() {
            let wanted = u32::try_from((bytes - offset).min(LOOK_AHEAD)).unwrap_or(u32::MAX);
            extents = disk.status(offset, wanted).map_err(failed)?;
        }
        let (mut pipeline, mut parts) = (disk.pipeline(), Vec::new());
        while offset < bytes
            && pipeline.reads() < READS_MAX
            && let Some(&first) = extents.front()
        {
            let part = next_part(first, bytes - offset);
            if !part.is_zero {
                let mut buffer = spare.pop().unwrap_or_default();
                buffer.resize(usize::try_from(part.bytes).expect("a read has at most 1 MiB"), 0);
                pipeline.start_read(offset, buffer).map_err(failed)?;
            }
            parts.push((offset, part));
            offset += part.bytes;
            consume(&mut extents, part.bytes);
        }
        // The replies come in any order.
        let mut received = BTreeMap::new();
        while let Some((start, buffer)) = pipeline.finish_read().map_err(failed)? {
            received.insert(start, buffer);
        }
        disk = pipeline.finish().map_err(failed)?;
        for (start, part) in parts {
            if part.is_zero {
                sink(start, part.bytes, &[])?;
            } else {
                let buffer = received.remove(&start).expect("every read has been received");
                sink(start, part.bytes, &buffer)?;
                spare.push(buffer);
            }
        }
    }
    disk.disconnect();
    Ok(())
}

/// The next range to read or skip, which begins with the extent `first`. The disk has `left` more bytes.
fn next_part(first: Extent, left: u64) -> Extent {
    let cluster = CLUSTER as u64;
    // Only whole clusters can be skipped.
    match first.is_zero {
        true if first.bytes >= left => Extent { bytes: left, is_zero: true },
        true if first.bytes >= cluster => Extent { bytes: first.bytes / cluster * cluster, is_zero: true },
        _ => {
            Extent { bytes: first.bytes.next_multiple_of(cluster).min(CHUNK_BYTES).min(left), is_zero: false }
        }
    }
}

/// Drops `bytes` from the front of the extent list.
fn consume(extents: &mut VecDeque<Extent>, mut bytes: u64) {
    while let Some(first) = extents.front_mut().filter(|_| bytes > 0) {
        if first.bytes > bytes {
            first.bytes -= bytes;
            return;
        }
        bytes -= first.bytes;
        extents.pop_front();
    }
}
