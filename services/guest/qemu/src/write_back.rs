//! Writes back the files of disks with `cache=unsafe`, which QEMU never flushes.
//!
//! Linux drops the data of a failed write-back, and reports that once to each open file description. Only QEMU's own is old enough
//! to get an error that another program has already seen. QEMU cannot be asked: even with `cache.no-flush` switched off, it skips
//! a flush unless the disk is written again. So guestd duplicates that descriptor, and records a failure while the process lives.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use guestd_volumes::Error as VolumeError;
use quorate_formats::guest::{
    ReadError, VmConfig, drive,
    references::{self, Reference},
};
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::{descriptors, error::Error, vm::Vm};

/// The cause that is on record while QEMU's descriptor is synced.
pub const UNKNOWN: &str = "presumably, because a check for write errors did not finish";

/// The writable disks with `cache=unsafe`, whose last writes stay in this node's cache when QEMU pauses the VM.
pub fn unflushed_disks(config: &VmConfig) -> Result<Vec<Reference>, ReadError> {
    let mut drives = drive::drives(config)?;
    drives.retain(|drive| !drive.is_read_only && drive.options.get("cache") == Some("unsafe"));
    let mut disks = references::active(&config.without_sections());
    disks.retain(|one| drives.iter().any(|drive| drive.slot.to_string() == one.key));
    Ok(disks)
}

/// Opens a file of an incoming VM before its copy begins, so that [`verify`] gets every error without tracing QEMU. Blocking.
pub fn watch(vm: &Vm, path: &Path) -> Result<(), Error> {
    let file = File::open(path).map_err(Error::file(path))?;
    vm.syncing.lock().entry(path.to_owned()).or_insert(file);
    Ok(())
}

/// Syncs a file of a VM, and fails if writes to it are known to be lost. Blocking.
pub fn sync(vm: &Vm, path: &Path) -> Result<(), Error> {
    sync_with(vm, path, |_| Ok(Vec::new()))
}

/// Like [`sync`], and also finds errors that another program has seen. The guest must no longer write.
///
/// For an incoming VM this fails if it cannot tell, because the source is about to delete the intact disk.
pub fn verify(vm: &Vm, path: &Path) -> Result<(), Error> {
    let (watched, pid) = (vm.syncing.lock().remove(path), vm.process.pid());
    sync_with(vm, path, |file| {
        let files = match watched {
            Some(watched) => Ok(vec![watched]),
            None if vm.run_state().incoming.is_some() => duplicates(pid, path, file),
            None => reachable_duplicates(pid, path, file),
        };
        files.map_err(|error| {
            let reason = format!(
                "cannot check for write errors on QEMU's descriptor: {error}; retry, or migrate the VM offline"
            );
            VolumeError::VolumeFailed { volume: path.display().to_string(), reason }.into()
        })
    })
}

fn sync_with(
    vm: &Vm,
    path: &Path,
    old_files: impl FnOnce(&File) -> Result<Vec<File>, Error>,
) -> Result<(), Error> {
    // A concurrent call could take the error, and record it only after this one has returned.
    let _syncing = vm.syncing.lock();
    check(vm, path)?;
    // The slow part uses a new descriptor, so that it leaves any error on QEMU's.
    let file = File::open(path).map_err(Error::file(path))?;
    let mut synced = file.sync_data();
    if synced.is_ok() {
        let files = old_files(&file)?;
        if files.is_empty() {
            return Ok(());
        }
        // The next sync consumes the last report of an error, so a crash of guestd must count as one.
        if let Err(error) = vm.set_lost_write(path, Some(UNKNOWN.to_owned())) {
            let _ = vm.set_lost_write(path, None);
            return Err(error);
        }
        synced = files.iter().try_for_each(File::sync_data);
    }
    if let Err(error) = &synced {
        tracing::warn!(vmid = vm.vmid.get(), path = %path.display(), %error, "the host has lost writes to a disk");
    }
    if let Err(error) = vm.set_lost_write(path, synced.err().map(|error| error.to_string())) {
        tracing::warn!(vmid = vm.vmid.get(), %error, "cannot persist the result of a sync");
    }
    check(vm, path)
}

/// Like [`duplicates`], but empty if the process has exited or may not be traced.
///
/// Neither is a fault of the disk. A source's QEMU can die after it has sent everything, and then the target has the only copy of
/// the VM. Without root, Yama denies access to a daemonized process.
fn reachable_duplicates(pid: u32, path: &Path, file: &File) -> io::Result<Vec<File>> {
    duplicates(pid, path, file).or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::SRCH | Errno::NOENT | Errno::BADF | Errno::PERM | Errno::ACCESS | Errno::NOSYS) => {
            tracing::warn!(
                pid, path = %path.display(), %error,
                "cannot access QEMU's descriptor, so a write error that another program has seen goes unnoticed"
            );
            Ok(Vec::new())
        }
        _ => Err(error),
    })
}

/// Whether a process has the file open that is now at this path. Blocking.
pub(crate) fn has_open(pid: u32, path: &Path) -> Result<bool, Error> {
    let found = File::open(path).and_then(|file| duplicates(pid, path, &file));
    found.map(|files| !files.is_empty()).map_err(Error::file(path))
}

/// Duplicates a process's descriptors of `file`.
fn duplicates(pid: u32, path: &Path, file: &File) -> io::Result<Vec<File>> {
    let (wanted, path) = (file.metadata()?, path.canonicalize()?);
    // The name comes first, because other files may be on a hung storage.
    let is_same = |link: &Path, target: &Path| {
        Ok(target.file_name() == path.file_name()
            && fs::metadata(link).map(|open| (open.dev(), open.ino()))? == (wanted.dev(), wanted.ino()))
    };
    Ok(descriptors::duplicate(pid, is_same)?.into_iter().map(File::from).collect())
}

/// Fails if a [`sync`] or [`verify`] of this file has found lost writes.
pub fn check(vm: &Vm, path: &Path) -> Result<(), Error> {
    let (volume, state) = (path.display().to_string(), vm.run_state());
    let Some(cause) = state.lost_writes.get(&volume) else { return Ok(()) };
    let remedy = match state.incoming {
        Some(_) => "repair the target storage, or choose another",
        None => "repair the storage, then stop the VM and check its file systems",
    };
    let reason = format!("the host has lost writes to it ({cause}); {remedy}");
    Err(VolumeError::VolumeFailed { volume, reason }.into())
}

/// The files that an incoming VM exports to the mirror jobs of its source, and does not flush.
///
/// A disk on librbd has no file. Its cache is write-through until the first flush, which QEMU never sends.
pub async fn unflushed_exports(vm: &Vm) -> Result<Vec<PathBuf>, Error> {
    let exports = vm.execute("query-block-exports", Value::Null).await?;
    let exported = exports.as_array().into_iter().flatten().filter_map(|export| export["node-name"].as_str());
    // Each node of a disk is named after its key.
    let files: Vec<String> =
        exported.filter_map(|name| Some(format!("file-{}", name.split_once('-')?.1))).collect();
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let unflushed = nodes.as_array().into_iter().flatten().filter(|node| {
        files.iter().any(|name| node["node-name"] == name.as_str())
            && node["cache"]["no-flush"] == true
            && matches!(node["drv"].as_str(), Some("file" | "host_device"))
    });
    Ok(unflushed.filter_map(|node| node["file"].as_str().map(PathBuf::from)).collect())
}

#[cfg(test)]
mod tests {
    use std::{
        process::{Command, Stdio},
        thread,
    };

    use nix::unistd::{Uid, geteuid, setfsuid};

    use super::*;

    #[test]
    fn a_process_that_is_out_of_reach_does_not_fail_the_check() {
        let path = Path::new("/dev/null");
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let (pid, file) = (child.id(), File::open(path).unwrap());
        let count = || reachable_duplicates(pid, path, &file).unwrap().len();
        assert_ne!(count(), 0);

        if geteuid().is_root() {
            // The file system UID belongs to the thread.
            let as_nobody = || {
                setfsuid(Uid::from_raw(65534));
                (duplicates(pid, path, &file).unwrap_err().kind(), count())
            };
            let denied = thread::scope(|scope| scope.spawn(as_nobody).join().unwrap());
            assert_eq!(denied, (io::ErrorKind::PermissionDenied, 0));
        }

        // This closes its input.
        child.wait().unwrap();
        assert!(duplicates(pid, path, &file).is_err());
        assert_eq!(count(), 0);
    }
}
