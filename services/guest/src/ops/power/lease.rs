//! The transaction that begins a start: it takes the guest's lease, and stores the configuration with which the guest starts.

use guestd_fencing::HaState;
use guestd_registry::lease;
use quorate_client::Transaction;
use quorate_daemon::status;
use quorate_formats::paths;
use quorate_types::Reason;
use tonic::Code;

use crate::{
    admit::Admitted,
    error::{Error, RegistryError},
};

/// Attempts of a transaction that conflicts on the lease file or on the HA resources.
const ATTEMPTS: usize = 16;

/// Takes a guest's lease, and stores its configuration in the same transaction.
///
/// # Errors
/// `LeaseHeld`; `LeaseInvalid`; [`Error::HaManaged`] if HA has begun to manage the guest since `ha` was read.
/// A conflict that makes the start outdated has the reason `VERSION_MISMATCH`, for which the HA agent retries.
pub(super) async fn acquire_lease(guest: &Admitted<'_>, mut ha: HaState) -> Result<(), Error> {
    let (guests, vmid) = (guest.guests(), guest.vmid());
    for _ in 0..ATTEMPTS {
        guests.fencing.withdraw_guard_claim(vmid, ha).await?;
        let mut transaction = Transaction::default();
        lease::stage(guests, vmid, &mut transaction).await?;
        // A guest that is added to HA concurrently would run without a guard.
        transaction.check(paths::HA_RESOURCES, ha.version);
        match guest.save_with(transaction).await {
            Err(Error::Registry(RegistryError::DigestMismatch(_))) => {}
            result => return result,
        }
        let current = guests.fencing.state_of(vmid).await?;
        if current.is_managed && !ha.is_managed {
            return Err(Error::HaManaged(vmid.get()));
        }
        // For a guest outside HA, the change of the resources concerns only other guests.
        if ha.is_managed && current.version != ha.version
            || guests.load_config(vmid).await?.version != guest.version
        {
            break;
        }
        ha.version = current.version;
    }
    let message = format!(
        "the configuration, the lease or the HA state of guest {vmid} has changed during its start; retry"
    );
    Err(status::error(Code::Aborted, Reason::VersionMismatch, message, [("vmid", vmid.to_string())]).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        admit::{Caller, Intent, admit},
        guests::Guests,
        testing::{FakeStore, guests},
    };

    async fn admitted(guests: &Guests) -> (Admitted<'_>, HaState) {
        let vmid = quorate_types::Vmid::try_from(100).unwrap();
        let mut guest = admit(guests, vmid, Intent::Configure, Caller::USER).await.unwrap();
        let ha = guest.ha().await.unwrap();
        (guest, ha)
    }

    #[tokio::test]
    async fn an_invalid_lease_is_not_taken_for_a_free_one() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("priv/lease/100", "node: hp2\n");
        let (_root, guests) = guests("hp1", &configd);
        let (guest, ha) = admitted(&guests).await;

        assert!(matches!(
            acquire_lease(&guest, ha).await,
            Err(Error::Registry(RegistryError::LeaseInvalid(100)))
        ));
        assert_eq!(configd.text("priv/lease/100").unwrap(), "node: hp2\n");
        configd.remove("priv/lease/100");
        acquire_lease(&guest, ha).await.unwrap();
    }

    #[tokio::test]
    async fn a_concurrent_change_of_the_ha_resources_stops_only_the_start_of_the_added_guest() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        let (_root, guests) = guests("hp1", &configd);
        let (guest, ha) = admitted(&guests).await;

        configd.put(paths::HA_RESOURCES, "vm: 100\n");
        assert!(matches!(acquire_lease(&guest, ha).await, Err(Error::HaManaged(100))));
        assert_eq!(configd.text("priv/lease/100"), None);

        configd.put(paths::HA_RESOURCES, "vm: 101\n");
        acquire_lease(&guest, ha).await.unwrap();
        assert_eq!(lease::holder(&guests, guest.vmid()).await.unwrap().0.as_deref(), Some("hp1"));
    }

    #[tokio::test]
    async fn a_start_keeps_the_form_of_an_unchanged_file_and_is_retried_by_ha_after_a_concurrent_edit() {
        const PATH: &str = "nodes/hp1/qemu-server/100.conf";
        let configd = FakeStore::default();
        configd.put(PATH, "name: a\nmemory:   16\n");
        let (_root, guests) = guests("hp1", &configd);
        let (mut guest, ha) = admitted(&guests).await;
        acquire_lease(&guest, ha).await.unwrap();
        assert_eq!(configd.text(PATH).unwrap(), "name: a\nmemory:   16\n");

        configd.remove("priv/lease/100");
        configd.put(PATH, "memory: 32\n");
        for name in ["a", "b"] {
            guest.config.set("name", name);
            let error = acquire_lease(&guest, ha).await.unwrap_err();
            assert!(
                error.is_retryable() && status::has_reason(&error.into(), Reason::VersionMismatch),
                "{name}"
            );
        }
        assert_eq!(configd.text("priv/lease/100"), None);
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
            let (guest, ha) = admitted(&guests).await;

            acquire_lease(&guest, ha).await.unwrap();

            let status = configd.text("nodes/hp1/lrm_status").unwrap();
            assert!(status.contains(guarded) && status.contains("fenced"), "{resources}: {status}");
        }
    }
}
