//! A guest's run directory, `run/quorate/guests/VMID/`: its sockets, PID file, run state and logs.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use crate::error::Error;

/// Creates an empty directory with mode 0700, replacing an existing one.
pub(crate) fn create(directory: &Path) -> Result<(), Error> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(Error::file(directory))?;
    }
    let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(Error::file(directory))
}

/// Removes all files except logs, which stay until the next start.
pub(crate) fn clean(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let keeps = entry.path().extension().is_some_and(|ending| ending == "log");
        if !keeps {
            let _ = fs::remove_file(entry.path());
        }
    }
}
