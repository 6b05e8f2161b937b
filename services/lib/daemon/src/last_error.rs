//! `run/quorate/NAME.error`: why a daemon exited, or cannot serve all of its addresses. Commands show it, so that the cause
//! need not be looked up in a log. The file is removed when the daemon binds its socket.

use std::{fs, os::unix::net::UnixStream, path::Path};

use crate::paths::Root;

const EXTENSION: &str = "error";

/// Records the error of a running daemon. Best effort: the daemon has also logged it.
pub fn record(root: &Root, daemon: &str, error: &str) {
    if let Err(cause) = fs::write(root.socket(daemon).with_extension(EXTENSION), error) {
        tracing::debug!(%cause, "cannot record the error in the run directory");
    }
}

/// Records why a daemon exits, unless another instance serves its socket.
pub(crate) fn record_exit(root: &Root, daemon: &str, error: &str) {
    if UnixStream::connect(root.socket(daemon)).is_err() {
        record(root, daemon, error);
    }
}

/// Removes the record of the daemon that serves `socket`.
pub fn clear(socket: &Path) {
    if let Err(error) = crate::if_found(fs::remove_file(socket.with_extension(EXTENSION))) {
        tracing::warn!(%error, "cannot remove the record of the previous error");
    }
}

/// The recorded error of the daemon that serves `socket`, on one line.
#[must_use]
pub fn read(socket: &Path) -> Option<String> {
    let text = fs::read_to_string(socket.with_extension(EXTENSION)).ok()?;
    Some(text.trim().replace('\n', "; ")).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_error_lasts_until_the_daemon_listens_and_a_second_instance_records_none() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let socket = root.socket("configd");
        fs::create_dir_all(root.run_dir()).unwrap();
        record_exit(&root, "configd", "line 1\nline 2\n");
        assert_eq!(read(&socket).as_deref(), Some("line 1; line 2"));

        let _serving = crate::listen::listen(&socket).unwrap();
        record_exit(&root, "configd", "another daemon is already serving");

        assert_eq!(read(&socket), None);
    }
}
