//! The mount point. It is created if missing, taken over from a killed configd, and rejected if it contains files.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use nix::mount::{MntFlags, umount2};
use quorate_formats::syntax::mounts::{Entry, entries, unescape};

/// The source name of our mounts in the mount table.
pub(super) const SOURCE: &str = "quorate";
/// Maximum number of stacked stale mounts that are removed.
const LAYERS_MAX: usize = 16;
/// Maximum number of names in the error for a non-empty mount point.
const REPORTED_NAMES_MAX: usize = 3;

/// The reason why the mount point is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum PointError {
    /// The directory cannot be created or read.
    #[error("cannot use {path}")]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The stale mount of a killed configd cannot be removed.
    #[error("cannot remove the stale mount of an earlier configd at {path}")]
    StaleMount {
        path: PathBuf,
        #[source]
        source: nix::Error,
    },
    /// Another file system is mounted there.
    #[error("another file system, '{source_name}', is mounted at {path}; unmount it and restart configd")]
    Occupied { path: PathBuf, source_name: String },
    /// It would hide files.
    #[error(
        "{path} is not empty ({names}), and a mount would hide these files; move them away and restart configd"
    )]
    NotEmpty { path: PathBuf, names: String },
}

/// Prepares the mount point. Returns its path, with symbolic links in its parents resolved.
///
/// It is never accessed while something is mounted on it: a hung daemon would hang this one too.
pub(super) fn prepare(path: &Path) -> Result<PathBuf, PointError> {
    let directory = |source| PointError::Directory { path: path.to_owned(), source };
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(directory(io::ErrorKind::InvalidInput.into()));
    };
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o755);
    builder.create(parent).map_err(directory)?;
    let path = parent.canonicalize().map_err(directory)?.join(name);
    take_over(&path)?;
    builder.create(&path).map_err(directory)?;
    check_empty(&path)?;
    Ok(path)
}

/// Unmounts lazily. Open files stay usable until they are closed.
pub(super) fn detach(path: &Path) -> nix::Result<()> {
    umount2(path, MntFlags::MNT_DETACH)
}

/// Detaches our mount, and fails all its requests.
pub(super) fn abort(path: &Path) -> nix::Result<()> {
    umount2(path, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH)
}

/// The device of our mount at this path, as seen by a process or thread below `/proc`.
pub(super) fn own_device(process: &str, path: &Path) -> Option<String> {
    device(process, |mount| is_at(mount, path) && mount.source == SOURCE)
}

/// The device, as `major:minor`, of what is mounted here.
pub(super) fn device_at(path: &Path) -> Option<String> {
    device("self", |mount| is_at(mount, path))
}

/// The device of a mount that a process uses: each namespace and each bind mount has another id for the same one.
pub(super) fn device_of(pid: u32, id: u64) -> Option<String> {
    let id = id.to_string();
    device("self", |mount| mount.id == id).or_else(|| device(&pid.to_string(), |mount| mount.id == id))
}

fn device(process: &str, wanted: impl Fn(&Entry<'_>) -> bool) -> Option<String> {
    let mounts = fs::read(format!("/proc/{process}/mountinfo")).ok()?;
    entries(&String::from_utf8_lossy(&mounts)).rfind(wanted).map(|mount| mount.device.to_owned())
}

fn is_at(mount: &Entry<'_>, path: &Path) -> bool {
    Path::new(&unescape(mount.point)) == path
}

fn take_over(path: &Path) -> Result<(), PointError> {
    for _ in 0..LAYERS_MAX {
        let mounts = fs::read_to_string("/proc/self/mountinfo")
            .map_err(|source| PointError::Directory { path: path.to_owned(), source })?;
        let Some(mount) = entries(&mounts).rfind(|mount| is_at(mount, path)) else {
            return Ok(());
        };
        if mount.source != SOURCE {
            return Err(PointError::Occupied { path: path.to_owned(), source_name: unescape(mount.source) });
        }
        tracing::info!(path = %path.display(), "taking over the mount of an earlier configd");
        detach(path).map_err(|source| PointError::StaleMount { path: path.to_owned(), source })?;
    }
    Err(PointError::StaleMount { path: path.to_owned(), source: nix::Error::EBUSY })
}

fn check_empty(path: &Path) -> Result<(), PointError> {
    let directory = |source| PointError::Directory { path: path.to_owned(), source };
    let entries = fs::read_dir(path).map_err(directory)?;
    let names: Vec<String> = entries
        .flatten()
        .take(REPORTED_NAMES_MAX)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(PointError::NotEmpty { path: path.to_owned(), names: names.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_mount_point_is_created() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = prepare(&dir.path().join("etc/pve")).expect("an empty directory");
        assert!(path.is_dir());
        assert!(prepare(&path).is_ok(), "it is still empty");
    }

    #[test]
    fn files_are_not_hidden() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join("storage.cfg"), "dir: local\n").expect("writable");
        let error = prepare(dir.path()).expect_err("it holds a file").to_string();
        assert!(error.contains("storage.cfg") && error.contains("move them away"), "{error}");
    }

    #[test]
    fn a_mount_point_that_is_not_a_directory_is_an_error() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("pve");
        fs::write(&path, "").expect("writable");
        assert!(matches!(prepare(&path), Err(PointError::Directory { .. })));
    }
}
