//! The first record of a `zfs send` stream. Source: `dmu_replay_record_t` in OpenZFS.
//!
//! Only a compound stream can carry properties or further datasets, so a receiver that rejects those needs no list of them.

/// The bytes that [`check`] needs.
pub const BYTES: usize = 56;
/// The bytes that [`is_empty`] needs: the first record, and the type of the second.
pub const BYTES_TO_SECOND: usize = 316;

/// The type of the last record.
const END: u32 = 5;
const MAGIC: u64 = 0x0002_f5ba_cbac;
/// In the two lowest bits of the version: the stream has one snapshot, and nothing else.
const SINGLE: u64 = 1;
const FILE_SYSTEM: u64 = 2;
const ZVOL: u64 = 3;
/// The stream creates a clone of another dataset.
const CLONE: u64 = 1;

/// What the sender has announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announced {
    /// The GUID of the snapshot.
    pub guid: u64,
    /// That of its base; `None` for a full stream.
    pub base: Option<u64>,
    /// Its volume is a file system.
    pub is_file_system: bool,
}

/// Checks that a stream has exactly the announced snapshot. It is in the byte order of its sender.
///
/// # Errors
/// How it differs, as a clause.
pub fn check(header: &[u8; BYTES], announced: Announced) -> Result<(), &'static str> {
    let is_little_endian = header[8..16] == MAGIC.to_le_bytes();
    let field = |offset: usize, length: usize| {
        let (bytes, add) =
            (header[offset..offset + length].iter(), |sum: u64, byte: &u8| sum << 8 | u64::from(*byte));
        if is_little_endian { bytes.rev().fold(0, add) } else { bytes.fold(0, add) }
    };
    if field(0, 4) != 0 || field(8, 8) != MAGIC {
        Err("it is not a ZFS stream")
    } else if field(16, 8) & 3 != SINGLE || field(36, 4) & CLONE != 0 {
        Err("it has properties or refers to other datasets")
    } else if field(32, 4) != if announced.is_file_system { FILE_SYSTEM } else { ZVOL } {
        Err("its dataset is not of the type that the volume's name requires")
    } else if (field(40, 8), field(48, 8)) != (announced.guid, announced.base.unwrap_or(0)) {
        Err("it has another snapshot than the announced one")
    } else {
        Ok(())
    }
}

/// Whether an incremental stream of this host changes nothing: its first record has no payload, and the last follows.
#[must_use]
pub fn is_empty(start: &[u8; BYTES_TO_SECOND]) -> bool {
    start[..8] == [0; 8] && start.ends_with(&END.to_ne_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(is_little_endian: bool) -> [u8; BYTES] {
        let fields =
            [(0, 4), (0, 4), (MAGIC, 8), (0x11, 8), (17, 8), (ZVOL, 4), (12, 4), (u64::MAX - 1, 8), (7, 8)];
        let bytes = fields.into_iter().flat_map(|(value, length): (u64, usize)| match is_little_endian {
            true => value.to_le_bytes()[..length].to_vec(),
            false => value.to_be_bytes()[8 - length..].to_vec(),
        });
        bytes.collect::<Vec<u8>>().try_into().unwrap()
    }

    #[test]
    fn only_the_announced_snapshot_without_properties_is_accepted() {
        let announced = Announced { guid: u64::MAX - 1, base: Some(7), is_file_system: false };
        assert_eq!([true, false].map(|order| check(&header(order), announced)), [Ok(()); 2]);
        assert!(check(&header(true), Announced { base: None, ..announced }).is_err());
        assert!(check(&header(true), Announced { is_file_system: true, ..announced }).is_err());
        for bit in 0..BYTES * 8 {
            let mut damaged = header(true);
            damaged[bit / 8] ^= 1 << (bit % 8);
            let matters = matches!(bit, 0..32 | 64..130 | 256..289 | 320..);
            assert_eq!(check(&damaged, announced).is_err(), matters, "bit {bit}");
        }
    }
}
