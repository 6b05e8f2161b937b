//! Removes the mount mark that a power loss leaves on a volume which no other node can reach.
//!
//! ext4's multiple mount protection watches such a mark for 45 s before a mount. Every volume keeps that protection, so it still
//! works after a move to shared storage. A mark is removed only if all of this holds:
//!
//! - Neither the volume's storage nor its line is shared, and an image is on a local file system.
//! - The mark has this host's name, so no other host has mounted the volume since, even through an undeclared export or SAN.
//! - This host does not have the volume mounted under any name, and the mark is not that of `e2fsck`.
//!
//! Source: `Documentation/filesystems/ext4/{super,mmp}.rst` of Linux.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, OpenOptionsExt as _},
    },
    path::Path,
    time::Duration,
};

use quorate_formats::storage::{Locks, StorageConfig};
use quorate_open_images::FileSystem;
use quorate_program::Program;

use crate::{
    guard::{MMP_CLEAN, mount_mark},
    loop_device::is_device,
    stage::Located,
};

/// The highest sequence number of a mount. The tools of e2fsprogs use the next one.
const SEQUENCE_MAX: u32 = 0xe24d_4d4f;
/// The offsets of `mmp_seq`, `mmp_nodename`, `mmp_check_interval` and `mmp_checksum` in the block of the mark.
const SEQUENCE: usize = 4;
const HOST_NAME: std::ops::Range<usize> = 16..80;
const CHECK_INTERVAL: usize = 112;
const CHECKSUM: usize = 1020;
/// The check interval of a mount with the default settings. A mark that states a shorter one is not trusted.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The polynomial of CRC-32C, in reversed bit order.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// `losetup` examines every loop device, and the image of another one may be on a share that hangs.
const LOSETUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The keys of the writable ext4 volumes that are not declared as shared.
pub(crate) fn local_volumes(storages: &StorageConfig, located: &[Located]) -> Vec<String> {
    let is_local = |one: &&Located| {
        let volume = one.mount.volume().filter(|volume| !volume.is_base());
        let entry = volume.and_then(|volume| storages.get(volume.storage()));
        entry.is_some_and(|entry| !entry.is_shared()) && !one.mount.is_shared
    };
    let writable = located.iter().filter(|one| !one.mount.is_read_only && !one.is_subvolume());
    writable.filter(is_local).map(|one| one.mount.key.clone()).collect()
}

/// Removes the mark of one of the [`local_volumes`] if it is stale. The caller holds the lock of an image, and has not
/// attached it yet. After a failure, the mount waits as usual.
pub(crate) fn remove(volume: &Path) {
    match try_remove(volume) {
        Ok(true) => tracing::info!(volume = %volume.display(), "removed this host's stale mount mark"),
        Ok(false) => {}
        Err(error) => tracing::warn!(volume = %volume.display(), %error, "cannot remove a stale mount mark"),
    }
}

fn try_remove(volume: &Path) -> io::Result<bool> {
    let is_image = !is_device(volume);
    if is_image && !matches!(FileSystem::of(volume)?.locks(), Locks::OneKernel) {
        return Ok(false);
    }
    // With `O_EXCL`, a device that is mounted cannot be opened.
    let flags = if is_image { 0 } else { nix::libc::O_EXCL };
    let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(volume)?;
    let Some(offset) = mount_mark(&file)? else { return Ok(false) };
    if is_image && is_attached(volume)? {
        return Ok(false);
    }
    clear_own(&file, offset, nix::unistd::gethostname()?.as_bytes())
}

/// Whether a loop device has this image, under any of its names.
fn is_attached(image: &Path) -> io::Result<bool> {
    let list = Program::new("losetup", "mount").arg("--associated").arg(image).deadline(LOSETUP_TIMEOUT);
    Ok(!list.run_blocking().map_err(|error| io::Error::other(error.to_string()))?.trim().is_empty())
}

/// Clears the mark at `offset` if a mount on `host` has written it.
fn clear_own(file: &File, offset: u64, host: &[u8]) -> io::Result<bool> {
    let own = Mark::read(file, offset)?.filter(|mark| mark.host() == host);
    own.map_or(Ok(false), |mark| mark.clear(file).map(|()| true))
}

/// The block by which a mount marks its volume as in use.
#[derive(PartialEq, Eq)]
pub(crate) struct Mark {
    offset: u64,
    block: [u8; CHECKSUM + 4],
}

impl Mark {
    /// The mark at `offset`; `None` if it is that of `e2fsck`, or the volume is not in use.
    pub(crate) fn read(file: &File, offset: u64) -> io::Result<Option<Self>> {
        let mut mark = Self { offset, block: [0; CHECKSUM + 4] };
        file.read_exact_at(&mut mark.block, offset)?;
        Ok((mark.word(SEQUENCE) <= SEQUENCE_MAX).then_some(mark))
    }

    /// A mount rewrites its mark within this time, or else checks that no other host has replaced it.
    pub(crate) fn check_interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.word(CHECK_INTERVAL) & 0xffff)).max(CHECK_INTERVAL_MIN)
    }

    /// Marks the volume as not in use. `tune2fs` would also replay the journal, which is left to the kernel.
    pub(crate) fn clear(mut self, file: &File) -> io::Result<()> {
        // A CRC is linear, so it changes by the CRC of the difference, whatever its seed is. A wrong checksum stays wrong.
        let (bits, difference) = (SEQUENCE * 8..CHECKSUM * 8, self.word(SEQUENCE) ^ MMP_CLEAN);
        let change = bits.fold(difference, |crc, _| (crc >> 1) ^ ((crc & 1) * POLYNOMIAL));
        let checksum = self.word(CHECKSUM) ^ change;
        self.block[SEQUENCE..SEQUENCE + 4].copy_from_slice(&MMP_CLEAN.to_le_bytes());
        self.block[CHECKSUM..].copy_from_slice(&checksum.to_le_bytes());
        file.write_all_at(&self.block, self.offset)?;
        file.sync_data()
    }

    fn host(&self) -> &[u8] {
        self.block[HOST_NAME].split(|byte| *byte == 0).next().unwrap_or_default()
    }

    fn word(&self, at: usize) -> u32 {
        u32::from_le_bytes([self.block[at], self.block[at + 1], self.block[at + 2], self.block[at + 3]])
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use quorate_formats::guest::container::Mount;

    use super::*;

    #[test]
    fn a_volume_that_is_shared_or_on_an_unknown_storage_keeps_its_mark() {
        let storages = b"dir: nas\n\tpath /nas\n\tshared 1\n\ndir: own\n\tpath /own\n";
        let located = [
            ("rootfs", "own:100/vm-100-disk-0.raw"),
            ("mp0", "nas:100/vm-100-disk-1.raw,mp=/a"),
            ("mp1", "own:100/vm-100-disk-2.raw,mp=/b,ro=1"),
            ("mp2", "own:100/vm-100-disk-3.raw,mp=/c,shared=1"),
            ("mp3", "/dev/sdb,mp=/d"),
            ("mp4", "gone:100/vm-100-disk-4.raw,mp=/e"),
        ]
        .map(|(key, line)| Located { mount: Mount::parse(key, line).unwrap(), path: PathBuf::new() });
        assert_eq!(local_volumes(&StorageConfig::parse(storages).unwrap(), &located), ["rootfs"]);
    }

    #[test]
    fn the_mark_of_another_host_or_of_e2fsck_stays() {
        for (sequence, host, expected) in
            [(7, "hp1", MMP_CLEAN), (7, "hp", 7), (7, "hp12", 7), (SEQUENCE_MAX + 1, "hp1", SEQUENCE_MAX + 1)]
        {
            let file = tempfile::tempfile().unwrap();
            file.set_len(1024).unwrap();
            file.write_all_at(&u32::to_le_bytes(sequence), SEQUENCE as u64).unwrap();
            file.write_all_at(host.as_bytes(), HOST_NAME.start as u64).unwrap();
            clear_own(&file, 0, b"hp1").unwrap();
            let mut found = [0; 4];
            file.read_exact_at(&mut found, SEQUENCE as u64).unwrap();
            assert_eq!(u32::from_le_bytes(found), expected, "{host}");
        }
    }
}
