//! Retries startup while corosync.conf is unusable. The daemon logs the cause and serves requests without a ring. The ring
//! starts as soon as the file is corrected, its names resolve, or its addresses can be bound.
//!
//! corosync exits instead, with the same message for a missing nodelist and for addresses that do not resolve. Operators search
//! for that message, so it is logged before the cause.

use std::{fs, path::Path, time::Duration};

use quorate_daemon::telemetry::chain;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    config::{ConfigError, ConfigSource, RingConfig},
    error::Error,
    handle::RingHandle,
};

/// corosync's log lines when the expected votes are unknown. Source: corosync 3.1.7, `vsf_quorum.c`, `service.c`.
const COROSYNC_LOG_LINES: [&str; 2] = [
    "[QUORUM] Quorum provider: corosync_votequorum failed to initialize.",
    "[SERV ] Service engine 'corosync_quorum' failed to load for reason 'configuration error: nodelist or \
     quorum.expected_votes must be configured!'",
];
/// Interval between reads of the file.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of polls after which an unchanged file is retried, because its names may resolve by then.
const RETRY_AFTER_POLLS: u32 = 10;

/// The reason why the ring cannot start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StartFailure {
    reason: String,
    leaves_votes_unknown: bool,
    /// The file is fine, but a socket cannot be bound. That is cheap to retry.
    is_bind: bool,
}

/// Starts the ring with the `loaded` configuration, or returns the failure that an operator must correct first.
///
/// # Errors
/// Any other error of the ring.
pub(crate) async fn start_ring(
    ring: &RingHandle,
    loaded: Result<Option<RingConfig>, ConfigError>,
) -> Result<Result<Option<RingConfig>, StartFailure>, Error> {
    let config = match loaded {
        Ok(config) => config,
        Err(error) => {
            let leaves_votes_unknown = error.leaves_votes_unknown();
            return Ok(Err(StartFailure { reason: chain(&error), leaves_votes_unknown, is_bind: false }));
        }
    };
    match ring.configure(config.clone()).await {
        Ok(_) => Ok(Ok(config)),
        Err(error @ (Error::Bind { .. } | Error::Links(_) | Error::Crypto(_))) => {
            let is_bind = matches!(error, Error::Bind { .. });
            Ok(Err(StartFailure { reason: chain(&error), leaves_votes_unknown: false, is_bind }))
        }
        Err(error) => Err(error),
    }
}

/// Logs the failure, and sets it as the reason that clients receive.
pub(crate) async fn report(ring: &RingHandle, failure: &StartFailure) {
    let reason = &failure.reason;
    if failure.leaves_votes_unknown {
        COROSYNC_LOG_LINES.iter().for_each(|line| tracing::error!("{line}"));
        tracing::error!("cause: {reason}");
    } else {
        tracing::error!("corosync.conf cannot be used: {reason}");
    }
    tracing::error!("this node has no ring until that is corrected; membershipd then recovers automatically");
    ring.stand_by(format!("{reason}; the ring comes up as soon as that is corrected")).await;
}

/// Waits for a usable corosync.conf, and starts the ring with it.
///
/// # Errors
/// The ring's error for the new configuration.
pub(crate) async fn retry(
    ring: RingHandle,
    source: ConfigSource,
    mut reported: StartFailure,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let path = source.path();
    let (mut seen, mut polls) = (read(&path), 0);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = sleep(POLL_INTERVAL) => polls += 1,
        }
        let now = read(&path);
        if now == seen && polls < RETRY_AFTER_POLLS && !reported.is_bind {
            continue;
        }
        (seen, polls) = (now, 0);
        if ring.view().borrow().up {
            // A reload has already started the ring.
            break;
        }
        match start_ring(&ring, load(&source).await?).await? {
            Ok(config) => {
                tracing::info!("corosync.conf can be used now");
                if let Some(config) = config {
                    // quorumd may have read the previous file. This notifies it to reload.
                    ring.configure_in_place(config).await?;
                }
                break;
            }
            Err(failure) if failure != reported => {
                reported = failure;
                report(&ring, &reported).await;
            }
            Err(_) => {}
        }
    }
    shutdown.cancelled().await;
    Ok(())
}

/// Loads the file on a blocking thread, because name resolution may be slow.
async fn load(source: &ConfigSource) -> Result<Result<Option<RingConfig>, ConfigError>, Error> {
    let source = source.clone();
    tokio::task::spawn_blocking(move || source.load()).await.map_err(|_| Error::Stopped)
}

fn read(path: &Path) -> Option<Vec<u8>> {
    fs::read(path).ok()
}
