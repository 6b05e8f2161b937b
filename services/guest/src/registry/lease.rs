//! Guest leases in the config store, which keep a guest from running on two nodes. See `quorate_formats::guest::lease`.

use std::{sync::Arc, time::Duration};

use quorate_client::Transaction;
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::{Lease, lease},
    paths,
};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use super::{Guests, LoadedConfig};
use crate::{
    error::Error,
    ha::{self, HaState},
};

/// Interval between attempts to release stale leases.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Attempts of a transaction that conflicts on the lease file or on the HA resources.
const ATTEMPTS: usize = 16;

/// Acquires a guest's lease. The same transaction checks the configuration's version, or writes `changed`.
///
/// # Errors
/// [`Error::LeaseHeld`]; [`Error::LeaseInvalid`]; [`Error::HaManaged`] if HA has begun to manage the guest since `ha` was read;
/// [`Error::ConfigStore`] without quorum, or if `ha` is outdated for a managed guest, whose start the agent retries.
pub(crate) async fn acquire(
    guests: &Guests,
    vmid: Vmid,
    loaded: &LoadedConfig,
    changed: Option<String>,
    mut ha: HaState,
) -> Result<(), Error> {
    guests.store.ensure_dir(lease::DIRECTORY).await?;
    let path = lease::path(vmid);
    let mut attempt = 0;
    loop {
        attempt += 1;
        ha::withdraw_guard_claim(guests, vmid, ha).await?;
        let (held, version) = holder(guests, vmid).await?;
        if let Some(node) = held.filter(|node| *node != guests.node) {
            return Err(Error::LeaseHeld { vmid: vmid.get(), node });
        }
        let config_path = guests.config_path(loaded.kind, vmid);
        let mut transaction = Transaction::default();
        match &changed {
            Some(text) => transaction.put(config_path, text.clone(), Some(loaded.version)),
            None => transaction.check(config_path, loaded.version),
        }
        let ours = Lease { node: guests.node.clone(), since: now() };
        transaction.put(&path, ours.print_started(Some(ours.since)), Some(version));
        // A guest that is added to HA concurrently would run without a guard.
        transaction.check(paths::HA_RESOURCES, ha.version);
        match guests.store.transact(transaction).await {
            Ok(_) => return Ok(()),
            Err(error) if attempt < ATTEMPTS && is_conflict_on(&error, &path) => {}
            // The change may concern only other guests.
            Err(error)
                if attempt < ATTEMPTS && !ha.is_managed && is_conflict_on(&error, paths::HA_RESOURCES) =>
            {
                ha = ha::check_ha(guests, vmid, false).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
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

/// Whether a transaction was rejected because this file was created, changed or deleted since it was read.
fn is_conflict_on(error: &quorate_client::Error, path: &str) -> bool {
    let info = quorate_daemon::status::reason(error.status());
    error.is_conflict()
        && info.is_some_and(|info| info.metadata.get("path").is_some_and(|found| found == path))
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
    use crate::{
        ha::check_ha,
        testing::{FakeStore, guests},
    };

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

    #[tokio::test]
    async fn an_invalid_lease_is_not_taken_for_a_free_one() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("priv/lease/100", "node: hp2\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let loaded = guests.load_config(vmid).await.unwrap();
        let ha = check_ha(&guests, vmid, false).await.unwrap();

        assert!(matches!(acquire(&guests, vmid, &loaded, None, ha).await, Err(Error::LeaseInvalid(100))));
        assert_eq!(configd.text("priv/lease/100").unwrap(), "node: hp2\n");
        configd.remove("priv/lease/100");
        acquire(&guests, vmid, &loaded, None, ha).await.unwrap();
    }

    #[tokio::test]
    async fn a_concurrent_change_of_the_ha_resources_stops_only_the_start_of_the_added_guest() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let loaded = guests.load_config(vmid).await.unwrap();
        let ha = check_ha(&guests, vmid, false).await.unwrap();

        configd.put(paths::HA_RESOURCES, "vm: 100\n");
        assert!(matches!(acquire(&guests, vmid, &loaded, None, ha).await, Err(Error::HaManaged(100))));
        assert_eq!(configd.text("priv/lease/100"), None);

        configd.put(paths::HA_RESOURCES, "vm: 101\n");
        acquire(&guests, vmid, &loaded, None, ha).await.unwrap();
        assert_eq!(holder(&guests, vmid).await.unwrap().0.as_deref(), Some("hp1"));
    }

    #[test]
    fn a_file_that_was_created_or_deleted_is_a_conflict_too() {
        use quorate_types::Reason;
        use tonic::Code;

        for (code, reason, expected) in [
            (Code::Aborted, Reason::VersionMismatch, true),
            (Code::AlreadyExists, Reason::AlreadyExists, true),
            (Code::NotFound, Reason::NotFound, true),
            (Code::ResourceExhausted, Reason::TreeFull, false),
        ] {
            let status = quorate_daemon::status::error(code, reason, "rejected", [("path", "a")]);
            let error = quorate_client::Error::from(status);
            assert_eq!(is_conflict_on(&error, "a"), expected, "{code:?}");
            assert!(!is_conflict_on(&error, "b"), "{code:?}");
        }
    }

    #[tokio::test]
    async fn a_guest_that_starts_without_a_guard_is_no_longer_listed_as_guarded() {
        for (resources, guarded) in [
            ("vm: 100\n", r#"["vm:100","vm:101"]"#),
            ("vm: 100\n\tstate ignored\n", r#"["vm:101"]"#),
            ("vm: 101\n", r#"["vm:101"]"#),
        ] {
            let configd = FakeStore::default();
            configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
            configd.put("nodes/hp1/lrm_status", r#"{"state":"fenced","guarded":["vm:100","vm:101"]}"#);
            configd.put(paths::HA_RESOURCES, resources);
            let (_root, guests) = guests("hp1", &configd);
            let vmid = Vmid::try_from(100).unwrap();
            let loaded = guests.load_config(vmid).await.unwrap();

            acquire(&guests, vmid, &loaded, None, ha::state_of(&guests, vmid).await.unwrap()).await.unwrap();

            let status = configd.text("nodes/hp1/lrm_status").unwrap();
            assert!(status.contains(guarded) && status.contains("fenced"), "{resources}: {status}");
        }
    }
}
