//! Guest leases in the config store, which keep a guest from running on two nodes. See `quorate_formats::guest::lease`.

use std::{sync::Arc, time::Duration};

use quorate_client::Transaction;
use quorate_daemon::clock::now;
use quorate_formats::guest::{Lease, lease};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use super::Guests;
use crate::error::Error;

/// Interval between attempts to release stale leases.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Adds this node's claim of a guest's lease to a transaction, which then fails if the lease has changed meanwhile.
///
/// # Errors
/// [`Error::LeaseHeld`]; [`Error::LeaseInvalid`].
pub(crate) async fn stage(guests: &Guests, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
    guests.store.ensure_dir(lease::DIRECTORY).await?;
    let (held, version) = holder(guests, vmid).await?;
    if let Some(node) = held.filter(|node| *node != guests.node) {
        return Err(Error::LeaseHeld { vmid: vmid.get(), node });
    }
    let ours = Lease { node: guests.node.clone(), since: now() };
    transaction.put(lease::path(vmid), ours.print_started(Some(ours.since)), Some(version));
    Ok(())
}

/// The holder of a guest's lease according to this node's replica, and the file's version, which is 0 if there is none.
///
/// # Errors
/// [`Error::LeaseInvalid`]: any node may run the guest.
pub(crate) async fn holder(guests: &Guests, vmid: Vmid) -> Result<(Option<String>, u64), Error> {
    let Some(file) = guests.store.get(&lease::path(vmid)).await? else { return Ok((None, 0)) };
    let held = Lease::parse(&file.content).map_err(|_| Error::LeaseInvalid(vmid.get()))?;
    Ok((Some(held.node), file.version))
}

/// Writes the missing lease of a guest that has a process here.
pub(crate) async fn restore(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    guests.store.ensure_dir(lease::DIRECTORY).await?;
    let ours = Lease { node: guests.node.clone(), since: now() };
    Ok(guests.store.compare_and_swap(&lease::path(vmid), ours.print(), 0).await.map(drop)?)
}

/// Whether a node is a member of the ring.
pub(crate) async fn is_online(guests: &Guests, node: &str) -> Result<bool, Error> {
    Ok(guests.cluster_nodes().await?.get(node) == Some(&true))
}

/// Releases the lease of a guest whose process has exited. On failure, [`release_stale`] retries.
pub(crate) async fn release(guests: &Guests, vmid: Vmid) {
    if let Err(error) = try_release(guests, vmid).await {
        tracing::warn!(
            vmid = vmid.get(),
            reason = %error,
            "cannot release the guest's lease; will retry"
        );
        guests.lease_sweep_needed.notify_one();
    }
}

async fn try_release(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let path = lease::path(vmid);
    let Some(file) = guests.store.get(&path).await? else { return Ok(()) };
    let ours = Lease::parse(&file.content).is_ok_and(|lease| lease.node == guests.node);
    if ours {
        guests.store.delete(&path, Some(file.version)).await?;
    }
    Ok(())
}

/// Releases leases left over from an earlier run or from a loss of quorum, until shutdown.
pub(crate) async fn release_stale(guests: Arc<Guests>, shutdown: CancellationToken) {
    guests.lease_sweep_needed.notify_one();
    while shutdown.run_until_cancelled(guests.lease_sweep_needed.notified()).await.is_some() {
        while let Err(error) = sweep(&guests).await {
            tracing::debug!(reason = %error, "cannot release stale leases; will retry");
            if shutdown.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_none() {
                return;
            }
        }
    }
}

async fn sweep(guests: &Guests) -> Result<(), Error> {
    if !guests.store.is_writable().await {
        return Err(Error::Unavailable("the config store is read-only".to_owned()));
    }
    let mut busy = None;
    for name in guests.store.names(lease::DIRECTORY).await? {
        let Ok(vmid) = name.parse::<Vmid>() else { continue };
        if guests.is_running(vmid) {
            continue;
        }
        // A start in progress holds the lease but has no process yet. Skip it without blocking the others.
        let Some(_guest_lock) = guests.try_lock_guest(vmid) else {
            busy = Some(vmid);
            continue;
        };
        if !guests.is_running(vmid) {
            try_release(guests, vmid).await?;
        }
    }
    match busy {
        Some(vmid) => Err(Error::Unavailable(format!("guest {vmid} is busy"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_busy_guest_does_not_delay_the_release_of_other_leases() {
        let configd = FakeStore::default();
        for vmid in [100, 101] {
            configd.put(&format!("priv/lease/{vmid}"), "node: hp1\nsince: 1\n");
        }
        let (_root, guests) = guests("hp1", &configd);
        let guest_lock = guests.lock_guest(Vmid::try_from(100).unwrap()).await;

        let swept = tokio::time::timeout(Duration::from_secs(10), sweep(&guests)).await;

        assert!(swept.expect("it waits for nobody").is_err(), "it comes back for the other one");
        assert_eq!(configd.text("priv/lease/101"), None);
        assert!(configd.text("priv/lease/100").is_some());
        drop(guest_lock);
        sweep(&guests).await.unwrap();
        assert_eq!(configd.text("priv/lease/100"), None);
    }
}
