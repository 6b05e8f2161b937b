//! Whether a directory storage is online.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::sys::statvfs::statvfs;

use super::location::{Location, Mount};

/// The mounts that this process sees.
const MOUNT_TABLE: &str = "/proc/self/mounts";

/// Verifies that a storage's files are really there, and not the empty directory on which they would be mounted.
pub(super) fn check_online(root: &Path, location: &Location) -> Result<(), String> {
    let directory = root.join(&location.path);
    if let Some(point) = &location.mount_point {
        let point = root.join(point);
        let is_mounted = mount_of(&point)?
            .is_some_and(|(canonical, mount)| mount.point == canonical && mount.file_system != "autofs");
        if !is_mounted {
            return Err(format!(
                "it is offline: {} is not mounted (is_mountpoint); mount it",
                point.display()
            ));
        }
    }
    if let Some(kind) = location.file_systems.first() {
        let is_mounted = mount_of(&directory)?
            .is_some_and(|(_, mount)| location.file_systems.contains(&mount.file_system.as_str()));
        if !is_mounted {
            let alternative = match *kind {
                "nfs" => ", or set 'server' and 'export'",
                "cifs" => ", or set 'server' and 'share'",
                _ => "",
            };
            return Err(format!(
                "it is offline: its {kind} share is not mounted at {}; mount it there{alternative}",
                directory.display()
            ));
        }
        // Unlike `stat`, this is never served from a cache, so nothing begins on a share whose server is down.
        statvfs(&directory)
            .map_err(|error| format!("it is offline: {}: {}", directory.display(), error.desc()))?;
    }
    // A dangling symbolic link points at something that is not mounted.
    let can_be_created = location.creates_path && fs::symlink_metadata(&directory).is_err();
    if directory.is_dir() || can_be_created {
        return Ok(());
    }
    Err(format!("it is offline: the directory {} does not exist; mount or create it", directory.display()))
}

/// A directory's canonical path and the mount that holds it; `None` if the directory does not exist.
pub(super) fn mount_of(directory: &Path) -> Result<Option<(PathBuf, Mount)>, String> {
    // Looking inside the directory triggers an automount.
    let canonical = match fs::metadata(directory.join(".")).and_then(|_| directory.canonicalize()) {
        Ok(canonical) => canonical,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("it is offline: {}: {error}", directory.display())),
    };
    let table = fs::read(MOUNT_TABLE).map_err(|error| format!("cannot read {MOUNT_TABLE}: {error}"))?;
    Ok(Mount::containing(&String::from_utf8_lossy(&table), &canonical).map(|mount| (canonical, mount)))
}
