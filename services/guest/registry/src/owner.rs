//! A guest's owner is the node whose directory holds its configuration.

use quorate_client::File;
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::GetOwnerResponse;
use quorate_types::Vmid;

use crate::{Error, MIGRATION_ID, Registry, lease};

/// Lookups of a guest that moves concurrently.
const ATTEMPTS: usize = 8;
/// Maximum length of a migration ID.
const ID_MAX: usize = 64;

/// The owner and the configuration; no file for an unknown guest type.
type Located = (String, Option<File>);

/// The guest's owner, lock and lease, read linearizably.
pub async fn owner(registry: &Registry, vmid: Vmid) -> Result<GetOwnerResponse, Error> {
    let found = locate(registry, vmid).await?;
    // Read the lease second. A commit moves both atomically, so a lease of another node means that the configuration was
    // moved by hand.
    let (lease, lease_invalid) = match lease::holder(registry, vmid).await {
        Err(Error::LeaseInvalid(_)) => (String::new(), true),
        holder => (holder?.0.unwrap_or_default(), false),
    };
    let Some((node, file)) = found else {
        return Ok(GetOwnerResponse { lease, lease_invalid, ..GetOwnerResponse::default() });
    };
    // An unparsable configuration must not be reported as unlocked.
    let config = file.map(|file| VmConfig::parse(&file.content)).transpose();
    let config = config.map_err(Error::syntax(vmid))?.unwrap_or_default();
    Ok(GetOwnerResponse {
        node,
        migration_id: config.get(MIGRATION_ID).unwrap_or_default().to_owned(),
        lock: config.lock().unwrap_or_default().to_owned(),
        lease,
        lease_invalid,
    })
}

/// Whether this node owns the guest, read linearizably.
pub async fn is_owned_here(registry: &Registry, vmid: Vmid) -> Result<bool, Error> {
    Ok(locate(registry, vmid).await?.is_some_and(|(node, _)| node == registry.node))
}

/// Validates a migration ID.
pub fn check_migration_id(id: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if (1..=ID_MAX).contains(&id.len()) && id.bytes().all(plain) {
        return Ok(());
    }
    let reason = format!("expected 1 to {ID_MAX} characters of a-z, 0-9 and '-'");
    Err(Error::InvalidField { field: "migration_id", reason })
}

/// Finds the owner and its configuration file. The guest may move between the two reads, so a missing file causes a
/// retry.
async fn locate(registry: &Registry, vmid: Vmid) -> Result<Option<Located>, Error> {
    // A read barrier: the replica then has every earlier write.
    registry.store.get_linearizable(&registry.vm_config_path(vmid)).await?;
    for _ in 0..ATTEMPTS {
        let Some(placement) = registry.placement(vmid).await? else { return Ok(None) };
        let file = registry.store.get(&placement.config_path(vmid)).await?;
        if file.is_some() || !matches!(placement.kind.as_str(), "qemu" | "lxc") {
            return Ok(Some((placement.node, file)));
        }
    }
    Err(Error::Unavailable(format!(
        "cannot determine the owner of guest {vmid}: it keeps moving between nodes; retry"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, registry};

    const LOCKED: &str = "memory: 16\nlock: migrate\nmigrationid: m-1\n";

    fn owner(node: &str, lease: &str) -> GetOwnerResponse {
        let (node, migration_id, lease) = (node.to_owned(), "m-1".to_owned(), lease.to_owned());
        GetOwnerResponse { node, migration_id, lock: "migrate".to_owned(), lease, lease_invalid: false }
    }

    fn locked_on_hp1() -> FakeStore {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", LOCKED);
        configd.put("priv/lease/100", "node: hp1\nsince: 1\n");
        configd
    }

    #[tokio::test]
    async fn a_commit_between_two_reads_is_not_reported_as_unlocked() {
        let configd = locked_on_hp1();
        configd.after_next_list_guests(|store| {
            store.rename("nodes/hp1/qemu-server/100.conf", "nodes/hp2/qemu-server/100.conf");
            store.put("priv/lease/100", "node: hp2\nsince: 2\n");
        });
        let (_root, registry) = registry("hp2", &configd);

        let found = super::owner(&registry, Vmid::try_from(100).unwrap()).await.unwrap();

        assert_eq!(found, owner("hp2", "hp2"));
    }

    #[tokio::test]
    async fn a_configuration_that_was_moved_by_hand_is_known_by_the_lease_that_stayed() {
        let configd = locked_on_hp1();
        configd.rename("nodes/hp1/qemu-server/100.conf", "nodes/hp2/qemu-server/100.conf");
        let (_root, registry) = registry("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();

        assert_eq!(super::owner(&registry, vmid).await.unwrap(), owner("hp2", "hp1"));
        assert!(!is_owned_here(&registry, vmid).await.unwrap());
    }

    #[tokio::test]
    async fn an_invalid_lease_is_not_reported_as_absent() {
        let configd = locked_on_hp1();
        configd.put("priv/lease/100", "node: hp1\n");
        let (_root, registry) = registry("hp2", &configd);

        assert!(super::owner(&registry, Vmid::try_from(100).unwrap()).await.unwrap().lease_invalid);
    }

    #[tokio::test]
    async fn an_unparsable_configuration_is_not_reported_as_unlocked() {
        let configd = locked_on_hp1();
        configd.put("nodes/hp1/qemu-server/100.conf", [0xff, 0xfe]);
        let (_root, registry) = registry("hp2", &configd);

        let found = super::owner(&registry, Vmid::try_from(100).unwrap()).await;

        assert!(matches!(found, Err(Error::ConfigSyntax { .. })), "{found:?}");
    }
}
