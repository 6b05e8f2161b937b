//! The `vmfsSparse` format of a delta, also known as COWD. Its numbers have 32 bits, and its entries are sectors of the file.
//!
//! | offset | field |
//! |---|---|
//! | 0, 4 | the signature `COWD`, and version 1 |
//! | 12, 16 | the sectors of the disk, and of a grain |
//! | 20, 24 | the first sector of the directory, and its entries |
//! | 1648 | not 0 while the file is open, and after a crash |
//!
//! Source: "ESXi Host Sparse Extents" in the technical note "Virtual Disk Format 5.0" of `VMware`.

use super::{Geometry, Grain, UNCLEAN, damaged, little_endian, sectors, unsupported};

pub(super) const HEADER_BYTES: u64 = 2048;
const GRAIN_SECTORS_MAX: u64 = 1 << 21;

/// Parses a header of [`HEADER_BYTES`].
pub(super) fn header(bytes: &[u8]) -> Result<Geometry, String> {
    let field = |offset: usize| little_endian(&bytes[offset..offset + 4]);
    if !bytes.starts_with(b"COWD") {
        return Err(damaged("it has no vmfsSparse header"));
    }
    if field(4) != 1 || !(1..=GRAIN_SECTORS_MAX).contains(&field(16)) {
        return Err(unsupported("version or size of a grain"));
    }
    if field(1648) != 0 {
        return Err(UNCLEAN.to_owned());
    }
    Ok(Geometry {
        disk: sectors(field(12)),
        grain: sectors(field(16)),
        entry: 4,
        directory_start: sectors(field(20)),
        directory_entries: field(24),
        ..Geometry::default()
    })
}

pub(super) fn grain(entry: u64) -> Grain {
    if entry == 0 { Grain::Absent } else { Grain::At(sectors(entry)) }
}
