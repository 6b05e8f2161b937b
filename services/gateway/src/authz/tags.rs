//! The privileges required to change a guest's tags, according to the policy in `datacenter.cfg`.

use std::collections::BTreeSet;

use quorate_client::ConfigStore;
use quorate_formats::{
    access::{Permissions, Privilege::VmAudit},
    datacenter::DatacenterConfig,
    guest::{
        config::current_entries,
        tags::{Permitted, Policy, normalized},
    },
    paths,
    settings::excerpt,
};
use quorate_types::{GuestKind, Vmid};

use super::requirements::{Condition, guest_path};
use crate::error::Error;

/// The guest config key that holds the tags.
pub(super) const KEY: &str = "tags";

/// The permissions required to replace the list `old` with `new`, besides the privilege of the key.
pub(super) async fn change(
    store: &ConfigStore,
    permissions: &Permissions,
    old: &str,
    new: &str,
) -> Result<Option<Condition>, Error> {
    let Some(file) = store.get(paths::DATACENTER_CFG).await? else { return Ok(None) };
    let policy = Policy::of(&DatacenterConfig::parse(&file.text()));
    let mut restricted = &normalized(old) ^ &normalized(new);
    restricted.retain(|tag| policy.permits(tag) != Permitted::Always);
    if restricted.iter().any(|tag| policy.permits(tag) == Permitted::IfInUse) {
        let used = in_use(store, permissions).await?;
        restricted.retain(|tag| policy.permits(tag) == Permitted::Never || !used.contains(tag));
    }
    Ok(restricted
        .first()
        .map(|tag| Condition::Override(format!("datacenter.cfg restricts the tag '{}'", excerpt(tag)))))
}

/// The tags of the guests that the caller may audit.
async fn in_use(store: &ConfigStore, permissions: &Permissions) -> Result<BTreeSet<String>, Error> {
    let mut used = BTreeSet::new();
    for guest in store.guests().await? {
        let Ok(vmid) = Vmid::try_from(guest.vmid) else { continue };
        let path = paths::guest_config(&guest.node, GuestKind::of_index(&guest.r#type), vmid);
        if permissions.has(&guest_path(guest.vmid), VmAudit)
            && let Some(file) = store.get(&path).await?
        {
            let text = file.text();
            used.extend(
                current_entries(&text).filter(|(key, _)| *key == KEY).flat_map(|(_, list)| normalized(list)),
            );
        }
    }
    Ok(used)
}
