//! The `SESparse` format of a delta. Its numbers have 64 bits, and its sizes and offsets are in sectors.
//!
//! | offset | field |
//! |---|---|
//! | 0, 8 | the signature, and the version |
//! | 16, 24, 32 | the sizes of the disk, of a grain, and of a table |
//! | 40 to 79 | flags and reserved fields, which are 0; ESXi 8 writes 512 at offset 48 |
//! | 80 | the offset of the volatile header |
//! | 128, 136 | the offset and the size of the directory |
//! | 144, 192 | the offsets of the first table, and of the first grain |
//! | 208 to 511 | zeroes |
//!
//! The format is not published, so every value that has not been observed is rejected. Sources: QEMU's `block/vmdk.c`, and
//! `docs/format/80-sesparse.md` in <https://github.com/erSitzt/openvmfs>, which was checked against ESXi 7.0.3 and 8.0 U3.

use super::{Geometry, Grain, TABLE_ENTRIES, UNCLEAN, damaged, little_endian, sectors, unsupported};

/// The size of each of the two headers.
pub(super) const HEADER_BYTES: u64 = 512;
const SIGNATURE: u64 = 0xcafe_babe;
const VOLATILE_SIGNATURE: u64 = 0xcafe_cafe;
const VERSION: u64 = 0x2_0000_0001;
const GRAIN_BYTES: u64 = 4096;
const TABLE_BYTES: u64 = TABLE_ENTRIES * 8;
/// The upper half of a directory entry whose lower half is the index of a table.
const TABLE_TAG: u64 = 0x1000_0000;

fn field(bytes: &[u8], offset: usize) -> u64 {
    little_endian(&bytes[offset..offset + 8])
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Parses a header of [`HEADER_BYTES`].
pub(super) fn header(bytes: &[u8]) -> Result<Geometry, String> {
    let size = |offset| sectors(field(bytes, offset));
    if field(bytes, 0) != SIGNATURE {
        return Err(damaged("it has no SESparse header"));
    }
    let is_known = (field(bytes, 8), size(24), size(32)) == (VERSION, GRAIN_BYTES, TABLE_BYTES)
        && matches!((field(bytes, 40), field(bytes, 48)), (0, 0 | 512))
        && is_zero(&bytes[56..80])
        && is_zero(&bytes[208..]);
    if !is_known {
        return Err(unsupported("version of the header"));
    }
    Ok(Geometry {
        disk: size(16),
        grain: GRAIN_BYTES,
        entry: 8,
        directory_start: size(128),
        directory_entries: size(136) / 8,
        tables_start: size(144),
        grains_start: size(192),
        volatile_header_start: Some(size(80)),
    })
}

/// Rejects a delta whose journal would have to be replayed.
pub(super) fn check_volatile_header(bytes: &[u8]) -> Result<(), String> {
    if field(bytes, 0) != VOLATILE_SIGNATURE || !is_zero(&bytes[32..]) {
        return Err(unsupported("version of the volatile header"));
    }
    if field(bytes, 24) == 0 { Ok(()) } else { Err(UNCLEAN.to_owned()) }
}

/// The offset of the table that a directory entry names.
pub(super) fn table(geometry: &Geometry, entry: u64) -> Result<u64, String> {
    if entry >> 32 != TABLE_TAG {
        return Err(unsupported("kind of directory entry"));
    }
    Ok(geometry.tables_start.saturating_add((entry & u64::from(u32::MAX)) * TABLE_BYTES))
}

/// Parses a table entry, whose top four bits are its kind.
pub(super) fn grain(geometry: &Geometry, entry: u64) -> Result<Grain, String> {
    match entry >> 60 {
        0 if entry == 0 => Ok(Grain::Absent),
        // The guest has discarded or zeroed it.
        1 | 2 => Ok(Grain::Zero),
        // The next 12 bits are the low ones of the grain's index, and the last 48 bits the high ones.
        3 => {
            let index = ((entry >> 48) & 0xfff) | ((entry & 0xffff_ffff_ffff) << 12);
            Ok(Grain::At(geometry.grains_start.saturating_add(index.saturating_mul(GRAIN_BYTES))))
        }
        _ => Err(unsupported("kind of table entry")),
    }
}
