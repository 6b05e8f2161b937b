//! An extent: up to 59 clusters of the disks, in any order.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | `VMAE` |
//! | 4 | 2 | unused |
//! | 6 | 2 | blocks that follow |
//! | 8 | 16 | id of the archive |
//! | 24 | 16 | MD5 of these 512 bytes, with zeros in this place |
//! | 40 | 472 | 59 clusters: 2 bytes mask, 1 unused, 1 disk (0: none), 4 number |
//!
//! Then the blocks, 4 KiB each. Bit N of a cluster's mask: its block N follows; the others are zero.

use super::{ArchiveError, BLOCK, BLOCKS, CLUSTER, header::checksum};

/// Bytes before the blocks.
pub const HEADER: usize = 512;
/// Clusters of an extent.
pub const CLUSTERS: usize = 59;
const CHECKSUM: std::ops::Range<usize> = 24..40;
const ENTRIES: usize = 40;
const ZEROS: [u8; BLOCK] = [0; BLOCK];

/// A cluster of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cluster {
    /// The disk.
    pub device: u8,
    /// Its number: it begins at so many times 64 KiB.
    pub number: u32,
    /// Its blocks that are not zero.
    pub mask: u16,
}

/// The clusters of an extent, with their blocks if it is to be written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extent {
    /// In the order of their blocks.
    pub clusters: Vec<Cluster>,
    blocks: Vec<u8>,
}

impl Extent {
    /// Adds a cluster; data that is shorter than one, at the end of a disk, is filled up with zeros. No data at all: it is zero.
    pub fn add(&mut self, device: u8, number: u32, data: &[u8]) {
        let mut mask = 0;
        for (index, block) in data.chunks(BLOCK).take(BLOCKS).enumerate() {
            if *block == ZEROS[..block.len()] {
                continue;
            }
            mask |= 1 << index;
            self.blocks.extend_from_slice(block);
            self.blocks.resize(self.blocks.len().next_multiple_of(BLOCK), 0);
        }
        self.clusters.push(Cluster { device, number, mask });
    }

    /// Whether no further cluster fits.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.clusters.len() >= CLUSTERS
    }

    /// Gives the bytes, and is empty again.
    pub fn take(&mut self, id: &[u8; 16]) -> Vec<u8> {
        let mut bytes = vec![0; HEADER];
        let count = u16::try_from(self.blocks.len() / BLOCK).expect("59 clusters have 944 blocks");
        bytes[..4].copy_from_slice(b"VMAE");
        bytes[6..8].copy_from_slice(&count.to_be_bytes());
        bytes[8..24].copy_from_slice(id);
        for (place, cluster) in bytes[ENTRIES..].as_chunks_mut::<8>().0.iter_mut().zip(&self.clusters) {
            place[..2].copy_from_slice(&cluster.mask.to_be_bytes());
            place[3] = cluster.device;
            place[4..].copy_from_slice(&cluster.number.to_be_bytes());
        }
        let sum = checksum(&bytes, CHECKSUM);
        bytes[CHECKSUM].copy_from_slice(&sum);
        bytes.append(&mut self.blocks);
        self.clusters.clear();
        bytes
    }

    /// Reads the 512 bytes before the blocks.
    ///
    /// # Errors
    /// [`ArchiveError`].
    pub fn parse(bytes: &[u8; HEADER], id: &[u8; 16]) -> Result<Vec<Cluster>, ArchiveError> {
        if !bytes.starts_with(b"VMAE") {
            return Err(ArchiveError::Malformed("an extent has no valid signature"));
        }
        if checksum(bytes, CHECKSUM) != bytes[CHECKSUM] {
            return Err(ArchiveError::Checksum("an extent"));
        }
        if bytes[8..24] != id[..] {
            return Err(ArchiveError::Foreign);
        }
        let clusters = bytes[ENTRIES..].as_chunks::<8>().0.iter().map(|place| Cluster {
            mask: u16::from_be_bytes([place[0], place[1]]),
            device: place[3],
            number: u32::from_be_bytes([place[4], place[5], place[6], place[7]]),
        });
        let clusters: Vec<Cluster> = clusters.filter(|cluster| cluster.device != 0).collect();
        let count: u32 = clusters.iter().map(|cluster| cluster.mask.count_ones()).sum();
        if count != u32::from(u16::from_be_bytes([bytes[6], bytes[7]])) {
            return Err(ArchiveError::Malformed("an extent's block count does not match its content"));
        }
        Ok(clusters)
    }
}

impl Cluster {
    /// Where it begins on its disk, in bytes.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.number as u64 * CLUSTER as u64
    }

    /// Bytes that follow for it.
    #[must_use]
    pub const fn data(&self) -> usize {
        self.mask.count_ones() as usize * BLOCK
    }

    /// Stretches of blocks that are not zero: the first one, and how many.
    pub fn stretches(&self) -> impl Iterator<Item = (usize, usize)> {
        let mut rest = u32::from(self.mask);
        let mut at = 0;
        std::iter::from_fn(move || {
            if rest == 0 {
                return None;
            }
            at += rest.trailing_zeros() as usize;
            rest >>= rest.trailing_zeros();
            let (first, count) = (at, rest.trailing_ones() as usize);
            rest >>= count;
            at += count;
            Some((first, count))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ID: [u8; 16] = *b"0123456789abcdef";

    #[test]
    fn only_blocks_that_are_not_zero_are_written() {
        let mut extent = Extent::default();
        let mut data = vec![0; CLUSTER];
        data[BLOCK] = 7;
        data[3 * BLOCK - 1] = 8;
        data[CLUSTER - 1] = 9;
        extent.add(1, 5, &data);
        extent.add(2, 0, &[]);
        extent.add(2, 1, &[1; 512]);
        let bytes = extent.take(&ID);
        assert_eq!((bytes.len(), &bytes[..8]), (512 + 4 * BLOCK, &b"VMAE\0\0\0\x04"[..]));
        assert_eq!(&bytes[40..56], [0x80, 0x06, 0, 1, 0, 0, 0, 5, 0, 0, 0, 2, 0, 0, 0, 0]);
        let read = Extent::parse(bytes[..512].try_into().unwrap(), &ID).unwrap();
        assert_eq!(read[0].stretches().collect::<Vec<_>>(), [(1, 2), (15, 1)]);
        assert_eq!((read[0].offset(), read[0].data(), read[1].data()), (5 << 16, 3 * BLOCK, 0));
        assert_eq!(extent, Extent::default());
    }

    #[test]
    fn a_part_of_another_archive_or_a_damaged_one_is_refused() {
        let mut extent = Extent::default();
        extent.add(1, 0, &[1]);
        let bytes = extent.take(&ID);
        let mut header: [u8; HEADER] = bytes[..512].try_into().unwrap();
        assert_eq!(Extent::parse(&header, &[0; 16]), Err(ArchiveError::Foreign));
        header[47] = 3;
        assert_eq!(Extent::parse(&header, &ID), Err(ArchiveError::Checksum("an extent")));
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(clusters in prop::collection::vec((1_u8.., any::<u32>(), any::<u16>()), 0..=CLUSTERS)) {
            let mut extent = Extent::default();
            for (device, number, mask) in &clusters {
                let data = (0..BLOCKS).map(|bit| vec![u8::from(mask >> bit & 1 == 1); BLOCK]).collect::<Vec<_>>().concat();
                extent.add(*device, *number, &data);
            }
            let bytes = extent.take(&ID);
            let read = Extent::parse(bytes[..512].try_into().unwrap(), &ID).unwrap();
            prop_assert_eq!(bytes.len(), HEADER + read.iter().map(Cluster::data).sum::<usize>());
            let read: Vec<_> = read.iter().map(|one| (one.device, one.number, one.mask)).collect();
            prop_assert_eq!(read, clusters);
        }

        #[test]
        fn no_bytes_make_the_parser_panic(bytes in prop::collection::vec(any::<u8>(), HEADER)) {
            let mut header: [u8; HEADER] = bytes.try_into().unwrap();
            header[..4].copy_from_slice(b"VMAE");
            header[8..24].copy_from_slice(&ID);
            let sum = checksum(&header, CHECKSUM);
            header[CHECKSUM].copy_from_slice(&sum);
            if let Ok(clusters) = Extent::parse(&header, &ID) {
                for cluster in clusters {
                    prop_assert!(cluster.stretches().all(|(first, count)| first + count <= BLOCKS));
                }
            }
        }
    }
}
