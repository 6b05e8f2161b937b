//! `var/lib/quorate/guestd/mounts/STORAGE.json`: the mount on which this node has seen a directory storage.
//!
//! While that is not mounted, the storage is offline: its files would land on the file system below, and vanish when the mount
//! returns. Each node keeps its own record, as one path can be a mount on some nodes only. `is_mountpoint` replaces it.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use quorate_formats::storage::Storage;
use quorate_state::Format;
use serde_json::{Value, json};

use super::{location::Location, mount::mount_of};
use crate::names;

const DIRECTORY: &str = "var/lib/quorate/guestd/mounts";

/// Fails while the recorded mount is missing, and otherwise records the present one.
pub(super) fn check(root: &Path, entry: &Storage, location: &Location) -> Result<(), String> {
    check_with(root, entry, location, |directory| {
        let found = mount_of(directory)?.filter(|(_, mount)| mount.file_system != "autofs");
        Ok(found.map(|(_, mount)| mount.point))
    })
}

/// `point_of` gives the mount point that holds a directory; `None` if that does not exist.
fn check_with(
    root: &Path,
    entry: &Storage,
    location: &Location,
    point_of: impl Fn(&Path) -> Result<Option<PathBuf>, String>,
) -> Result<(), String> {
    let (name, file) = (&entry.name, root.join(DIRECTORY).join(format!("{}.json", entry.name)));
    if entry.settings.contains_key("is_mountpoint") || !location.file_systems.is_empty() {
        // There usually is none.
        let _ = fs::remove_file(file);
        return Ok(());
    }
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    let known = read(&file, &location.path)?.map(|point| root.join(point));
    if let Some(point) = &known
        && point_of(point)?.as_ref() != Some(point)
    {
        return Err(format!(
            "it is offline: {} is not mounted; mount it, or run 'pvesm set {name} --is_mountpoint 0' if the storage has left that mount",
            point.display()
        ));
    }
    let directory = root.join(&location.path);
    let existing = directory.ancestors().find(|path| path.is_dir()).unwrap_or(&root);
    // The node cannot run without the mount that holds its root.
    let present = point_of(existing)?.filter(|point| !root.starts_with(point));
    if let Some(point) = present.filter(|point| Some(point) != known.as_ref())
        && let Err(error) = write(&file, &location.path, point.strip_prefix(&root).unwrap_or(&point))
    {
        // A full root file system must not take other storages offline. The next use tries again.
        tracing::warn!(storage = name, %error, "cannot record the mount of a storage");
    }
    Ok(())
}

/// The recorded mount point, unless the storage had another path then.
fn read(file: &Path, path: &Path) -> Result<Option<PathBuf>, String> {
    let unreadable = |cause: String| format!("cannot read {}: {cause}; repair or delete it", file.display());
    let content = match fs::read(file) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        read => read.map_err(|error| unreadable(error.to_string()))?,
    };
    let record: Value =
        Format::V1.parse(file.display(), &content).map_err(|error| unreadable(error.to_string()))?;
    let field = |key: &str| record[key].as_str().map(PathBuf::from);
    Ok(field("mount_point").filter(|_| field("path").as_deref() == Some(path)))
}

fn write(file: &Path, path: &Path, point: &Path) -> io::Result<()> {
    let _exclusive = names::exclusive(DIRECTORY.to_owned());
    let record = json!({ "path": path.to_string_lossy(), "mount_point": point.to_string_lossy() });
    let (directory, partial) = (file.parent().unwrap_or(file), file.with_added_extension("part"));
    fs::create_dir_all(directory)?;
    let mut new = File::create(&partial)?;
    new.write_all(&serde_json::to_vec(&Format::V1.marked(&record))?)?;
    new.sync_all()?;
    fs::rename(partial, file)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;

    /// Checks a storage with these settings while these directories are mounted.
    fn is_online(root: &Path, settings: &str, mounted: &[&str]) -> bool {
        let config = StorageConfig::parse(format!("dir: usb\n\t{settings}\n").as_bytes()).unwrap();
        let (entry, root) = (config.get("usb").unwrap(), root.canonicalize().unwrap());
        let point_of = |directory: &Path| {
            let point =
                mounted.iter().map(|point| root.join(point)).rfind(|point| directory.starts_with(point));
            Ok(Some(point.unwrap_or_else(|| "/".into())))
        };
        check_with(&root, entry, &Location::of(entry).unwrap(), point_of).is_ok()
    }

    #[test]
    fn a_storage_is_offline_without_the_mount_on_which_it_was_seen() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("mnt/usb")).unwrap();
        let path = "path /mnt/usb/pve";
        for (settings, mounted, expected) in [
            (path, &[][..], true),
            (path, &["mnt", "mnt/usb"], true),
            (path, &["mnt"], false),
            (path, &[], false),
            (path, &["mnt/usb"], true),
            ("path /srv", &[], true),
            ("path /mnt/usb/pve\n\tis_mountpoint 0", &[], true),
            (path, &[], true),
        ] {
            assert_eq!(is_online(root.path(), settings, mounted), expected, "{settings} with {mounted:?}");
        }
    }

    #[test]
    fn version_1_is_read_and_a_newer_record_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join(DIRECTORY)).unwrap();
        for (version, is_readable) in [(1, true), (2, false)] {
            let record = format!(r#"{{"format_version":{version},"mount_point":"mnt","path":"mnt/a"}}"#);
            fs::write(root.path().join(DIRECTORY).join("usb.json"), record).unwrap();
            assert!(!is_online(root.path(), "path /mnt/a", &[]));
            assert_eq!(is_online(root.path(), "path /mnt/a", &["mnt"]), is_readable);
        }
    }
}
