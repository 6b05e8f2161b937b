//! Shows the watchdog's feeder that the host still has a fenced VM's writes, in its cache or in flight.
//!
//! Whoever fences the VM holds a shared lock on a file with the VM's lease epoch. That file is outside the VM's run directory, and a thread
//! that is stuck in the kernel keeps the lock, so both outlast QEMU and that process. The mounts of a container's start are announced
//! in the same way.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_formats::{guest::runtime::RuntimeFiles, ha::Sid};
use rustix::process::Pid;

use crate::{Image, OpenFiles, images::mountinfo, present};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Has a file for each VMID. `guests` is the parent of the run directories.
fn directory(guests: &Path) -> PathBuf {
    guests.with_file_name("ha-write-back")
}

/// Announces a write-back of the VM with this run directory, until the result is closed.
pub fn announce(run_dir: &Path) -> io::Result<File> {
    let epoch = fs::read(RuntimeFiles(run_dir).guard_epoch())?;
    let directory = directory(run_dir.parent().unwrap_or(run_dir));
    fs::create_dir_all(&directory)?;
    // The feeder may be reading an earlier announcement, so the file is never empty.
    let path = directory.join(run_dir.file_name().unwrap_or_default());
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(&epoch)?;
    file.set_len(epoch.len() as u64)?;
    file.lock_shared()?;
    Ok(file)
}

/// Announces an image's write-back, unless it is clean or its server rejects late writes.
pub fn announce_image(qemu: Pid, run_dir: &Path, image: &Image) -> io::Result<Option<File>> {
    let is_harmless = RuntimeFiles(run_dir).flushed().exists()
        || !image.may_write_late(&mountinfo(qemu).unwrap_or_default());
    if is_harmless { Ok(None) } else { announce(run_dir).map(Some) }
}

/// Calls `kill` for a guarded QEMU, even after an error, and writes the cache of its `files` back in the background.
pub fn around_kill(
    qemu: Pid,
    run_dir: &Path,
    files: io::Result<OpenFiles>,
    kill: impl FnOnce(),
) -> io::Result<()> {
    let announced: Vec<_> = match present(files) {
        Ok(files) => {
            let images = files.unwrap_or_default().images.into_iter();
            images.map(|image| (announce_image(qemu, run_dir, &image), Some(image))).collect()
        }
        // Only root can list the files of a process that is exiting.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => vec![(Err(error), None)],
        // Its images are unknown, so all of the host's cache is written back.
        Err(_) => vec![(announce(run_dir).map(Some), None)],
    };
    kill();
    let mut result = Ok(());
    for (announcement, image) in announced {
        let Some(announcement) = announcement.transpose() else { continue };
        let started = announcement.and_then(|file| {
            std::thread::Builder::new().spawn(move || match image {
                Some(image) => run(&image, Some(file)),
                None => rustix::fs::sync(),
            })
        });
        result = result.and(started.map(drop));
    }
    result
}

/// Writes an image's cache back, and then ends the announcement. This blocks for as long as the storage does.
#[expect(clippy::disallowed_methods, reason = "it has its own thread")]
pub fn run(image: &Image, announcement: Option<File>) {
    while announcement.is_some() && image.device().is_some_and(has_writes_in_flight) {
        std::thread::sleep(POLL_INTERVAL);
    }
    if image.is_cached || (announcement.is_some() && image.device().is_none()) {
        // QEMU may have been killed by now. If not, it gets any error at its own next flush.
        let file = File::open(&image.descriptor).or_else(|_| File::open(&image.path));
        let _ = file.and_then(|file| file.sync_data());
    }
}

/// Source: `Documentation/ABI/stable/sysfs-block` of Linux.
fn has_writes_in_flight(device: &str) -> bool {
    let counts = fs::read_to_string(format!("/sys/class/block/{device}/inflight")).unwrap_or_default();
    counts.split_whitespace().nth(1).is_some_and(|writes| writes != "0")
}

/// The VMs whose write-back has not ended, and their epochs.
pub fn pending(guests: &Path) -> io::Result<Vec<(Sid, u64)>> {
    let mut found = Vec::new();
    for entry in present(fs::read_dir(directory(guests)))?.into_iter().flatten() {
        let path = entry?.path();
        if File::open(&path)?.try_lock().is_err() {
            let epoch = fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
            found.extend(
                path.file_name().and_then(|name| name.to_str()?.parse().ok()).map(|sid| (sid, epoch)),
            );
        }
    }
    Ok(found)
}
