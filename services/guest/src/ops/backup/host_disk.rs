//! A VM's disks that are devices or files of the host. They are archived like raw volumes.

use std::{
    fs::{self, File},
    io::{self, Seek as _},
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};

use quorate_formats::guest::{
    VmConfig,
    drive::{Drive, Medium, Slot},
    references::{self, Reference},
};

use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

/// QEMU rounds the size of an image up to this.
const SECTOR_BYTES: u64 = 512;

/// One such disk.
pub(crate) struct HostDisk {
    pub(super) key: String,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// Whether a reference is to such a disk.
pub(super) fn is_host_disk(reference: &Reference) -> bool {
    reference.text.starts_with('/') && Slot::of(&reference.key).is_some()
}

/// Those that are backed up.
pub(super) async fn find(guests: &Guests, config: &VmConfig) -> Result<Vec<HostDisk>, Error> {
    let (mut wanted, mut disks) = (references::active(config), Vec::new());
    wanted.retain(|one| one.is_attached() && one.is_backed_up && is_host_disk(one));
    for Reference { key, text, .. } in wanted {
        let failed = |cause: &str| {
            let reason = format!("{cause}; exclude it with backup=0");
            Error::from(VolumeError::VolumeUnsupported { key: key.clone(), volume: text.clone(), reason })
        };
        let drive = Slot::of(&key).and_then(|slot| Drive::parse(slot, config.get(&key)?).ok());
        let raw = drive.filter(|drive| drive.options.get("format").is_none_or(|format| format == "raw"));
        let Some(Medium::Host(path)) = raw.map(|drive| drive.medium) else {
            return Err(failed("only a valid raw disk of the host can be backed up"));
        };
        let measured = path.clone();
        let bytes = guests.storages.place_of(&path).await.io(move || Ok(size(&measured))).await?;
        let bytes = bytes.map_err(|error| failed(&format!("cannot read it: {error}")))?;
        disks.push(HostDisk { key, path, bytes });
    }
    Ok(disks)
}

fn size(path: &Path) -> io::Result<u64> {
    let kind = fs::metadata(path)?.file_type();
    if !kind.is_block_device() && !kind.is_file() {
        return Err(io::Error::other("it is neither a block device nor a file"));
    }
    Ok(File::open(path)?.seek(io::SeekFrom::End(0))?.next_multiple_of(SECTOR_BYTES))
}
