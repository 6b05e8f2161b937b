//! A corosync.conf that cannot be used when the daemon starts: the log says why, the daemon answers without a ring, and the ring
//! comes up as soon as the file is mended, its names resolve, or its addresses can be bound.
//!
//! corosync ends instead. It says the same for a nodelist that is missing and for one whose addresses do not resolve;
//! operators look for these words, so they stand in the log before the cause.

use std::{fs, path::Path, time::Duration};

use quorate_daemon::telemetry::chain;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    config::{ConfigError, ConfigSource, RingConfig},
    error::Error,
    handle::RingHandle,
};

/// What corosync logs when it does not know which votes to expect. Source: corosync 3.1.7, `vsf_quorum.c`, `service.c`.
const AS_COROSYNC: [&str; 2] = [
    "[QUORUM] Quorum provider: corosync_votequorum failed to initialize.",
    "[SERV ] Service engine 'corosync_quorum' failed to load for reason 'configuration error: nodelist or \
     quorum.expected_votes must be configured!'",
];
/// How often the file is looked at.
const LOOK: Duration = Duration::from_millis(500);
/// Looks after which an unchanged file is tried again: a resolver may know its names by now.
const TRY_AGAIN: u32 = 10;

/// Why there is no ring.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Obstacle {
    why: String,
    leaves_votes_unknown: bool,
    /// The file is fine, but a socket cannot be bound. That is cheap to retry.
    is_bind: bool,
}

/// Brings the ring up with what was `loaded`, or returns what an operator must correct first.
///
/// # Errors
/// Any other error of the ring.
pub(crate) async fn bring_up(
    ring: &RingHandle,
    loaded: Result<Option<RingConfig>, ConfigError>,
) -> Result<Result<Option<RingConfig>, Obstacle>, Error> {
    let config = match loaded {
        Ok(config) => config,
        Err(error) => {
            let leaves_votes_unknown = error.leaves_votes_unknown();
            return Ok(Err(Obstacle { why: chain(&error), leaves_votes_unknown, is_bind: false }));
        }
    };
    match ring.configure(config.clone()).await {
        Ok(_) => Ok(Ok(config)),
        Err(error @ (Error::Bind { .. } | Error::Links(_) | Error::Crypto(_))) => {
            let is_bind = matches!(error, Error::Bind { .. });
            Ok(Err(Obstacle { why: chain(&error), leaves_votes_unknown: false, is_bind }))
        }
        Err(error) => Err(error),
    }
}

/// Tells the log and whoever asks why there is no ring.
pub(crate) async fn tell(ring: &RingHandle, obstacle: &Obstacle) {
    let why = &obstacle.why;
    if obstacle.leaves_votes_unknown {
        AS_COROSYNC.iter().for_each(|line| tracing::error!("{line}"));
        tracing::error!("cause: {why}");
    } else {
        tracing::error!("corosync.conf cannot be used: {why}");
    }
    tracing::error!("this node has no ring until that is corrected; membershipd then recovers automatically");
    ring.stand_by(format!("{why}; the ring comes up as soon as that is corrected")).await;
}

/// Waits for a corosync.conf that can be used, and brings the ring up with it.
///
/// # Errors
/// What the ring says to the new configuration.
pub(crate) async fn follow(
    ring: RingHandle,
    source: ConfigSource,
    mut told: Obstacle,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let path = source.path();
    let (mut seen, mut looks) = (read(&path), 0);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = sleep(LOOK) => looks += 1,
        }
        let now = read(&path);
        if now == seen && looks < TRY_AGAIN && !told.is_bind {
            continue;
        }
        (seen, looks) = (now, 0);
        if ring.view().borrow().up {
            // Somebody had the file read again.
            break;
        }
        match bring_up(&ring, load(&source).await?).await? {
            Ok(config) => {
                tracing::info!("corosync.conf can be used now");
                if let Some(config) = config {
                    // Who counts the votes may have read the file as it was: it is told to read it again.
                    ring.configure_in_place(config).await?;
                }
                break;
            }
            Err(obstacle) if obstacle != told => {
                told = obstacle;
                tell(&ring, &told).await;
            }
            Err(_) => {}
        }
    }
    shutdown.cancelled().await;
    Ok(())
}

/// Reads the file without holding up other tasks: names are resolved, which may take a while.
async fn load(source: &ConfigSource) -> Result<Result<Option<RingConfig>, ConfigError>, Error> {
    let source = source.clone();
    tokio::task::spawn_blocking(move || source.load()).await.map_err(|_| Error::Stopped)
}

fn read(path: &Path) -> Option<Vec<u8>> {
    fs::read(path).ok()
}
