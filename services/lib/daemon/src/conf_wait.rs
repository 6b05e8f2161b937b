//! Waits for an invalid corosync.conf to be fixed. Under a service manager the daemon reports the error, waits until the file
//! changes and then exits to be restarted. If it exited at once, the admin would also have to start it by hand.

use std::{fs, time::Duration};

use tokio::time::sleep;

use crate::{start::Daemon, tasks::BoxError, telemetry::chain};

/// Interval between two reads of the file, each of which also feeds the watchdog.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until corosync.conf changes or the daemon shuts down. Not used under `quorate-node`, which restarts daemons itself.
pub(crate) async fn wait(daemon: &Daemon, error: &BoxError) {
    let (path, why) = (daemon.root.corosync_conf(), chain(error.as_ref()));
    tracing::error!("{why}; {} is waiting for the file to be fixed", daemon.name);
    // An active unit with this status is more useful than a start that hangs.
    daemon.manager.ready();
    daemon.manager.status(&format!("waiting for a valid corosync.conf: {why}"));
    let seen = fs::read(&path).ok();
    while fs::read(&path).ok() == seen {
        daemon.manager.feed_watchdog();
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            () = daemon.shutdown.cancelled() => return,
        }
    }
    tracing::info!("corosync.conf changed; restarting {}", daemon.name);
}
