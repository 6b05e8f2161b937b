//! Duplicates the file descriptors of a QEMU process, for what QMP cannot do. That needs the permission to trace it.

use std::{
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use quorate_open_images::{OpenFiles, is_stale};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// An image that QEMU can no longer read through its descriptor, although its storage works. `directory` is the VM's run
/// directory. Blocking.
pub fn stale_image(pid: u32, directory: &Path) -> io::Result<Option<PathBuf>> {
    let qemu = pid.try_into().ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    for image in OpenFiles::of(qemu, directory)?.images {
        let held = duplicate(pid, |_, target| Ok(target == image.path))?;
        if held.into_iter().any(|held| is_stale(&held.into(), &image.path)) {
            return Ok(Some(image.path));
        }
    }
    Ok(None)
}

/// Duplicates each descriptor that `is_wanted` selects by its link in `/proc` and that link's target.
pub(crate) fn duplicate(
    pid: u32,
    is_wanted: impl Fn(&Path, &Path) -> io::Result<bool>,
) -> io::Result<Vec<OwnedFd>> {
    let descriptors = format!("/proc/{pid}/fd");
    let pid = pid.try_into().ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    let (process, mut found) = (pidfd_open(pid, PidfdFlags::empty())?, Vec::new());
    for entry in fs::read_dir(descriptors)? {
        let link = entry?.path();
        let Some(target) = quorate_daemon::if_found(fs::read_link(&link))? else { continue };
        if let Some(number) = link.file_name().and_then(|number| number.to_str()?.parse().ok())
            && is_wanted(&link, &target)?
        {
            found.push(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
        }
    }
    Ok(found)
}
