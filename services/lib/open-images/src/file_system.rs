//! The reach of a file system's locks. Sources: `nfs(5)`, `gfs2(5)`, `proc_pid_mountinfo(5)`.

use std::{collections::BTreeMap, fs, io, os::fd::AsRawFd as _, path::Path};

use quorate_formats::storage::{Locks, StorageKind};
use quorate_types::GuestKind;
use rustix::fs::{Mode, OFlags, open};

/// All users of these file systems share one kernel, and so its locks and its cache.
const LOCAL: [&str; 10] =
    ["bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"];

/// A mounted file system.
#[derive(Debug, Clone)]
pub struct FileSystem {
    /// Its type, source and options.
    description: String,
    recovers_lost_locks: bool,
}

impl FileSystem {
    /// `description` is the end of its line in `mountinfo`. An NFS client that `recovers_lost_locks` takes a lost lock again and
    /// continues to write, so that the lock protects nothing.
    #[must_use]
    pub fn new(description: &str, recovers_lost_locks: bool) -> Self {
        Self { description: description.to_owned(), recovers_lost_locks }
    }

    /// The file system that holds a file. This may wait for the storage.
    pub fn of(path: &Path) -> io::Result<Self> {
        // Unlike a real open, this waits for no delegation of another NFS client.
        let file = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let info = fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd()))?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).unwrap_or_default();
        Ok(Self::of_mount(&String::from_utf8_lossy(&fs::read("/proc/thread-self/mountinfo")?), id.trim()))
    }

    pub(crate) fn of_mount(mountinfo: &str, id: &str) -> Self {
        let mount = mountinfo.lines().find(|line| line.split(' ').next() == Some(id));
        let description = mount.and_then(|line| line.split_once(" - ")).map_or("unknown", |(_, rest)| rest);
        let recovers = description.starts_with("nfs")
            && fs::read_to_string("/sys/module/nfs/parameters/recover_lost_locks")
                .is_ok_and(|it| it.trim() == "Y");
        Self::new(description, recovers)
    }

    fn kind(&self) -> &str {
        self.description.split(' ').next().unwrap_or_default()
    }

    fn options(&self) -> impl Iterator<Item = &str> {
        self.description.rsplit(' ').next().unwrap_or_default().split(',')
    }

    /// Whether it is NFS, of any version.
    #[must_use]
    pub fn is_nfs(&self) -> bool {
        matches!(self.kind(), "nfs" | "nfs4")
    }

    /// Whether it is NFS before version 4. Such a server keeps the locks of a dead node until that node boots again, which would
    /// block every takeover, so guests take none there.
    #[must_use]
    pub fn is_nfs3(&self) -> bool {
        self.kind() == "nfs" && !self.options().any(|option| option.starts_with("vers=4"))
    }

    /// Whether all hosts that use it see each other's locks.
    #[must_use]
    pub fn shares_locks(&self) -> bool {
        let has = |wanted: &str| self.options().any(|option| option == wanted);
        match self.kind() {
            "nfs" | "nfs4" => has("local_lock=none") || has("local_lock=flock"),
            "gfs2" => !has("localflocks"),
            kind => kind == "ceph" || LOCAL.contains(&kind),
        }
    }

    /// The reach of its locks.
    #[must_use]
    pub fn locks(&self) -> Locks {
        match (self.is_nfs(), self.shares_locks()) {
            _ if self.is_nfs3() => Locks::Nfs3,
            (true, false) => Locks::NfsLocal,
            (true, true) if self.recovers_lost_locks => Locks::NfsRecovered,
            _ if LOCAL.contains(&self.kind()) => Locks::OneKernel,
            (_, true) => Locks::Shared,
            (false, false) => Locks::Unreliable(self.kind().to_owned()),
        }
    }

    /// Why the lock of a VM's image on it does not keep a second writer out, whichever storage the image belongs to.
    #[must_use]
    pub fn lock_risk(&self) -> Option<String> {
        StorageKind::Directory.protection(&BTreeMap::new(), GuestKind::Vm, Some(self.locks())).risk()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_locks_of_nfs_4_keep_a_late_writer_out() {
        for (description, is_nfs3) in [
            ("nfs s:/ rw,vers=3,local_lock=none", true),
            ("nfs s:/ rw,vers=4.1,local_lock=none", false),
            ("nfs4 s:/ rw,vers=4.2,local_lock=none", false),
        ] {
            let file_system = FileSystem::new(description, false);
            assert_eq!(
                (file_system.is_nfs3(), file_system.lock_risk().is_some()),
                (is_nfs3, is_nfs3),
                "{description}"
            );
        }
    }
}
