//! A guest's run directory, `run/quorate/guests/VMID/`: its sockets, PID file, run state and logs.

use std::{
    fs::{self, DirBuilder, DirEntry},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::Path,
    time::Duration,
};

use crate::error::Error;

/// Interval between the attempts of [`retry_read`].
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// One failed attempt in this many is logged.
const ATTEMPTS_PER_LOG: u64 = 100;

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
    let listed = fs::read_dir(parent).and_then(|mut entries| entries.try_for_each(|entry| entry.map(drop)));
    quorate_daemon::if_found(listed).map(drop).map_err(Error::file(parent))
}

/// Repeats a read below `/run` or `/proc` until it succeeds. Such a read fails while descriptors or memory are exhausted.
///
/// There is no deadline: the caller must not release or restart a guest before it knows whether that guest still runs.
pub async fn retry_read<T>(path: &Path, mut read: impl FnMut() -> io::Result<T>) -> T {
    let mut attempts = 0_u64;
    loop {
        match read() {
            Ok(value) => return value,
            Err(error) if attempts.is_multiple_of(ATTEMPTS_PER_LOG) => {
                tracing::error!(path = %path.display(), %error, "cannot determine which processes still run; retrying");
            }
            Err(_) => {}
        }
        attempts += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Lists a directory with [`retry_read`]; empty if it does not exist.
pub async fn entries(directory: &Path) -> Vec<DirEntry> {
    let list = || match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.collect(),
    };
    retry_read(directory, list).await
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
