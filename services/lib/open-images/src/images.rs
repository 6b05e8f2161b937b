//! The files and devices that a QEMU has open for writing. They are read from `/proc`, which touches no storage, and so include
//! hot-plugged disks and the targets of block jobs. Sources: `proc_pid_fdinfo(5)`, and `block/file-posix.c` of QEMU.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use quorate_formats::storage::StorageKind;
use quorate_types::GuestKind;
use rustix::{fs::OFlags, process::Pid};

use crate::{FileSystem, present, proc_dir};

/// The byte that QEMU locks while it may write to an image.
const WRITE_LOCK: u64 = 101;

/// An open file or device.
#[derive(Debug, Clone)]
pub struct Image {
    /// Its path.
    pub path: PathBuf,
    /// Its link in `/proc`.
    pub(crate) descriptor: PathBuf,
    /// Writes go through the host's page cache.
    pub(crate) is_cached: bool,
    is_locked: bool,
    mount_id: String,
}

impl Image {
    /// The locked image of a container, whose cache the kernel writes back by itself.
    pub fn of_container(path: PathBuf) -> Self {
        Self { path, descriptor: PathBuf::new(), is_cached: false, is_locked: true, mount_id: String::new() }
    }

    /// `None` unless it is open for reading and writing.
    fn parse(path: PathBuf, descriptor: PathBuf, fdinfo: &str) -> Option<Self> {
        let values = |key| fdinfo.lines().filter_map(move |line| Some(line.strip_prefix(key)?.trim()));
        let flags = OFlags::from_bits_retain(u32::from_str_radix(values("flags:").next()?, 8).ok()?);
        let is_locked = values("lock:").any(|lock| {
            let mut bytes = lock.rsplit(' ').map(|byte| byte.parse().unwrap_or(u64::MAX));
            bytes.next().zip(bytes.next()).is_some_and(|(last, first)| (first..=last).contains(&WRITE_LOCK))
        });
        let mount_id = values("mnt_id:").next()?.to_owned();
        let is_cached = !flags.contains(OFlags::DIRECT);
        (flags & OFlags::RWMODE == OFlags::RDWR).then_some(Self {
            path,
            descriptor,
            is_cached,
            is_locked,
            mount_id,
        })
    }

    /// Whether its lock may keep another host from opening it. That of a device stays in one kernel.
    pub fn blocks_takeover(&self) -> bool {
        self.is_locked && !self.path.starts_with("/dev")
    }

    /// Whether it is a file in a guest's directory on a storage, where a start looks for a suspension note.
    pub fn is_volume(&self) -> bool {
        is_in_guest_folder(&self.path)
    }

    /// Whether writes that no thread waits for can arrive after a takeover: cached ones, and those of asynchronous I/O.
    pub(crate) fn may_write_late(&self, mountinfo: &str) -> bool {
        if self.is_cached {
            return !self.is_locked_on_server(mountinfo);
        }
        let Some(device) = self.device() else {
            return FileSystem::of_mount(mountinfo, &self.mount_id).lock_risk().is_some();
        };
        // Only the name of an RBD device shows the type of its storage.
        let kind = if device.starts_with("rbd") { StorageKind::Rbd } else { StorageKind::Unknown };
        kind.protection(&BTreeMap::new(), GuestKind::Vm, None).risk().is_some()
    }

    /// The kernel's name of a block device.
    pub(crate) fn device(&self) -> Option<&str> {
        self.path.file_name()?.to_str().filter(|_| self.path.starts_with("/dev"))
    }

    /// Whether an NFS server holds its lock. That server admits no other QEMU before it rejects this one's writes.
    fn is_locked_on_server(&self, mountinfo: &str) -> bool {
        let file_system = FileSystem::of_mount(mountinfo, &self.mount_id);
        self.is_locked && file_system.is_nfs() && file_system.lock_risk().is_none()
    }
}

/// The mounts of a process, or ours if it is exiting.
pub(crate) fn mountinfo(pid: Pid) -> io::Result<String> {
    let text = fs::read(proc_dir(pid).join("mountinfo")).or_else(|_| fs::read("/proc/self/mountinfo"))?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn is_in_guest_folder(path: &Path) -> bool {
    let owner = path.parent().and_then(Path::file_name).unwrap_or_default();
    !path.starts_with("/dev") && owner.to_string_lossy().parse::<u32>().is_ok()
}

/// The directories of a QEMU's volumes. Read-only ones count, because QEMU may reopen an inactive image that way.
pub fn volume_folders(pid: Pid, directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let (directory, mut folders) = (directory.canonicalize()?, BTreeSet::new());
    for entry in fs::read_dir(proc_dir(pid).join("fd"))? {
        if let Some(path) = present(fs::read_link(entry?.path()))?
            && is_in_guest_folder(&path)
            && !path.starts_with(&directory)
        {
            folders.extend(path.parent().map(Path::to_owned));
        }
    }
    Ok(folders)
}

/// The writable files and devices of a QEMU.
#[derive(Debug, Clone, Default)]
pub struct OpenFiles {
    /// The files and block devices.
    pub images: Vec<Image>,
    /// It has a PCI device of the host, which keeps working while the process is frozen.
    pub has_passthrough: bool,
}

impl OpenFiles {
    /// Leaves out deleted files and those in the VM's run directory, which no other host opens.
    pub fn of(pid: Pid, directory: &Path) -> io::Result<Self> {
        let (process, directory, mut files) = (proc_dir(pid), directory.canonicalize()?, Self::default());
        for entry in fs::read_dir(process.join("fd"))? {
            let entry = entry?;
            let Some(path) = present(fs::read_link(entry.path()))? else { continue };
            files.has_passthrough |= path.starts_with("/dev/vfio");
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_private =
                name.ends_with(" (deleted)") || name.starts_with(".nfs") || path.starts_with(&directory);
            let is_storage = match path.starts_with("/dev") {
                true => Path::new("/sys/class/block").join(&*name).exists(),
                false => path.is_absolute(),
            };
            if is_storage && !is_private {
                let fdinfo = present(fs::read_to_string(process.join("fdinfo").join(entry.file_name())))?;
                files.images.extend(Image::parse(path, entry.path(), &fdinfo.unwrap_or_default()));
            }
        }
        Ok(files)
    }

    /// Why the lock of one of its files keeps no other host out.
    pub fn lock_risk(&self, pid: Pid) -> io::Result<Option<String>> {
        let mountinfo = mountinfo(pid)?;
        Ok(self.images.iter().filter(|image| image.blocks_takeover()).find_map(|image| {
            let risk = FileSystem::of_mount(&mountinfo, &image.mount_id).lock_risk()?;
            Some(format!("an image {risk}"))
        }))
    }

    /// Whether it has this file open, but holds no lock on it.
    pub fn is_unlocked(&self, path: &Path) -> bool {
        let mut opened = self.images.iter().filter(|image| image.path == path).peekable();
        opened.peek().is_some() && opened.all(|image| !image.is_locked)
    }

    /// Whether a write that is stuck in the kernel cannot reach an image after another host has opened it.
    pub fn are_locked_on_servers(&self, pid: Pid) -> bool {
        let mountinfo = mountinfo(pid).unwrap_or_default();
        !self.images.is_empty() && self.images.iter().all(|image| image.is_locked_on_server(&mountinfo))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(path: &str, flags: &str, bytes: &str) -> Option<Image> {
        let fdinfo = format!(
            "pos:\t0\nflags:\t{flags}\nmnt_id:\t32\nlock:\t1: OFDLCK ADVISORY  READ -1 fe:00:7 {bytes}\n"
        );
        Image::parse(path.into(), PathBuf::new(), &fdinfo)
    }

    #[test]
    fn only_the_write_lock_of_a_file_blocks_a_takeover() {
        let blocks = |path, bytes| image(path, "02100002", bytes).unwrap().blocks_takeover();
        assert!(blocks("/nas/images/100/a.raw", "100 101") && blocks("/nas/a.raw", "0 EOF"));
        assert!(!blocks("/nas/images/100/a.qcow2", "100 100"), "it is inactive");
        assert!(!blocks("/dev/dm-3", "100 101"));
        assert!(image("/nas/a.iso", "02100000", "100 100").is_none());
    }

    #[test]
    fn direct_writes_arrive_late_only_without_a_lock_or_a_blocklist() {
        let direct = format!("{:o}", (OFlags::DIRECT | OFlags::RDWR).bits());
        for (path, file_system, expected) in [
            ("/dev/dm-3", "devtmpfs udev rw", true),
            ("/dev/rbd0", "devtmpfs udev rw", false),
            ("/nas/a.raw", "cifs //s/a rw,nobrl", true),
            ("/nas/a.raw", "nfs4 s:/ rw,local_lock=none", false),
        ] {
            let mountinfo = format!("32 1 0:8 / /a rw - {file_system}");
            assert_eq!(
                image(path, &direct, "100 101").unwrap().may_write_late(&mountinfo),
                expected,
                "{path} {file_system}"
            );
        }
    }

    #[test]
    fn only_nfs_with_locking_has_the_lock_on_its_server() {
        let is_on_server = |bytes, file_system: &str| {
            let mountinfo = format!(
                "320 1 0:9 / /a rw - nfs4 s:/ rw,local_lock=none\n32 1 0:8 / /nas rw - {file_system}\n"
            );
            image("/nas/a.raw", "02", bytes).unwrap().is_locked_on_server(&mountinfo)
        };
        assert!(is_on_server("100 101", "nfs4 s:/ rw,hard,local_lock=none,addr=s"));
        assert!(!is_on_server("100 100", "nfs4 s:/ rw,hard,local_lock=none,addr=s"));
        assert!(!is_on_server("100 101", "nfs s:/ rw,nolock,local_lock=all"));
        assert!(!is_on_server("100 101", "cifs //s/a rw,nobrl"));
    }
}
