//! After a boot: guests with `onboot: 1` start, as soon as this node may act, in the order of their `startup`.
//!
//! A mark in `run/`, which a boot empties, says that it was done: a restart of guestd starts nothing that somebody has
//! stopped.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use guest_core::{
    Vmid,
    startup::{self, Startup},
};
use tokio_util::sync::CancellationToken;

use crate::{error::Error, guests::Guests, life_cycle::Start, tree::ERROR};

/// How often the tree is asked whether it can be written.
const AGAIN: Duration = Duration::from_millis(300);
/// How long it may take to undo what had a guest locked before that stays off.
const UNDONE: Duration = Duration::from_secs(60);
/// How often a start is tried again that the tree refuses although it can be written: the quorum may just have come back.
const RETRIES: u32 = 10;

/// Name of the mark.
const MARK: &str = "started";

/// Removes the mark when the host goes down: `systemctl soft-reboot` does not empty `run/`.
pub(crate) fn forget(guests: &Guests) {
    let mark = guests.run_dir().join(MARK);
    if let Err(error) = std::fs::remove_file(&mark)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %mark.display(), "no guest will start after a soft reboot");
    }
}

/// Runs until shutdown.
pub(crate) async fn run(guests: Arc<Guests>, shutdown: CancellationToken) {
    let mark = guests.run_dir().join(MARK);
    if !mark.exists() {
        let work = async {
            start_all(&guests).await;
            let marked = std::fs::create_dir_all(guests.run_dir()).and_then(|()| std::fs::write(&mark, ""));
            if let Err(error) = marked {
                tracing::warn!(%error, path = %mark.display(), "a restart of guestd will start guests again");
            }
        };
        if shutdown.run_until_cancelled(work).await.is_none() {
            return;
        }
    }
    shutdown.cancelled().await;
}

/// Waits until the tree can be written; says whether it had to.
async fn wait_for_quorum(guests: &Guests) -> bool {
    let mut waits = false;
    while !guests.tree.is_writable().await {
        if !std::mem::replace(&mut waits, true) {
            tracing::info!("no guest is started before this node has quorum");
        }
        tokio::time::sleep(AGAIN).await;
    }
    waits
}

async fn start_all(guests: &Arc<Guests>) {
    wait_for_quorum(guests).await;
    let chosen = loop {
        match chosen(guests).await {
            Ok(chosen) => break chosen,
            Err(error) => tracing::warn!(%error, "the configurations cannot be read yet"),
        }
        tokio::time::sleep(AGAIN).await;
    };
    tracing::info!(guests = chosen.len(), "quorate: starting guests with onboot");
    for step in startup::plan(chosen) {
        match start(guests, step.vmid).await {
            Ok(()) => tokio::time::sleep(step.then_wait).await,
            Err(Error::Running(_)) => {}
            Err(error) => {
                let error = quorate_daemon::telemetry::chain(&error);
                tracing::error!(vmid = step.vmid.get(), error, "not started after the boot");
                guests
                    .tree
                    .log(ERROR, format!("guest {} was not started after the boot: {error}", step.vmid))
                    .await;
            }
        }
    }
}

/// Starts a guest. One that was being moved or saved when the power failed is locked until that is undone.
async fn start(guests: &Arc<Guests>, vmid: Vmid) -> Result<(), Error> {
    let (mut until, mut retries) = (Instant::now() + UNDONE, 0);
    loop {
        // Asked before: it may be undone between a refusal and the question.
        let is_being_undone = guests.tasks.is_busy(vmid);
        match guests.start(vmid, Start::default()).await {
            Err(Error::Locked { lock, .. })
                if (is_being_undone || lock == "migrate") && Instant::now() < until =>
            {
                tokio::time::sleep(AGAIN).await;
            }
            Err(error @ Error::Tree(_)) => {
                if wait_for_quorum(guests).await {
                    // Nothing could be undone meanwhile.
                    until = Instant::now() + UNDONE;
                } else if retries == RETRIES {
                    return Err(error);
                } else {
                    retries += 1;
                    tokio::time::sleep(AGAIN).await;
                }
            }
            started => return started,
        }
    }
}

/// The guests of this node that are to start.
async fn chosen(guests: &Guests) -> Result<Vec<(Vmid, Startup)>, Error> {
    let mut chosen = Vec::new();
    for vmid in guests.own_vmids().await? {
        if guests.ha(vmid).await?.is_managed {
            // Its agent starts it, here or elsewhere.
            continue;
        }
        let config = match guests.read_any(vmid).await {
            Ok(read) => read.config,
            Err(Error::Tree(status)) => return Err(Error::Tree(status)),
            Err(error) => {
                tracing::error!(vmid = vmid.get(), %error, "not started after the boot");
                continue;
            }
        };
        if config.flag("onboot") && !config.flag("template") {
            // Who wrote it was told about mistakes; a bad order is no reason to stay off.
            chosen
                .push((vmid, Startup::parse(config.get("startup").unwrap_or_default()).unwrap_or_default()));
        }
    }
    Ok(chosen)
}
