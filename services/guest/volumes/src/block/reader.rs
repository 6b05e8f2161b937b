//! Reads a whole disk over NBD, without transferring its zero ranges. Blocking.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{Read, Write},
};

use guest_core::archive::CLUSTER;

use super::nbd::{Extent, Nbd, NbdError};

/// Maximum size of one read: a multiple of the cluster size.
const CHUNK_BYTES: u64 = 1 << 20;
/// The most reads that are ahead of the sink. QEMU works on 16 requests of a connection at a time.
const READS_MAX: usize = 16;
/// Range of one block status query, in bytes.
const LOOK_AHEAD: u64 = 1 << 30;

/// Reads a disk with several requests in flight. `sink` gets its parts in ascending order, in whole VMA clusters except for the
/// last: the offset, the length and the data, which is empty for a zero range.
pub fn read_all<S: Read + Write, E>(
    mut disk: Nbd<S>,
    failed: impl Fn(NbdError) -> E + Copy,
    bytes: u64,
    mut sink: impl FnMut(u64, u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    if disk.bytes() < bytes {
        return Err(failed(NbdError::Protocol("the export is smaller than the disk")));
    }
    let (mut offset, mut spare) = (0, vec![Vec::<u8>::new(); READS_MAX]);
    while offset < bytes {
        let wanted = u32::try_from((bytes - offset).min(LOOK_AHEAD)).unwrap_or(u32::MAX);
        let mut extents = disk.status(offset, wanted).map_err(failed)?;
        let (mut pipeline, mut parts, mut received) = (disk.pipeline(), VecDeque::new(), BTreeMap::new());
        loop {
            while offset < bytes
                && !spare.is_empty()
                && let Some(&first) = extents.front()
            {
                let part = next_part(first, bytes - offset);
                if !part.is_zero {
                    let mut buffer = spare.pop().unwrap_or_default();
                    buffer.resize(usize::try_from(part.bytes).expect("a read has at most 1 MiB"), 0);
                    pipeline.start_read(offset, buffer).map_err(failed)?;
                }
                parts.push_back((offset, part));
                offset += part.bytes;
                consume(&mut extents, part.bytes);
            }
            let Some((start, part)) = parts.pop_front() else { break };
            if part.is_zero {
                sink(start, part.bytes, &[])?;
                continue;
            }
            // The replies come in any order.
            let buffer: Vec<u8> = loop {
                if let Some(buffer) = received.remove(&start) {
                    break buffer;
                }
                let (at, buffer) = pipeline.finish_read().map_err(failed)?.expect("this part is in flight");
                received.insert(at, buffer);
            };
            sink(start, part.bytes, &buffer)?;
            spare.push(buffer);
        }
        disk = pipeline.finish().map_err(failed)?;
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
