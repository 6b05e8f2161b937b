//! The lock that keeps other nodes from mounting an image while this one can still write to it.
//!
//! It is an open file description (OFD) lock on the description that backs the loop device. The device keeps that description, so
//! the lock lasts until the last write-back is done, without any process. An NFS 4 client writes under the lock's stateid, and
//! fails those writes once the server has dropped the lock. Sources: `fcntl_locking(2)`, and `recover_lost_locks` in Linux's
//! `Documentation/admin-guide/kernel-parameters.txt`.

use std::{
    collections::BTreeMap,
    fs::File,
    io::ErrorKind,
    path::Path,
    time::{Duration, Instant},
};

use guestd_volumes::{Error as VolumeError, Storages};
use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use quorate_formats::storage::Storage;
use quorate_open_images::FileSystem;
use quorate_types::{GuestKind, Vmid};

use crate::{error::Error, loop_device::is_device, stage::Located};

/// The locked byte. It is far beyond the end of any image, so a server with mandatory locks still permits copies, and it is none
/// of the bytes that `qemu-img` locks. Nodes of all releases must agree on it.
const BYTE: libc::off_t = 1 << 62;
/// The kernel releases the lock shortly after it has removed the loop device from sysfs.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STARTED_OUTSIDE_HA: &str = "is on NFS, where only a start under HA locks it; run 'pct reboot'";

/// How a writable image is locked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Locking {
    mode: Mode,
    /// The server drops the lock in a long outage, and all later writes fail.
    can_be_lost: bool,
    /// This node cannot see the lock of another.
    pub(crate) is_blind: bool,
    /// Why its writes could still arrive after another node has mounted it, as the predicate of a sentence about its key.
    pub(crate) risk: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Hold,
    /// It takes no lock, but waits for that of a container which was started with other settings.
    Respect,
    Ignore,
}

/// The [`Locking`] of each writable image file, by key.
pub(crate) type Lockings = BTreeMap<String, Locking>;

/// Examines the file systems that hold these images.
pub(crate) async fn plan(storages: &Storages, located: &[Located]) -> Result<Lockings, Error> {
    let mut lockings = Lockings::new();
    for one in located.iter().filter(|one| !one.mount.is_read_only && !one.is_subvolume()) {
        let Some(volume) = one.mount.volume().filter(|_| !is_device(&one.path)) else { continue };
        let (entry, path) = (storages.storage_entry(volume.storage()).await?, one.path.clone());
        let examine = move || Ok(Locking::of(&path, &entry));
        lockings.insert(one.mount.key.clone(), storages.place_of(&one.path).await.io(examine).await?);
    }
    Ok(lockings)
}

impl Locking {
    fn of(image: &Path, storage: &Storage) -> Self {
        // The mount reports an image that cannot be opened.
        Self::on(&FileSystem::of(image).unwrap_or_else(|_| FileSystem::new("unknown", false)), storage)
    }

    fn on(file_system: &FileSystem, storage: &Storage) -> Self {
        let mode = match (storage.locks_images(), file_system.is_nfs3()) {
            (true, false) => Mode::Hold,
            (false, true) => Mode::Ignore,
            _ => Mode::Respect,
        };
        Self {
            mode,
            can_be_lost: file_system.is_nfs() && mode == Mode::Hold,
            is_blind: !file_system.shares_locks() || mode == Mode::Ignore,
            risk: storage.protection(GuestKind::Container, Some(file_system.locks())).risk(),
        }
    }

    /// For a container outside HA. No node takes it over, so it must not lose its writes in an outage.
    pub(crate) fn forgo_if_losable(&mut self) {
        if self.can_be_lost {
            self.mode = Mode::Respect;
            self.risk.get_or_insert_with(|| STARTED_OUTSIDE_HA.to_owned());
        }
    }

    /// Locks an image that is open for writing, until its last descriptor and its loop device are gone.
    pub(crate) fn acquire(&self, vmid: Vmid, key: &str, image: &File) -> Result<(), Error> {
        if self.mode != Mode::Hold {
            return self.check(vmid, key, image);
        }
        let attempt = || match fcntl(image, FcntlArg::F_OFD_SETLK(&exclusive())) {
            Ok(_) => Ok(true),
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            // Nothing relies on this lock.
            Err(_) if self.risk.is_some() => Ok(true),
            Err(errno) => Err(Error::container(vmid, key)(format!(
                "cannot lock its image: {}; repair the storage's locking, or set 'image-locking 0' on it",
                errno.desc()
            ))),
        };
        wait_for_release(vmid, key, attempt)
    }

    /// Opens an image for [`Self::check`]. A missing one has no lock, and is left to the caller's own access.
    pub(crate) fn check_path(&self, vmid: Vmid, key: &str, path: &Path) -> Result<(), Error> {
        match File::open(path) {
            Ok(image) => self.check(vmid, key, &image),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => {
                Err(Error::container(vmid, key)(format!("cannot open {}: {error}", path.display())))
            }
        }
    }

    /// Rejects an image that is locked. Any other error is left to the caller's own access.
    pub(crate) fn check(&self, vmid: Vmid, key: &str, image: &File) -> Result<(), Error> {
        wait_for_release(vmid, key, || {
            let mut lock = exclusive();
            Ok(self.mode == Mode::Ignore
                || fcntl(image, FcntlArg::F_OFD_GETLK(&mut lock)).is_err()
                || i32::from(lock.l_type) == libc::F_UNLCK)
        })
    }
}

fn exclusive() -> libc::flock {
    let (l_type, l_whence) = (libc::F_WRLCK as libc::c_short, libc::SEEK_SET as libc::c_short);
    libc::flock { l_type, l_whence, l_start: BYTE, l_len: 1, l_pid: 0 }
}

#[expect(clippy::disallowed_methods, reason = "it runs on a blocking thread, and the wait is bounded")]
fn wait_for_release(vmid: Vmid, key: &str, is_free: impl Fn() -> Result<bool, Error>) -> Result<(), Error> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while !is_free()? {
        if Instant::now() >= deadline {
            let reason = format!("another node holds the lock of {key}, and may still write to it");
            return Err(VolumeError::ImageLocked { vmid: vmid.get(), reason }.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, OpenOptions},
        process::Command,
    };

    use quorate_formats::storage::StorageConfig;
    use quorate_types::Reason;

    use super::*;
    use crate::loop_device::{LoopDevice, open_image};

    const NFS3: &str = "nfs s:/ rw,vers=3,local_lock=none";
    const NFS4: &str = "nfs4 s:/ rw,vers=4.2,local_lock=none";

    fn storage(locks_images: bool) -> Storage {
        let text = format!("dir: s\n\timage-locking {}\n", u8::from(locks_images));
        StorageConfig::parse(text.as_bytes()).unwrap().get("s").unwrap().clone()
    }

    #[test]
    fn only_a_lock_that_outlasts_all_writes_is_relied_on() {
        for (file_system, is_enabled, mode, is_reliable) in [
            (NFS4, true, Mode::Hold, true),
            (NFS4, false, Mode::Respect, false),
            ("nfs4 s:/ rw,vers=4.1,local_lock=posix", true, Mode::Hold, false),
            (NFS3, true, Mode::Respect, false),
            (NFS3, false, Mode::Ignore, false),
            ("cifs //s/a rw,vers=3.1.1,nobrl", true, Mode::Hold, false),
            ("fuse.glusterfs s:a rw", true, Mode::Hold, false),
            ("gfs2 /dev/sdb rw,localflocks", true, Mode::Hold, false),
            ("gfs2 /dev/sdb rw", true, Mode::Hold, true),
            ("ceph s:/ rw", true, Mode::Hold, true),
            ("ext4 /dev/sda rw", true, Mode::Hold, true),
            ("unknown", true, Mode::Hold, false),
        ] {
            let locking = Locking::on(&FileSystem::new(file_system, false), &storage(is_enabled));
            assert_eq!((locking.mode, locking.risk.is_none()), (mode, is_reliable), "{file_system}");
        }
        assert!(Locking::on(&FileSystem::new(NFS4, true), &storage(true)).risk.is_some());
    }

    #[test]
    fn a_node_with_local_locks_cannot_wait_for_another() {
        for (file_system, is_enabled, is_blind) in [
            (NFS4, false, false),
            (NFS3, true, false),
            (NFS3, false, true),
            ("nfs s:/ rw,vers=3,nolock,local_lock=all", true, true),
            ("gfs2 /dev/sdb rw,localflocks", true, true),
            ("cifs //s/a rw,vers=3.1.1,nobrl", true, true),
        ] {
            assert_eq!(
                Locking::on(&FileSystem::new(file_system, false), &storage(is_enabled)).is_blind,
                is_blind,
                "{file_system}"
            );
        }
    }

    #[test]
    fn a_container_outside_ha_holds_no_lock_that_an_outage_can_take() {
        for (file_system, mode, is_reliable) in
            [(NFS4, Mode::Respect, false), ("ext4 /dev/sda rw", Mode::Hold, true)]
        {
            let mut locking = Locking::on(&FileSystem::new(file_system, false), &storage(true));
            locking.forgo_if_losable();
            assert_eq!((locking.mode, locking.risk.is_none()), (mode, is_reliable), "{file_system}");
        }
    }

    #[test]
    fn the_loop_device_alone_holds_the_lock_and_copies_still_work() {
        if OpenOptions::new().write(true).open("/dev/loop-control").is_err() {
            return test_support::skip::not_tested("needs root and loop devices");
        }
        let (directory, vmid) = (tempfile::tempdir().unwrap(), Vmid::try_from(100).unwrap());
        let (image, copy) = (directory.path().join("a.raw"), directory.path().join("b.raw"));
        fs::write(&image, [7; 4096]).unwrap();
        let [locking, disabled] = [true, false].map(|is_enabled| Locking::of(&image, &storage(is_enabled)));
        let open = || open_image(&image, false).unwrap().file;
        let first = open_image(&image, false).unwrap();
        locking.acquire(vmid, "rootfs", &first.file).unwrap();
        let device = LoopDevice::attach(first).unwrap();

        for other in [&locking, &disabled] {
            assert_eq!(other.acquire(vmid, "rootfs", &open()).unwrap_err().classify().1, Reason::ImageLocked);
        }
        let mut convert = Command::new("qemu-img");
        match convert.args(["convert", "-f", "raw"]).args([&image, &copy]).status() {
            Ok(status) => assert!(status.success() && fs::read(&copy).unwrap() == [7; 4096]),
            Err(_) => test_support::skip::not_tested("qemu-img is not on the PATH"),
        }

        drop(device);
        // udev may have the device open for a moment.
        test_support::wait::blocking("the lock is released", Duration::from_secs(60), || {
            locking.acquire(vmid, "rootfs", &open())
        });
    }

    #[test]
    fn an_image_that_cannot_be_opened_does_not_count_as_unlocked() {
        let (directory, vmid) = (tempfile::tempdir().unwrap(), Vmid::try_from(100).unwrap());
        let (image, locking) =
            (directory.path().join("a.raw"), Locking::on(&FileSystem::new(NFS4, false), &storage(true)));
        locking.check_path(vmid, "rootfs", &image).unwrap();
        std::os::unix::fs::symlink(&image, &image).unwrap();
        assert!(locking.check_path(vmid, "rootfs", &image).is_err());
    }
}
