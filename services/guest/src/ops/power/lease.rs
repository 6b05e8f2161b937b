//! The transaction that begins a start: it takes the guest's lease, and stores the configuration with which the guest starts.

use quorate_client::Transaction;
use quorate_formats::{guest::lease::path as lease_path, paths};
use quorate_types::Vmid;

use crate::{
    error::Error,
    ha::{self, HaState},
    ops::cloud_init,
    registry::{Guests, LoadedConfig, lease},
};

/// Attempts of a transaction that conflicts on the lease file or on the HA resources.
const ATTEMPTS: usize = 16;

/// Takes a guest's lease, provided that its configuration still has the version of `loaded`. With `is_changed`, the same
/// transaction stores `loaded.config`.
///
/// # Errors
/// [`Error::LeaseHeld`]; [`Error::LeaseInvalid`]; [`Error::HaManaged`] if HA has begun to manage the guest since `ha` was read;
/// [`Error::ConfigStore`] without quorum, or if `ha` is outdated for a managed guest, whose start the agent retries.
pub(super) async fn acquire_lease(
    guests: &Guests,
    vmid: Vmid,
    loaded: &LoadedConfig,
    is_changed: bool,
    mut ha: HaState,
) -> Result<(), Error> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        ha::withdraw_guard_claim(guests, vmid, ha).await?;
        let mut transaction = Transaction::default();
        let (path, text) = (guests.config_path(loaded.kind, vmid), loaded.config.to_string());
        // A start that changes nothing must not reformat the file.
        let mut detached = Vec::new();
        if is_changed {
            detached = cloud_init::detached_volumes(vmid, &loaded.text, text.as_bytes());
            transaction.put(path, text, Some(loaded.version));
        } else {
            transaction.check(path, loaded.version);
        }
        lease::stage(guests, vmid, &mut transaction).await?;
        // A guest that is added to HA concurrently would run without a guard.
        transaction.check(paths::HA_RESOURCES, ha.version);
        match guests.store.transact(transaction).await {
            Ok(_) => {
                guests.volumes.discard(&detached).await;
                return Ok(());
            }
            Err(error) if attempt < ATTEMPTS && is_conflict_on(&error, &lease_path(vmid)) => {}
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

/// Whether a transaction was rejected because this file was created, changed or deleted since it was read.
fn is_conflict_on(error: &quorate_client::Error, path: &str) -> bool {
    let info = quorate_daemon::status::reason(error.status());
    error.is_conflict()
        && info.is_some_and(|info| info.metadata.get("path").is_some_and(|found| found == path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ha::check_ha,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn an_invalid_lease_is_not_taken_for_a_free_one() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("priv/lease/100", "node: hp2\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let loaded = guests.load_config(vmid).await.unwrap();
        let ha = check_ha(&guests, vmid, false).await.unwrap();

        assert!(matches!(
            acquire_lease(&guests, vmid, &loaded, false, ha).await,
            Err(Error::LeaseInvalid(100))
        ));
        assert_eq!(configd.text("priv/lease/100").unwrap(), "node: hp2\n");
        configd.remove("priv/lease/100");
        acquire_lease(&guests, vmid, &loaded, false, ha).await.unwrap();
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
        assert!(matches!(acquire_lease(&guests, vmid, &loaded, false, ha).await, Err(Error::HaManaged(100))));
        assert_eq!(configd.text("priv/lease/100"), None);

        configd.put(paths::HA_RESOURCES, "vm: 101\n");
        acquire_lease(&guests, vmid, &loaded, false, ha).await.unwrap();
        assert_eq!(lease::holder(&guests, vmid).await.unwrap().0.as_deref(), Some("hp1"));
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

            acquire_lease(&guests, vmid, &loaded, false, ha::state_of(&guests, vmid).await.unwrap())
                .await
                .unwrap();

            let status = configd.text("nodes/hp1/lrm_status").unwrap();
            assert!(status.contains(guarded) && status.contains("fenced"), "{resources}: {status}");
        }
    }
}
