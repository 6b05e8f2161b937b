//! Reads a whole disk over NBD, without transferring its zero ranges. Blocking.

use std::io::{Read, Write};

use guest_core::archive::CLUSTER;

use super::nbd::{Extent, Nbd, NbdError};

/// Maximum size of one read: a multiple of the cluster size.
const CHUNK_BYTES: u64 = 1 << 20;
/// Range of one block status query, in bytes.
const LOOK_AHEAD: u64 = 1 << 30;

/// Reads a disk sequentially, in whole VMA clusters except for the last. `sink` gets the offset, the length and the data, which
/// is empty for a zero range.
pub fn read_all<S: Read + Write, E>(
    mut disk: Nbd<S>,
    failed: impl Fn(NbdError) -> E + Copy,
    bytes: u64,
    mut sink: impl FnMut(u64, u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    if disk.bytes() < bytes {
        return Err(failed(NbdError::Protocol("the export is smaller than the disk")));
    }
    let cluster = CLUSTER as u64;
    let mut buffer = vec![0; usize::try_from(CHUNK_BYTES).unwrap_or(CLUSTER)];
    let mut extents = std::collections::VecDeque::<Extent>::new();
    let mut offset = 0;
    while offset < bytes {
        let left = bytes - offset;
        if extents.is_empty() {
            let wanted = u32::try_from(left.min(LOOK_AHEAD)).unwrap_or(u32::MAX);
            extents = disk.status(offset, wanted).map_err(failed)?;
        }
        let first = extents[0];
        let reaches_end = first.bytes >= left;
        // Only whole clusters can be skipped.
        let step = match first.is_zero {
            true if reaches_end => left,
            true if first.bytes >= cluster => first.bytes / cluster * cluster,
            _ => first.bytes.next_multiple_of(cluster).min(CHUNK_BYTES).min(left),
        };
        if first.is_zero && (reaches_end || first.bytes >= cluster) {
            sink(offset, step, &[])?;
        } else {
            let part = &mut buffer[..usize::try_from(step).unwrap_or(CLUSTER)];
            disk.read(offset, part).map_err(failed)?;
            sink(offset, step, part)?;
        }
        offset += step;
        consume(&mut extents, step);
    }
    disk.disconnect();
    Ok(())
}

/// Drops `bytes` from the front of the extent list.
fn consume(extents: &mut std::collections::VecDeque<Extent>, mut bytes: u64) {
    while let Some(first) = extents.front_mut().filter(|_| bytes > 0) {
        if first.bytes > bytes {
            first.bytes -= bytes;
            return;
        }
        bytes -= first.bytes;
        extents.pop_front();
    }
}
