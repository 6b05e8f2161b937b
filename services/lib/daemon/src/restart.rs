//! Restarts a daemon on request, so that it reads node.toml again.
//!
//! The request is the file `run/quorate/DAEMON.restart`. A daemon that finds it shuts down and exits with an error, which makes
//! both systemd and `quorate-node` start it again. It deletes the file before it reads node.toml, so a request that is made after
//! a change of node.toml is never lost, even while the daemon is starting.

use std::{fs, io, path::PathBuf, time::Duration};

use tokio_util::sync::CancellationToken;

use crate::{Daemon, paths::Root, tick};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn path(root: &Root, daemon: &str) -> PathBuf {
    root.run_dir().join(format!("{daemon}.restart"))
}

/// Requests a restart of `daemon`.
///
/// # Errors
/// If the file cannot be created.
pub fn request(root: &Root, daemon: &str) -> io::Result<()> {
    fs::write(path(root, daemon), "")
}

/// Whether a restart was requested and the new process has not started yet.
#[must_use]
pub fn is_pending(root: &Root, daemon: &str) -> bool {
    path(root, daemon).exists()
}

/// For a daemon that has started without the node's address: requests its restart once the name resolves.
pub async fn when_address_resolves(daemon: Daemon) {
    while daemon.node.resolve_address().await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if let Err(error) = request(&daemon.root, daemon.name) {
        tracing::error!(%error, "the node's name resolves now, but the restart cannot be requested");
    }
}

/// Deletes a request; called before node.toml is read.
pub(crate) fn acknowledge(root: &Root, daemon: &str) -> io::Result<()> {
    if is_pending(root, daemon) { fs::remove_file(path(root, daemon)) } else { Ok(()) }
}

/// Cancels `shutdown` when a restart is requested.
pub(crate) async fn watch(root: Root, daemon: &'static str, shutdown: CancellationToken) {
    while !is_pending(&root, daemon) {
        tick(POLL_INTERVAL).await;
    }
    tracing::info!("restarting, because this node's name or address has changed");
    shutdown.cancel();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_stops_only_its_daemon_and_is_served_once() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        fs::create_dir_all(root.run_dir()).unwrap();
        request(&root, "quorumd").unwrap();
        assert!(!is_pending(&root, "configd"));

        let shutdown = CancellationToken::new();
        watch(root.clone(), "quorumd", shutdown.clone()).await;
        assert!(shutdown.is_cancelled());

        acknowledge(&root, "quorumd").unwrap();
        assert!(!is_pending(&root, "quorumd"));
    }
}
