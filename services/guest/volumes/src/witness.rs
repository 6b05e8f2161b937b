//! The evidence that no program has written to an idle volume. Replicas and incremental backups both rely on it.

use std::{
    fs, io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use quorate_formats::{guest::VolumeId, storage::StorageKind};
use serde::{Deserialize, Serialize};

use crate::{Error, Storages};

/// The positions of the written and the discarded sectors in a device's `stat`. Source: Linux, Documentation/block/stat.rst.
const SECTOR_FIELDS: [usize; 2] = [6, 13];

/// The state of a file or a device, as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// The file or device.
    pub path: PathBuf,
    /// The object that `changes` refers to: an inode, or one activation of a device.
    pub instance: String,
    /// Differs after each write.
    pub changes: String,
}

/// The state of an idle volume. Two that are equal prove that this node has seen no write in between.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// Its file or device.
    pub reading: Reading,
    /// The newest snapshot and the written bytes of its [revision](quorate_storage::Revision). A device counts no rollback of ZFS.
    pub revision: Option<(u64, u64)>,
}

impl Reading {
    /// Examines a file or a device. Blocking.
    pub fn of(path: &Path) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        let (instance, changes) = if metadata.file_type().is_block_device() {
            let (major, minor) = (rustix::fs::major(metadata.rdev()), rustix::fs::minor(metadata.rdev()));
            let read = |name| fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}"));
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
            let sectors = changed_sectors(&read("stat")?, &read("queue/iostats")?);
            let sectors = sectors.ok_or_else(|| io::Error::other("the kernel does not count its writes"))?;
            (format!("{}/{}", boot.trim(), read("diskseq")?.trim()), sectors)
        } else {
            let born =
                metadata.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
            // The ctime is used because no program can set it, unlike the time of modification.
            let changes = format!("{}.{:09}/{}", metadata.ctime(), metadata.ctime_nsec(), metadata.len());
            (format!("{}-{}", metadata.ino(), born.unwrap_or_default().as_nanos()), changes)
        };
        Ok(Self { path: path.to_owned(), instance, changes })
    }

    /// Like [`Self::of`], after a flush: cached writes would be counted later, and a power failure would revert the time.
    /// Opening the file also makes NFS fetch its attributes from the server.
    pub fn settled(path: &Path) -> io::Result<Self> {
        fs::File::open(path)?.sync_all()?;
        Self::of(path)
    }
}

/// `None` if the kernel keeps no statistics of the device. Some drivers count although `iostats` is off.
fn changed_sectors(stat: &str, iostats: &str) -> Option<String> {
    let fields: Vec<&str> = stat.split_whitespace().collect();
    let [written, discarded] = SECTOR_FIELDS.map(|index| fields.get(index));
    let is_counting = iostats.trim() != "0" || written.is_some_and(|sectors| *sectors != "0");
    is_counting.then_some(format!("{}/{}", written?, discarded?))
}

impl Storages {
    /// Activates and flushes a volume, and takes its witness.
    pub async fn witness(&self, volume: &VolumeId) -> Result<Witness, Error> {
        let path = self.with_plugin(volume, |plugin, volume| plugin.locate(volume)).await?;
        let storage = self.storage(volume.storage()).await?;
        let reading = storage.io(move || Reading::settled(&path).map_err(Error::file(&path))).await?;
        let revision = self.with_plugin(volume, |plugin, volume| {
            plugin.datasets().map(|datasets| datasets.settle(volume)).transpose()?;
            plugin.revision(volume)
        });
        Ok(Witness { reading, revision: revision.await?.map(|found| (found.snapshot, found.written_bytes)) })
    }

    /// Whether a volume's witness also shows the writes of other hosts. The counters of a device do not, and only NFS promises
    /// current attributes after an open.
    pub async fn has_complete_witness(&self, volume: &VolumeId) -> Result<bool, Error> {
        let entry = self.storage_entry(volume.storage()).await?;
        Ok(!entry.is_shared() || matches!(entry.kind(), StorageKind::Nfs | StorageKind::Directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_and_discards_change_a_device() {
        let stat = " 1 2 3 4 5 6 700 8 9 10 11 12 13 1400 15 16 17\n";
        assert_eq!(changed_sectors(stat, "1\n").as_deref(), Some("700/1400"));
        assert_eq!(changed_sectors(&"0 ".repeat(17), "0\n"), None);
        assert_eq!(changed_sectors("1 2 3", "1\n"), None);
    }
}
