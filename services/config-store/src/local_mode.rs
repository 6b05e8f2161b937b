//! Local mode: the tree alone, whatever corosync.conf says. It is writable without quorum and follows no ring, so that a
//! node can be taken out of its cluster by hand (`pmxcfs -l`, then `rm /etc/pve/corosync.conf`).
//!
//! What is written here never wins over the cluster: should the node go back to it, that goes aside as a conflict copy.
//! The exception is a corosync.conf with a higher version (`lost_conf.rs`).

use std::{
    io::{self, Write as _},
    time::Duration,
};

use nix::sys::prctl;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{mount::Mounted, view::View};

/// How long the tree may take to be writable: longer than that only on a disk that fails.
const READY: Duration = Duration::from_secs(20);

/// The name of the process in local mode, by which `killall pmxcfs` finds it.
pub(crate) fn take_name() {
    if let Err(error) = prctl::set_name(c"pmxcfs") {
        tracing::warn!(%error, "cannot set the process name to pmxcfs");
    }
}

/// Says on standard output, in one line, when and where the tree can be used; then waits for `shutdown`.
///
/// `unused` are the ends of what only a ring would feed: whoever reads there takes their loss for the daemon's end.
pub(crate) async fn stay<T>(unused: T, mounted: Mounted, view: View, shutdown: CancellationToken) {
    let told = async {
        let place = mounted.decided().await;
        let line = match timeout(READY, writable(&view)).await {
            Ok(()) => format!("local mode: writable without quorum; mount: {place}"),
            Err(_) => {
                format!("local mode, but the config store is not writable, see the log; mount: {place}")
            }
        };
        // The parent process may have exited, and then needs no report.
        let _ = writeln!(io::stdout(), "{line}");
    };
    let _ = shutdown.run_until_cancelled(told).await;
    shutdown.cancelled().await;
    drop(unused);
}

async fn writable(view: &View) {
    let mut notices = view.subscribe();
    while !view.writable() {
        // One that was missed has changed the state as well.
        let _ = notices.recv().await;
    }
}
