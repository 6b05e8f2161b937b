//! Local mode: the config store ignores corosync.conf, joins no ring and is writable without quorum, so that a
//! node can be removed from its cluster manually (`pmxcfs -l`, then `rm /etc/pve/corosync.conf`).
//!
//! Local writes never override the cluster's: if the node rejoins, they are saved as a conflict copy.
//! The exception is a corosync.conf with a higher version (`lost_conf.rs`).

use std::{
    io::{self, Write as _},
    time::Duration,
};

use nix::sys::prctl;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{mount::Mounted, view::View};

/// Timeout for the store to become writable. Only a failing disk exceeds it.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// Renames the process, so that `killall pmxcfs` finds it.
pub(crate) fn set_process_name() {
    if let Err(error) = prctl::set_name(c"pmxcfs") {
        tracing::warn!(%error, "cannot set the process name to pmxcfs");
    }
}

/// Prints one line with the mount point to standard output once the store is ready, then waits for `shutdown`.
///
/// `unused` holds the channel ends that only a ring would feed; their receivers treat a closed channel as shutdown.
pub(crate) async fn run<T>(unused: T, mounted: Mounted, view: View, shutdown: CancellationToken) {
    let report = async {
        let place = mounted.decided().await;
        let line = match timeout(READY_TIMEOUT, writable(&view)).await {
            Ok(()) => format!("local mode: writable without quorum; mount: {place}"),
            Err(_) => {
                format!("local mode, but the config store is not writable, see the log; mount: {place}")
            }
        };
        // The parent process may have exited, and then needs no report.
        let _ = writeln!(io::stdout(), "{line}");
    };
    let _ = shutdown.run_until_cancelled(report).await;
    shutdown.cancelled().await;
    drop(unused);
}

async fn writable(view: &View) {
    let mut notices = view.subscribe();
    while !view.writable() {
        // A missed event also implies a state change.
        let _ = notices.recv().await;
    }
}
