//! Extracts the disks of a VMA archive. Blocking: run it on a thread of its own.
//!
//! Archives are untrusted. Their content never selects a path: each disk goes to the volume allocated for it, within that
//! volume's size.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
};

use guest_core::archive::{ArchiveError, BLOCK, CLUSTER, ClusterTracker, Extent, Header, extent};
use guestd_volumes::block::{
    nbd::NbdError,
    writer::{DiskWriter, Target},
};

use super::compression::Decompressor;
use crate::{CopyError, Throttle};

/// A target that is open.
struct OpenTarget {
    name: String,
    disk: DiskWriter,
}

/// A VMA archive, positioned after its header.
pub struct VmaReader {
    /// The parsed header.
    pub header: Header,
    rest: Decompressor,
}

impl VmaReader {
    /// Reads and validates the header.
    pub fn open(file: File) -> Result<Self, CopyError> {
        Self::new(Decompressor::new(file).map_err(CopyError::Archive)?)
    }

    /// The same for an archive that is open.
    pub fn new(mut rest: Decompressor) -> Result<Self, CopyError> {
        let mut bytes = Vec::new();
        let read = rest.by_ref().take(60).read_to_end(&mut bytes);
        // `Header::length` rejects input that is too short.
        read.map_err(CopyError::Archive)?;
        let length = Header::length(&bytes)?;
        bytes.resize(length, 0);
        rest.read_exact(&mut bytes[60..]).map_err(truncated)?;
        Ok(Self { header: Header::parse(&bytes)?, rest })
    }

    /// Writes and flushes each device that has a target, keyed by device ID. Other devices are only validated. After an
    /// error, the targets must be discarded.
    pub fn extract(mut self, targets: BTreeMap<u8, Target>, mut throttle: Throttle) -> Result<(), CopyError> {
        let devices = &self.header.devices;
        throttle.set_total(devices.iter().map(|device| device.bytes).sum());
        let mut trackers: BTreeMap<u8, (u64, ClusterTracker)> = devices
            .iter()
            .map(|device| (device.id, (device.bytes, ClusterTracker::new(device.clone()))))
            .collect();
        let mut open = BTreeMap::new();
        for (id, target) in targets {
            let name = devices
                .iter()
                .find(|device| device.id == id)
                .map(|device| device.name.clone())
                .unwrap_or_default();
            let disk = DiskWriter::open(target).map_err(|error| CopyError::Disk(name.clone(), error))?;
            open.insert(id, OpenTarget { name, disk });
        }
        let mut data = vec![0; CLUSTER];
        while let Some(head) = self.next_head()? {
            for cluster in Extent::parse(&head, &self.header.id)? {
                let data = &mut data[..cluster.data()];
                self.rest.read_exact(data).map_err(truncated)?;
                let known = trackers.get_mut(&cluster.device);
                let (bytes, tracker) =
                    known.ok_or(ArchiveError::Malformed("an extent refers to an unknown device"))?;
                tracker.note(&cluster)?;
                if let Some(target) = open.get_mut(&cluster.device) {
                    write(target, *bytes, &cluster, data)?;
                }
                throttle.advance(CLUSTER as u64, data.len() as u64)?;
            }
        }
        self.rest.finish().map_err(CopyError::Archive)?;
        trackers.values().try_for_each(|(_, tracker)| tracker.check_complete())?;
        for OpenTarget { name, mut disk } in open.into_values() {
            disk.finish().map_err(|error| CopyError::Disk(name, error))?;
        }
        Ok(())
    }

    /// The header of the next extent; `None` at the end of the archive.
    fn next_head(&mut self) -> Result<Option<[u8; extent::HEADER]>, CopyError> {
        let mut head = [0; extent::HEADER];
        let mut there = 0;
        while there < head.len() {
            match self.rest.read(&mut head[there..]) {
                Ok(0) if there == 0 => return Ok(None),
                Ok(0) => return Err(truncated(io::ErrorKind::UnexpectedEof.into())),
                Ok(read) => there += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(CopyError::Archive(error)),
            }
        }
        Ok(Some(head))
    }
}

/// Opens a volume, calls `write`, and flushes it.
pub fn write_volume(
    name: &str,
    target: Target,
    write: impl FnOnce(&mut DiskWriter) -> Result<(), CopyError>,
) -> Result<(), CopyError> {
    let failed = |error| CopyError::Disk(name.to_owned(), error);
    let mut disk = DiskWriter::open(target).map_err(failed)?;
    write(&mut disk)?;
    disk.finish().map_err(failed)
}

fn write(
    target: &mut OpenTarget,
    bytes: u64,
    cluster: &extent::Cluster,
    data: &[u8],
) -> Result<(), CopyError> {
    let mut rest = data;
    for (first, count) in cluster.stretches() {
        let (part, behind) = rest.split_at(count * BLOCK);
        rest = behind;
        let offset = cluster.offset() + (first * BLOCK) as u64;
        // The last block may extend beyond the end of the disk.
        let fits = usize::try_from(bytes.saturating_sub(offset)).unwrap_or(usize::MAX).min(part.len());
        if fits == 0 {
            return Err(ArchiveError::Malformed("a block is beyond the end of its disk").into());
        }
        let failed = |error: NbdError| CopyError::Disk(target.name.clone(), error);
        target.disk.write(offset, &part[..fits]).map_err(failed)?;
    }
    Ok(())
}

fn truncated(error: io::Error) -> CopyError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return ArchiveError::Malformed("it is truncated").into();
    }
    CopyError::Archive(error)
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write as _, sync::Arc};

    use guest_core::archive::header::Device;
    use proptest::prelude::*;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn archive(clusters: &[(u8, u32, u8)]) -> Vec<u8> {
        let header = Header {
            id: [7; 16],
            devices: vec![Device { id: 1, name: "drive-virtio0".into(), bytes: 3 * CLUSTER as u64 }],
            ..Header::default()
        };
        let mut extent = Extent::default();
        clusters.iter().for_each(|(device, number, byte)| extent.add(*device, *number, &[*byte; CLUSTER]));
        [header.print().unwrap(), extent.take(&header.id)].concat()
    }

    /// Reads an archive without writing anything.
    fn checked(bytes: &[u8]) -> Result<(), CopyError> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        io::Seek::rewind(&mut file).unwrap();
        let throttle = Throttle::new(CancellationToken::new(), Arc::default(), 0);
        VmaReader::open(file)?.extract(BTreeMap::new(), throttle)
    }

    #[test]
    fn missing_duplicate_and_out_of_range_clusters_are_rejected() {
        assert!(checked(&archive(&[(1, 2, 0), (1, 0, 5), (1, 1, 6)])).is_ok());
        let wrong = |clusters: &[(u8, u32, u8)]| checked(&archive(clusters)).unwrap_err().to_string();
        assert!(wrong(&[(1, 0, 5), (1, 1, 6)]).contains("2 of 3 clusters"));
        assert!(wrong(&[(1, 0, 5), (1, 0, 6)]).contains("duplicate cluster 0"));
        assert!(wrong(&[(1, 3, 5)]).contains("beyond the end"));
        assert!(wrong(&[(2, 0, 5)]).contains("an unknown device"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn an_archive_truncated_anywhere_is_rejected(kept in 0.0..1.0) {
            let whole = archive(&[(1, 0, 5), (1, 1, 0), (1, 2, 6)]);
            let kept = (whole.len() as f64 * kept) as usize;
            prop_assert!(checked(&whole[..kept]).is_err(), "{} of {} bytes", kept, whole.len());
        }
    }

    #[test]
    fn a_file_without_the_vma_magic_is_rejected() {
        let path = tempfile::NamedTempFile::new().unwrap();
        fs::write(path.path(), "PK").unwrap();
        let error = VmaReader::open(File::open(path.path()).unwrap()).err().unwrap();
        assert_eq!(error.to_string(), "not a VMA archive");
    }
}
