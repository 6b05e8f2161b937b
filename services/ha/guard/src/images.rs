//! The files and devices that a QEMU has open for writing. They are read from `/proc`, which touches no storage, and so include
//! hot-plugged disks and the targets of block jobs. Sources: `proc_pid_fdinfo(5)`, and `block/file-posix.c` of QEMU.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use nix::libc::{O_ACCMODE, O_DIRECT, O_RDWR};
use rustix::process::Pid;

use crate::process::{present, proc_dir};

/// The byte that QEMU locks while it may write to an image.
const WRITE_LOCK: u64 = 101;

/// An open file or device.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    pub(crate) path: PathBuf,
    /// Its link in `/proc`.
    pub(crate) descriptor: PathBuf,
    /// Writes go through the host's page cache.
    pub(crate) is_cached: bool,
    is_locked: bool,
    mount_id: String,
}

impl Image {
    /// The locked image of a container, whose cache the kernel writes back by itself.
    pub(crate) fn of_container(path: PathBuf) -> Self {
        Self { path, descriptor: PathBuf::new(), is_cached: false, is_locked: true, mount_id: String::new() }
    }

    /// `None` unless it is open for reading and writing.
    fn parse(path: PathBuf, descriptor: PathBuf, fdinfo: &str) -> Option<Self> {
        let values = |key| fdinfo.lines().filter_map(move |line| Some(line.strip_prefix(key)?.trim()));
        let flags = i32::from_str_radix(values("flags:").next()?, 8).ok()?;
        let is_locked = values("lock:").any(|lock| {
            let mut bytes = lock.rsplit(' ').map(|byte| byte.parse().unwrap_or(u64::MAX));
            bytes.next().zip(bytes.next()).is_some_and(|(last, first)| (first..=last).contains(&WRITE_LOCK))
        });
        let mount_id = values("mnt_id:").next()?.to_owned();
        let is_cached = flags & O_DIRECT == 0;
        (flags & O_ACCMODE == O_RDWR).then_some(Self { path, descriptor, is_cached, is_locked, mount_id })
    }

    /// Whether its lock may keep another host from opening it. That of a device stays in one kernel.
    pub(crate) fn blocks_takeover(&self) -> bool {
        self.is_locked && !self.path.starts_with("/dev")
    }

    /// Whether it is a file in a guest's directory on a storage, where a start looks for a suspension note.
    pub(crate) fn is_volume(&self) -> bool {
        is_in_guest_folder(&self.path)
    }

    /// Whether an NFS server holds its lock. That server admits no other QEMU before it rejects this one's writes.
    pub(crate) fn is_locked_on_server(&self, mountinfo: &str) -> bool {
        let mount = mountinfo.lines().find(|line| line.split(' ').next() == Some(&self.mount_id));
        let file_system = mount.and_then(|line| line.split_once(" - ")).map_or("", |(_, rest)| rest);
        self.is_locked
            && file_system.starts_with("nfs")
            && file_system.contains(",local_lock=none")
            && !quorate_lxc::nfs_recovers_lost_locks()
    }
}

fn is_in_guest_folder(path: &Path) -> bool {
    let owner = path.parent().and_then(Path::file_name).unwrap_or_default();
    !path.starts_with("/dev") && owner.to_string_lossy().parse::<u32>().is_ok()
}

/// The directories of a QEMU's volumes. Read-only ones count, because QEMU may reopen an inactive image that way.
pub(crate) fn volume_folders(pid: Pid, directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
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
#[derive(Debug, Default)]
pub(crate) struct OpenFiles {
    pub(crate) images: Vec<Image>,
    /// It has a PCI device of the host, which keeps working while the process is frozen.
    pub(crate) has_passthrough: bool,
}

impl OpenFiles {
    /// Leaves out deleted files and those in the VM's run directory, which no other host opens.
    pub(crate) fn of(pid: Pid, directory: &Path) -> io::Result<Self> {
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

    /// Whether a write that is stuck in the kernel cannot reach an image after another host has opened it.
    pub(crate) fn are_locked_on_servers(&self, pid: Pid) -> bool {
        let mountinfo = fs::read_to_string(proc_dir(pid).join("mountinfo")).unwrap_or_default();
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
