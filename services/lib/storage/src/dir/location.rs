//! Where a storage is on a node, and what must be mounted for it to be online.

use std::path::{Component, Path, PathBuf};

use quorate_formats::{
    storage::Storage,
    syntax::{mounts::unescape, property::boolean},
};

/// Keys that decide which files a volume ID refers to. Proxmox VE takes the first line of a repeated key and release 0.1.0 the last,
/// so either value may be the one that the guests' disks depend on.
const LOCATING_KEYS: [&str; 3] = ["path", "shared", "is_mountpoint"];

/// The directory of a storage and the conditions for using it. Paths are relative to the node's root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// The storage's directory.
    pub path: PathBuf,
    /// `is_mountpoint`: something must be mounted exactly here.
    pub mount_point: Option<PathBuf>,
    /// The directory must be on a file system of one of these types; empty for any.
    pub file_systems: &'static [&'static str],
    /// A missing directory is created on first use.
    pub creates_path: bool,
    /// Missing content directories, such as `images` and `dump`, are created on first use.
    pub creates_subdirs: bool,
    /// `image-locking`: QEMU locks the images of a running VM.
    pub locks_images: bool,
}

impl Location {
    /// Interprets a storage's settings.
    ///
    /// # Errors
    /// Why no node can use this storage, as part of a sentence.
    pub fn of(storage: &Storage) -> Result<Self, String> {
        if !storage.kind().is_supported() {
            let kind = &storage.kind;
            return Err(format!("storages of the type '{kind}' are not supported"));
        }
        if !storage.capabilities().has_files {
            return Err("it holds no files".to_owned());
        }
        for (key, later) in storage.repeated.iter().filter(|(key, _)| LOCATING_KEYS.contains(&key.as_str())) {
            if let Some(first) = storage.settings.get(key).filter(|first| *first != later) {
                return Err(format!(
                    "it has both '{key} {first}' and '{key} {later}'; remove one from storage.cfg"
                ));
            }
        }
        let file_systems = storage.kind().share_file_systems();
        let path = match storage.path() {
            Some(path) => relative("path", path)?,
            None if !file_systems.is_empty() => Path::new("mnt/pve").join(&storage.name),
            None => return Err("it has no 'path'".to_owned()),
        };
        let mount_point = match storage.settings.get("is_mountpoint") {
            None => None,
            Some(value) => match boolean(value) {
                Some(is_mount_point) => is_mount_point.then(|| path.clone()),
                None => Some(relative("is_mountpoint", value)?),
            },
        };
        let mkdir = storage.flag("mkdir", true)?;
        // A directory that one node creates for itself is not the one that the others see.
        let can_be_created = !storage.is_shared() || mount_point.is_some();
        Ok(Self {
            path,
            mount_point,
            file_systems,
            creates_path: storage.flag("create-base-path", mkdir)?
                && can_be_created
                && file_systems.is_empty(),
            creates_subdirs: storage.flag("create-subdirs", mkdir)?,
            locks_images: storage.flag("image-locking", true)?,
        })
    }
}

fn relative(key: &str, value: &str) -> Result<PathBuf, String> {
    let path = Path::new(value);
    match path.strip_prefix("/") {
        Ok(relative) if !path.components().any(|part| part == Component::ParentDir) => {
            Ok(relative.to_owned())
        }
        _ => Err(format!("invalid '{key} {value}': expected an absolute path without '..'")),
    }
}

/// An entry of the kernel's mount table, or of `/etc/fstab`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mount {
    /// The device or share.
    pub(super) source: String,
    /// The mount point.
    pub(super) point: PathBuf,
    /// The file system type.
    pub(super) file_system: String,
}

impl Mount {
    /// The mount that holds a canonical path, from the text of `/proc/self/mounts` (see fstab(5)).
    #[must_use]
    pub(super) fn containing(table: &str, path: &Path) -> Option<Self> {
        let mounts = table.lines().filter_map(|line| {
            let mut fields = line.split_ascii_whitespace();
            let source = unescape(fields.next().filter(|source| !source.starts_with('#'))?);
            let point = PathBuf::from(unescape(fields.next()?));
            Some(Self { source, point, file_system: fields.next()?.to_owned() })
        });
        // Of several mounts on one directory the last is on top, and `max_by_key` returns the last.
        mounts
            .filter(|mount| path.starts_with(&mount.point))
            .max_by_key(|mount| mount.point.components().count())
    }
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;

    fn location(text: &str) -> Result<Location, String> {
        Location::of(StorageConfig::parse(text.as_bytes()).unwrap().get("s").unwrap())
    }

    #[test]
    fn a_share_has_a_default_path_that_is_never_created() {
        let share = location("\u{feff}nfs: s\r\n\tserver nas\r\n").unwrap();
        assert_eq!((share.path.to_str(), share.creates_path), (Some("mnt/pve/s"), false));
        assert_eq!(share.file_systems, ["nfs", "nfs4"]);
    }

    #[test]
    fn options_decide_what_is_created_and_what_must_be_mounted() {
        let of = |options: &str| {
            let found = location(&format!("dir: s\n\tpath /mnt/a/b\n{options}")).unwrap();
            (found.mount_point, found.creates_path, found.creates_subdirs)
        };
        assert_eq!(of(""), (None, true, true));
        assert_eq!(of("\tpath /mnt/a/b\n"), (None, true, true));
        assert_eq!(of("\tis_mountpoint yes\n"), (Some("mnt/a/b".into()), true, true));
        assert_eq!(of("\tis_mountpoint /mnt/a\n\tshared 1\n"), (Some("mnt/a".into()), true, true));
        assert_eq!(of("\tis_mountpoint 0\n\tshared 1\n"), (None, false, true));
        assert_eq!(of("\tmkdir 0\n"), (None, false, false));
        assert_eq!(of("\tcreate-base-path 0\n"), (None, false, true));
        assert_eq!(of("\tmkdir 0\n\tcreate-subdirs 1\n"), (None, false, true));
    }

    #[test]
    fn an_unusable_storage_is_explained() {
        for (text, reason) in [
            ("iscsi: s\n\tportal san\n", "'iscsi' are not supported"),
            ("plugin: s\n\tpath /mnt/s\n", "'plugin' are not supported"),
            ("dir: s\n", "no 'path'"),
            ("dir: s\n\tpath /old\n\tpath /new\n", "both 'path /old' and 'path /new'"),
            ("dir: s\n\tpath /a\n\tshared 1\n\tshared 0\n", "both 'shared 1' and 'shared 0'"),
            ("dir: s\n\tpath /a/../b\n", "invalid 'path /a/../b'"),
            ("dir: s\n\tpath /a\n\tis_mountpoint maybe\n", "invalid 'is_mountpoint maybe'"),
            ("dir: s\n\tpath /a\n\tmkdir 2\n", "invalid 'mkdir 2'"),
            ("nfs: s\n\timage-locking never\n", "invalid 'image-locking never'"),
        ] {
            assert!(location(text).unwrap_err().contains(reason), "{text}");
        }
    }

    #[test]
    fn the_innermost_and_topmost_mount_holds_a_path() {
        let table = "systemd-1 /mnt/my\\040nas autofs rw 0 0\nnas:/vm /mnt/my\\040nas nfs4 rw 0 0\n/dev/sda1 / ext4 rw 0 0\n";
        let file_system = |path: &str| Mount::containing(table, Path::new(path)).unwrap().file_system;
        assert_eq!(file_system("/mnt/my nas"), "nfs4");
        assert_eq!(file_system("/mnt/my nas/sub"), "nfs4");
        assert_eq!(file_system("/mnt/my nas2"), "ext4");
    }
}
