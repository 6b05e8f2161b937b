//! The JSON files in which guestd records the state of a running process for a later guestd.

use std::{fs, io, path::Path};

use guestd_host::run_dir;
use quorate_daemon::atomic_file::AtomicWrite;
use quorate_state::Format;
use rustix::io::Errno;
use serde::{Serialize, de::DeserializeOwned};

use crate::Error;

/// Replaces a file atomically. It is not synced, because the process does not outlive the host.
pub(crate) fn save(path: &Path, state: &impl Serialize) -> Result<(), Error> {
    let text = serde_json::to_vec(&Format::V1.marked(state)).expect("strings and numbers are JSON");
    AtomicWrite::new().no_sync().write(path, text).map_err(Error::file(path))
}

/// `None` if the file is missing, or permanently unreadable; that is logged with its `consequence`.
///
/// The result is kept while the process runs, so a shortage of descriptors or memory is waited out.
pub(crate) async fn load<T: DeserializeOwned>(path: &Path, consequence: &str) -> Option<T> {
    load_with(path, consequence, || fs::read(path)).await
}

async fn load_with<T: DeserializeOwned>(
    path: &Path,
    consequence: &str,
    mut read: impl FnMut() -> io::Result<Vec<u8>>,
) -> Option<T> {
    let attempt = || match read() {
        Err(error) if is_transient(&error) => Err(error),
        result => Ok(result),
    };
    let content = run_dir::retry_read(path, attempt).await;
    match content.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(state) => Some(state),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "cannot read a state file; {consequence}");
            None
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::OutOfMemory
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn load_after(errors: &[Errno], content: &str) -> Option<u32> {
        let mut errors = errors.iter();
        let read = || errors.next().map_or_else(|| Ok(content.into()), |errno| Err((*errno).into()));
        load_with(Path::new("state.json"), "nothing follows", read).await
    }

    #[tokio::test]
    async fn a_shortage_of_descriptors_or_memory_is_not_a_missing_file() {
        assert_eq!(load_after(&[Errno::MFILE, Errno::NFILE, Errno::NOMEM], "7").await, Some(7));
    }

    #[tokio::test]
    async fn a_permanent_error_is_not_retried() {
        for errno in [Errno::NOENT, Errno::ISDIR, Errno::ACCESS] {
            assert_eq!(load_after(&[errno], "7").await, None, "{errno}");
        }
        assert_eq!(load_after(&[], "{").await, None);
    }
}
