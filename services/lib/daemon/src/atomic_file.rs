//! Atomic replacement of local files: a reader, or a restart after a crash, finds the old content or the new, never a part.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

/// Options of an atomic write. The content goes to `PATH.new`, which is synced and renamed over `PATH`; then the directory
/// is synced. The temporary name is fixed, so that crashes leave at most one such file; callers must therefore not write
/// the same path concurrently.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct AtomicWrite {
    mode: u32,
    ignore_umask: bool,
    create_parents: bool,
    sync: bool,
}

impl AtomicWrite {
    /// A durable write into an existing directory, with mode 0666 less the umask.
    pub const fn new() -> Self {
        Self { mode: 0o666, ignore_umask: false, create_parents: false, sync: true }
    }

    /// Sets the permissions, less the umask. They apply before any content is written.
    pub const fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Sets the permissions regardless of the umask, for a file that other users must be able to read.
    pub const fn exact_mode(self, mode: u32) -> Self {
        Self { mode, ignore_umask: true, ..self }
    }

    /// Creates missing parent directories.
    pub const fn create_parents(self) -> Self {
        Self { create_parents: true, ..self }
    }

    /// Skips both syncs, for files that need not survive a reboot, such as those in `/run`.
    pub const fn no_sync(self) -> Self {
        Self { sync: false, ..self }
    }

    /// Replaces the file. A symbolic link at `path` is replaced, not followed.
    ///
    /// # Errors
    /// The I/O error. The old file is intact unless only the final directory sync failed.
    pub fn write(self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
        let path = path.as_ref();
        if self.create_parents {
            fs::create_dir_all(parent(path))?;
        }
        let temporary = path.with_added_extension("new");
        // A file left by a crash may have wider permissions, or be read-only.
        remove_if_exists(&temporary)?;
        self.create(&temporary, content.as_ref()).and_then(|()| fs::rename(&temporary, path)).inspect_err(
            |_| {
                // On a full disk the partial file takes space that is needed.
                let _ = fs::remove_file(&temporary);
            },
        )?;
        if self.sync { sync_parent(path) } else { Ok(()) }
    }

    fn create(self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(self.mode).open(path)?;
        if self.ignore_umask {
            file.set_permissions(fs::Permissions::from_mode(self.mode))?;
        }
        file.write_all(content)?;
        if self.sync { file.sync_all() } else { Ok(()) }
    }
}

impl Default for AtomicWrite {
    fn default() -> Self {
        Self::new()
    }
}

/// Replaces a file with the options of [`AtomicWrite::new`].
///
/// # Errors
/// See [`AtomicWrite::write`].
pub fn write(path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> io::Result<()> {
    AtomicWrite::new().write(path, content)
}

/// Removes a file durably. A missing file is not an error.
///
/// # Errors
/// The I/O error.
pub fn remove(path: impl AsRef<Path>) -> io::Result<()> {
    if remove_if_exists(path.as_ref())? { sync_parent(path) } else { Ok(()) }
}

/// Syncs the directory that contains `path`, which makes a rename or removal in it durable.
///
/// # Errors
/// The I/O error.
pub fn sync_parent(path: impl AsRef<Path>) -> io::Result<()> {
    File::open(parent(path.as_ref()))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns whether the file existed.
fn remove_if_exists(path: &Path) -> io::Result<bool> {
    Ok(crate::if_found(fs::remove_file(path))?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_temporary_file_passes_on_neither_its_mode_nor_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ssl.key");
        fs::write(dir.path().join("ssl.key.new"), "a longer leftover").unwrap();

        AtomicWrite::new().mode(0o600).write(&path, "secret").unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"secret");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn parents_are_created_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/file");

        assert_eq!(write(&path, "x").unwrap_err().kind(), io::ErrorKind::NotFound);
        AtomicWrite::new().create_parents().no_sync().write(&path, "x").unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"x");
        remove(&path).unwrap();
        assert!(!path.exists());
        remove(&path).unwrap();
    }

    #[test]
    fn a_failed_write_keeps_the_old_state_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, directory) = (dir.path().join("file"), dir.path().join("directory"));
        write(&file, "old").unwrap();
        fs::create_dir(dir.path().join("file.new")).unwrap();
        fs::create_dir(&directory).unwrap();

        write(&file, "new").unwrap_err();
        write(&directory, "new").unwrap_err();

        assert_eq!(fs::read(&file).unwrap(), b"old");
        assert!(!dir.path().join("directory.new").exists());
    }
}
