//! A guest's run directory, `run/quorate/guests/VMID/`: its sockets, PID file, run state and logs.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use crate::error::Error;

/// Creates an empty directory with mode 0700, replacing an existing one.
pub fn create(directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::file(directory))?;
    }
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(Error::file(directory))
}

/// Fails if the run directories in `parent` cannot be listed. Their guests would count as stopped, and lose their leases.
pub fn check_readable(parent: &Path) -> Result<(), Error> {
    match fs::read_dir(parent).and_then(|mut entries| entries.try_for_each(|entry| entry.map(drop))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        listed => listed.map_err(Error::file(parent)),
    }
}

/// Removes all files except logs, which stay until the next start.
pub fn clean(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let keeps = entry.path().extension().is_some_and(|ending| ending == "log");
        if !keeps {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_directory_means_that_no_guest_runs() {
        let root = tempfile::tempdir().unwrap();
        let parent = root.path().join("guests");
        check_readable(&parent).unwrap();
        std::os::unix::fs::symlink(&parent, &parent).unwrap();
        assert!(check_readable(&parent).is_err());
    }
}
