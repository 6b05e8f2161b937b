//! Removes the mount marks that a fenced node has left on a container's shared volumes.
//!
//! ext4's multiple mount protection takes 45 s for each such volume. It watches the mark for a live mount, and then its own mark
//! for a concurrent one. After a takeover that relies on image locks or on a blocklist, those already keep out the old node and
//! any other: see "Mount marks after a takeover" in `services/ha/guard/README.md`.
//!
//! Only a mount that bypasses them can then be alive, such as an administrator's. It rewrites its mark twice in each check
//! interval, so the marks of all volumes are watched together for one interval, and stay if any has changed.

use std::{
    fs::{File, OpenOptions},
    io,
    time::Duration,
};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::{guard::mount_mark, loop_device::LoopDevice, stage::Located, staging::Staging, stale_mark::Mark};

/// Added to the check interval, which the kernel rounds down to seconds.
const MARGIN: Duration = Duration::from_secs(1);
/// The kernel lengthens the interval on a slow storage. A longer one is left to the mount, whose wait can be interrupted.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Removes the marks of these volumes, whose images `staging` has locked and attached. After a failure, the mounts wait as usual.
pub(crate) fn remove(volumes: &[&Located], staging: &Staging) {
    if let Err(error) = try_remove(volumes, staging) {
        tracing::warn!(%error, "cannot remove the mount marks of a fenced node");
    }
}

#[expect(clippy::disallowed_methods, reason = "it runs on the stage's thread, and measures a silence")]
fn try_remove(volumes: &[&Located], staging: &Staging) -> io::Result<()> {
    let read_all = || -> io::Result<Vec<Option<Mark>>> {
        volumes.iter().map(|one| with_device(one, staging, read)).collect()
    };
    let marks = read_all()?;
    let Some(interval) = marks.iter().flatten().map(Mark::check_interval).max() else { return Ok(()) };
    if interval > INTERVAL_MAX {
        return Err(io::Error::other(format!(
            "their check interval of {} s is too long",
            interval.as_secs()
        )));
    }
    std::thread::sleep(interval + MARGIN);
    if read_all()? != marks {
        return Err(io::Error::other("a host still has one of the volumes mounted"));
    }
    for (one, mark) in volumes.iter().zip(marks) {
        let Some(mark) = mark else { continue };
        with_device(one, staging, |device| mark.clear(device))?;
        tracing::info!(volume = %one.path.display(), "removed a fenced node's mount mark");
    }
    Ok(())
}

/// Reads a device's mark from its storage.
fn read(device: &File) -> io::Result<Option<Mark>> {
    posix_fadvise(device, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    mount_mark(device)?.map_or(Ok(None), |offset| Mark::read(device, offset))
}

/// Opens the block device of a volume. For an image that is its loop device, so a write fails once the lock is lost.
/// It stays open for one step only, so a volume that hangs does not keep an abandoned start from releasing the others.
fn with_device<T>(
    one: &Located,
    staging: &Staging,
    step: impl FnOnce(&File) -> io::Result<T>,
) -> io::Result<T> {
    let attached = staging.update(|held| held.devices.get(&one.mount.key).map(LoopDevice::try_clone));
    let attached = attached.map_err(|error| io::Error::other(error.to_string()))?.transpose()?;
    let path = attached.as_ref().map_or(one.path.as_path(), LoopDevice::path);
    let device = OpenOptions::new().read(true).write(true).open(path)?;
    step(&device)
}
