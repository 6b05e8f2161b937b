//! Starts guests with `onboot: 1` after a boot, in `startup` order, once the node has quorum. This is a `startall` task.
//!
//! A marker in `run/`, which a boot empties, records completion, so a restart of guestd does not start guests that were
//! stopped since.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use quorate_client::Priority;
use quorate_daemon::Health;
use quorate_formats::guest::startup::{self, Startup};
use quorate_task::{ROOT, Spec};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{error::Error, guests::Guests, life_cycle::StartOptions};

/// Interval for polling the config store.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a start waits for the rollback of an interrupted task or migration.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Retries of a start that fails on a writable config store: quorum may have just returned.
const RETRIES: u32 = 10;

/// The marker's name in the run directory.
const MARKER_FILE: &str = "started";
/// The name under which the health service reports completion, for the rolling update. It is unknown until then: a name that
/// is not serving would make the whole daemon unhealthy.
const HEALTH_NAME: &str = "onboot";

/// Removes the marker at host shutdown: `systemctl soft-reboot` does not empty `run/`.
pub(crate) fn remove_marker(guests: &Guests) {
    let marker = guests.run_dir().join(MARKER_FILE);
    if let Err(error) = std::fs::remove_file(&marker)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %marker.display(), "cannot remove the onboot marker; no guest will start after a soft reboot");
    }
}

/// Whether the onboot guests of this boot have yet to be started.
pub(crate) fn is_pending(guests: &Guests) -> bool {
    !guests.run_dir().join(MARKER_FILE).exists()
}

/// Runs until shutdown.
pub(crate) async fn run(guests: Arc<Guests>, health: &Health, shutdown: CancellationToken) {
    let marker = guests.run_dir().join(MARKER_FILE);
    if !marker.exists() {
        let work = async {
            start_all(&guests).await;
            let marked = std::fs::create_dir_all(guests.run_dir()).and_then(|()| std::fs::write(&marker, ""));
            if let Err(error) = marked {
                tracing::warn!(%error, path = %marker.display(), "cannot write the onboot marker; a restart of guestd will start onboot guests again");
            }
            guests.usage.publish_now();
        };
        if shutdown.run_until_cancelled(work).await.is_none() {
            return;
        }
    }
    health.set(HEALTH_NAME, true).await;
    shutdown.cancelled().await;
}

/// Waits until the config store is writable, and returns whether it had to wait.
async fn wait_for_quorum(guests: &Guests) -> bool {
    let mut waited = false;
    while !guests.store.is_writable().await {
        if !std::mem::replace(&mut waited, true) {
            tracing::info!("waiting for quorum before starting onboot guests");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    waited
}

async fn start_all(guests: &Arc<Guests>) {
    wait_for_quorum(guests).await;
    let selected = loop {
        match onboot_guests(guests).await {
            Ok(selected) => break selected,
            Err(error) => tracing::warn!(%error, "cannot read the guest configurations; will retry"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    tracing::info!(guests = selected.len(), "starting onboot guests");
    if selected.is_empty() {
        return;
    }
    // The guests start even if the task cannot be recorded.
    let spec = Spec { summary: "the host has booted".to_owned(), ..Spec::new("startall", "") };
    let task = guests.recorder.begin(spec, ROOT).await;
    let result = task.scope(start_in_order(guests, selected, task.cancellation())).await;
    task.finish(result.as_ref().copied()).await;
}

/// A guest that fails to start is a warning of the task. Cancellation skips the remaining guests.
async fn start_in_order(
    guests: &Arc<Guests>,
    selected: Vec<(Vmid, Startup)>,
    cancellation: CancellationToken,
) -> Result<(), tonic::Status> {
    let mut delay = Duration::ZERO;
    for step in startup::plan(selected) {
        cancellation.run_until_cancelled(tokio::time::sleep(std::mem::take(&mut delay))).await;
        if cancellation.is_cancelled() {
            return Err(quorate_task::cancelled());
        }
        quorate_task::log(format!("starting guest {}", step.vmid));
        match start(guests, step.vmid).await {
            Ok(()) => delay = step.then_wait,
            Err(Error::Running(_)) => {}
            Err(error) => {
                let error = quorate_daemon::telemetry::chain(&error);
                tracing::error!(vmid = step.vmid.get(), error, "onboot start failed");
                guests
                    .cluster_log(
                        Priority::Error,
                        format!("guest {} failed to start at boot: {error}", step.vmid),
                    )
                    .await;
            }
        }
    }
    Ok(())
}

/// Starts a guest. If a power failure interrupted its migration or backup, waits until that is rolled back and the lock
/// removed.
async fn start(guests: &Arc<Guests>, vmid: Vmid) -> Result<(), Error> {
    let (mut until, mut retries) = (Instant::now() + RECOVERY_TIMEOUT, 0);
    loop {
        // Checked before the start: the rollback may finish right after the start is rejected.
        let is_being_undone = guests.tasks.is_busy(vmid);
        match guests.start(vmid, StartOptions { is_restart: true, ..StartOptions::default() }).await {
            Err(Error::Locked { lock, .. })
                if (is_being_undone || lock == "migrate") && Instant::now() < until =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) if error.is_retryable() => {
                if wait_for_quorum(guests).await {
                    // No rollback could progress without quorum.
                    until = Instant::now() + RECOVERY_TIMEOUT;
                } else if retries == RETRIES {
                    return Err(error);
                } else {
                    retries += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
            started => return started,
        }
    }
}

/// The local guests to start, with their `startup` settings.
async fn onboot_guests(guests: &Guests) -> Result<Vec<(Vmid, Startup)>, Error> {
    let mut selected = Vec::new();
    let maintenance = guests.maintenance().await?.nodes.remove(&guests.node).unwrap_or_default();
    for vmid in guests.own_vmids().await? {
        if maintenance.enabled && maintenance.restart.contains(&vmid.get()) {
            tracing::info!(vmid = vmid.get(), "the guest starts when the node's maintenance ends");
            continue;
        }
        if guests.ha(vmid).await?.is_managed {
            // HA starts it, possibly on another node.
            continue;
        }
        let config = match guests.load_config(vmid).await {
            Ok(loaded) => loaded.config,
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => {
                tracing::error!(vmid = vmid.get(), %error, "onboot start failed");
                continue;
            }
        };
        if config.flag("onboot") && !config.flag("template") {
            // An invalid `startup` draws a warning elsewhere, and must not prevent the start.
            selected
                .push((vmid, Startup::parse(config.get("startup").unwrap_or_default()).unwrap_or_default()));
        }
    }
    Ok(selected)
}
