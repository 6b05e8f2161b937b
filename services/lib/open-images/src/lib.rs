//! Inspects a guest's images for fencing: which ones a QEMU has open, whether their locks keep another host out, and
//! whether their cache is still being written back.
//!
//! guestd, the HA guard and the watchdog's feeder share this crate.

mod file_system;
mod images;
mod stale;
pub mod write_back;

use std::{fs, io, path::PathBuf};

pub use file_system::FileSystem;
pub use images::{Image, OpenFiles, volume_folders};
use rustix::{io::Errno, process::Pid};
pub use stale::is_stale;

/// The directory of a process or thread in `/proc`.
#[must_use]
pub fn proc_dir(pid: Pid) -> PathBuf {
    format!("/proc/{}", pid.as_raw_nonzero()).into()
}

/// Whether a process has begun to exit. Its files can then no longer be listed, although closing them may wait for a storage.
#[must_use]
pub fn is_exiting(pid: Pid) -> bool {
    present(fs::read(proc_dir(pid).join("cmdline"))).is_ok_and(|line| line.unwrap_or_default().is_empty())
}

/// `None` if the file or its process is gone. Any other error proves nothing about the process.
pub fn present<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::SRCH) => Ok(None),
            _ => Err(error),
        },
    }
}
