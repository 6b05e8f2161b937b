//! Shows the watchdog's feeder that the host is still writing a fenced VM's cache back.
//!
//! The guard holds a shared lock on a file with the VM's lease epoch. That file is outside the VM's run directory, and a thread
//! that is stuck in the kernel keeps the lock, so both outlast QEMU and the guard.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use quorate_formats::{guest::runtime::RuntimeFiles, ha::Sid};

use crate::{images::Image, process::present, sid_of};

/// Has a file for each VMID. `guests` is the parent of the run directories.
fn directory(guests: &Path) -> PathBuf {
    guests.with_file_name("ha-write-back")
}

/// Announces a write-back of the VM with this run directory, until the result is closed.
pub(crate) fn announce(run_dir: &Path) -> io::Result<File> {
    let epoch = fs::read(RuntimeFiles(run_dir).guard_epoch())?;
    let directory = directory(run_dir.parent().unwrap_or(run_dir));
    fs::create_dir_all(&directory)?;
    let mut file = File::create(directory.join(run_dir.file_name().unwrap_or_default()))?;
    file.write_all(&epoch)?;
    file.lock_shared()?;
    Ok(file)
}

/// Writes an image's cache back, and then ends the announcement. This blocks for as long as the storage does.
pub(crate) fn run(image: &Image, _announcement: Option<File>) {
    if image.is_cached {
        // QEMU may have been killed by now. If not, it gets any error at its own next flush.
        let file = File::open(&image.descriptor).or_else(|_| File::open(&image.path));
        let _ = file.and_then(|file| file.sync_data());
    }
}

/// The VMs whose write-back has not ended, and their epochs.
pub(crate) fn pending(guests: &Path) -> io::Result<Vec<(Sid, u64)>> {
    let mut found = Vec::new();
    for entry in present(fs::read_dir(directory(guests)))?.into_iter().flatten() {
        let path = entry?.path();
        if File::open(&path)?.try_lock().is_err() {
            let epoch = fs::read_to_string(&path)?.trim().parse().map_err(io::Error::other)?;
            found.extend(sid_of(&path).map(|sid| (sid, epoch)));
        }
    }
    Ok(found)
}
