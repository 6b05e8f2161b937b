//! Checking and storing the changes of a configuration.

use std::{collections::BTreeSet, sync::Arc};

use guest_core::new_volume::check_not_repeated;
use guestd_registry::{
    LoadedConfig,
    engine::{self, Operation},
};
use quorate_formats::{
    guest::{
        VmConfig,
        container::{self, Mount},
        keys, references, settings,
    },
    syntax::property,
};
use quorate_proto::guest::v1::{ConfigEntry, SetConfigRequest, SetConfigResponse};
use quorate_types::{GuestKind, Vmid};

use super::{
    boot_disk,
    container::{check_mounts, resolve_container_value},
    live_change, live_limits,
    vm::{check_tpm_version, resolve_value},
};
use crate::{
    admit::{Caller, Intent, admit},
    checks,
    error::Error,
    guests::Guests,
    ops::{
        cloud_init::{self, hot_plug_cloud_init},
        disk::templates::check_no_linked_clones,
        power::container::defer_dns_changes,
    },
};

pub(crate) use guestd_volumes::digest;

/// Validates the keys and values of a VM.
pub(crate) fn check(entries: &[ConfigEntry]) -> Result<(), Error> {
    Ok(entries.iter().try_for_each(|entry| keys::check(&entry.key, &entry.value))?)
}

/// Validates the keys and values of a change.
pub(crate) fn check_changes(loaded: &LoadedConfig, request: &SetConfigRequest) -> Result<(), Error> {
    let SetConfigRequest { entries, delete, revert, .. } = request;
    match loaded.kind {
        GuestKind::Vm => {
            check(entries)?;
            entries.iter().try_for_each(|entry| check_tpm_version(&loaded.config, entry))?;
            delete.iter().try_for_each(|key| keys::check_delete(key))?;
        }
        GuestKind::Container => {
            entries.iter().try_for_each(|entry| container::keys::check_change(&entry.key, &entry.value))?;
            delete.iter().try_for_each(|key| container::keys::check_delete(key))?;
        }
    }
    let changed: BTreeSet<&String> = entries.iter().map(|entry| &entry.key).chain(delete).collect();
    for key in revert {
        keys::check_delete(key)?;
        if changed.contains(key) {
            return Err(keys::KeyError::new(key, "the key cannot be changed and reverted at once").into());
        }
    }
    Ok(())
}

/// Sets, removes and reverts keys, without the imports and the deletions of volumes that a request can ask for.
pub(crate) async fn set_config(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: &SetConfigRequest,
) -> Result<SetConfigResponse, Error> {
    let operation = guests.volumes.journal.begin(vmid);
    engine::run(guests, &operation, change_config(guests, &operation, request)).await
}

/// Removes the entries that repeat a container's volume lines or fixed keys, as clients do that send a whole configuration.
/// Such a line would be rejected as a change.
pub(crate) async fn drop_repeated_mounts(
    guests: &Guests,
    vmid: Vmid,
    entries: &mut Vec<ConfigEntry>,
) -> Result<(), Error> {
    let is_fixed = |key: &str| Mount::is_key(key) || matches!(key, "arch" | "unprivileged");
    if !entries.iter().any(|entry| is_fixed(&entry.key)) {
        return Ok(());
    }
    let LoadedConfig { kind, config, .. } = guests.load_latest_config(vmid).await?;
    let options = |line: &str| {
        let parsed = property::Properties::parse(line.trim(), Some("volume")).ok()?;
        Some(parsed.iter().map(|(key, value)| format!("{key}={value}")).collect::<BTreeSet<_>>())
    };
    let pending = config.pending_keys();
    entries.retain(|ConfigEntry { key, value }| {
        let is_settled = kind == GuestKind::Container && is_fixed(key) && !pending.contains(key);
        let current = config.get(key).or(match key.as_str() {
            "arch" => Some("amd64"),
            "unprivileged" => Some("0"),
            _ => None,
        });
        let (Some(old), Some(new)) = (current.filter(|_| is_settled).and_then(options), options(value))
        else {
            return true;
        };
        // The size only describes the volume.
        !(new.is_subset(&old) && old.difference(&new).all(|option| option.starts_with("size=")))
    });
    Ok(())
}

/// Completes the values of a change, such as a NIC's MAC address. New volumes belong to `operation`.
pub(crate) async fn resolve_entries<'a>(
    guests: &Guests,
    loaded: &LoadedConfig,
    entries: &'a [ConfigEntry],
    operation: &Operation,
) -> Result<Vec<(&'a str, String)>, Error> {
    let (vmid, mut resolved) = (operation.vmid(), Vec::new());
    for ConfigEntry { key, value } in entries {
        let value = match loaded.kind {
            GuestKind::Vm => resolve_value(guests, vmid, key, value, operation).await,
            GuestKind::Container => resolve_container_value(guests, loaded, (key, value), operation).await,
        };
        resolved.push((key.as_str(), value?));
    }
    Ok(resolved)
}

/// Like [`set_config`], as a part of `operation`.
pub(crate) async fn change_config(
    guests: &Arc<Guests>,
    operation: &Operation,
    request: &SetConfigRequest,
) -> Result<SetConfigResponse, Error> {
    let (vmid, SetConfigRequest { entries, delete, revert, .. }) = (operation.vmid(), request);
    let caller = Caller::user(request.skip_lock);
    let mut guest = admit(guests, vmid, Intent::Configure, caller).await?;
    check_changes(&guest, request)?;
    guest.check_digest(&request.digest)?;
    let changed = entries.iter().map(|entry| &entry.key).chain(delete).chain(revert).collect::<Vec<_>>();
    engine::check_settled(guests, &guest, |key| changed.iter().any(|one| *one == key))?;
    if request.digest.is_empty() {
        entries.iter().try_for_each(|entry| check_not_repeated(&guest.config, &entry.key, &entry.value))?;
    }
    let is_running = guests.is_running(vmid);
    let template = entries.iter().rfind(|entry| entry.key == "template");
    let deletes_template = delete.iter().any(|key| key == "template").then_some(false);
    let sets_template = template.and_then(|entry| property::boolean(entry.value.trim()));
    match (guest.config.flag("template"), sets_template.or(deletes_template)) {
        (false, Some(true)) => guest.widen(Intent::Convert, caller).await?,
        (true, Some(false)) => check_no_linked_clones(guests, vmid, &guest.config, false).await?,
        _ => {}
    }
    let imported = operation.record().volumes;
    let resolved = resolve_entries(guests, &guest, entries, operation).await?;
    let allocated = Vec::from_iter(&operation.record().volumes - &imported);
    let before = guest.config.clone();
    revert_pending(&mut guest.config, revert);
    apply_changes(&mut guest.config, &resolved, delete, is_running);
    if is_running && guest.kind == GuestKind::Container {
        defer_dns_changes(&before, &mut guest.config);
    }
    match guest.kind {
        GuestKind::Vm => checks::settings::check_change(guests, &before, &guest.config).await?,
        GuestKind::Container => check_mounts(&before, &guest.config)?,
    }
    cloud_init::complete(vmid, &mut guest.config, entries)?;
    let mut warnings = checks::settings::warnings_of(guest.kind, entries);
    warnings.extend(checks::settings::boot_warnings(&guest.config, entries));
    warnings.extend(boot_disk::preserve(&before, &mut guest.config, &allocated));
    quorate_formats::guest::cloud_init::pending::record(&before, &mut guest.config);
    let pending = guest.config.pending_keys();
    let keys: BTreeSet<&str> =
        resolved.iter().map(|(key, _)| *key).chain(delete.iter().map(String::as_str)).collect();
    guest.commit(operation, &[]).await?;
    let digest = guest.written_digest().await;
    let mut update = SetConfigResponse { pending, digest, warnings, deleted_volumes: Vec::new() };
    live_change::apply(&mut guest, &keys, &mut update).await?;
    live_limits::apply(&mut guest, &changed, &mut update).await?;
    hot_plug_cloud_init(&mut guest, &mut update).await;
    Ok(update)
}

/// Removes the config lock, and returns its name, which is empty if there was none.
pub(crate) async fn unlock(guests: &Guests, vmid: Vmid) -> Result<String, Error> {
    let mut guest = admit(guests, vmid, Intent::Configure, Caller::user(true)).await?;
    Ok(guest.unlock().await?.unwrap_or_default())
}

/// Removes and sets keys. A volume that loses its line stays the guest's as `unusedN`, unless that entry is removed.
pub(crate) fn apply_changes(
    config: &mut VmConfig,
    entries: &[(&str, String)],
    delete: &[String],
    is_running: bool,
) {
    let deleted: BTreeSet<&str> = delete.iter().map(String::as_str).collect();
    let mut former = references::active(config);
    former.retain(|reference| !(reference.is_unused() && deleted.contains(reference.key.as_str())));
    let is_deferred = |key: &str| is_running && !keys::takes_effect_at_once(key);
    for key in delete {
        if is_deferred(key) { config.remove_pending(key) } else { drop(config.remove(key)) }
    }
    for (key, value) in entries {
        if is_deferred(key) { config.set_pending(key, value) } else { config.set(key, value) }
    }
    references::drop_stale_unused(config);
    references::keep_as_unused(config, &former);
}

/// Discards pending changes. A pending disk becomes an unused one.
pub(crate) fn revert_pending(config: &mut VmConfig, keys: &[String]) {
    keeping_volumes(config, |config| {
        for key in keys {
            // A change to the current state replaces the pending one.
            match config.get(key).map(str::to_owned) {
                Some(value) => config.set_pending(key, &value),
                None => config.remove_pending(key),
            }
        }
        true
    });
}

/// Puts pending changes into effect; says whether there were any.
pub(crate) fn apply_pending(config: &mut VmConfig) -> bool {
    keeping_volumes(config, VmConfig::apply_pending)
}

/// The same for a start: rejected changes stay pending.
pub(crate) fn apply_supported_pending(kind: GuestKind, config: &mut VmConfig) -> bool {
    keeping_volumes(config, |config| settings::apply_supported_pending(kind, config))
}

/// Keeps the volumes that `apply` detaches as unused ones.
fn keeping_volumes(config: &mut VmConfig, apply: impl FnOnce(&mut VmConfig) -> bool) -> bool {
    let former = references::active(config);
    let any = apply(config);
    references::drop_stale_unused(config);
    references::keep_as_unused(config, &former);
    any
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    fn set(config: &mut VmConfig, key: &str, value: &str, is_running: bool) {
        apply_changes(config, &[(key, value.to_owned())], &[], is_running);
    }

    fn remove(config: &mut VmConfig, key: &str, is_running: bool) {
        apply_changes(config, &[], &[key.to_owned()], is_running);
    }

    #[test]
    fn no_kind_of_volume_is_forgotten_unless_its_unused_entry_is_removed() {
        let mut config = config("efidisk0: local:100/e.raw,efitype=4m\n[PENDING]\nscsi0: local:100/p.raw\n");
        remove(&mut config, "efidisk0", false);
        remove(&mut config, "scsi0", true);
        assert_eq!(config.to_string(), "unused0: local:100/e.raw\nunused1: local:100/p.raw\n");
        remove(&mut config, "unused0", false);
        assert_eq!(config.to_string(), "unused1: local:100/p.raw\n");
    }

    #[test]
    fn the_volume_of_a_disk_that_is_taken_away_stays_the_guests() {
        let mut config = config("virtio0: local:100/a.raw,size=1G\n");
        remove(&mut config, "virtio0", false);
        assert_eq!(config.to_string(), "unused0: local:100/a.raw\n");
    }

    #[test]
    fn a_disk_whose_options_alone_are_changed_is_not_unused() {
        let mut config = config("virtio0: local:100/a.raw,size=1G\n");
        set(&mut config, "virtio0", "local:100/a.raw,shared=1", false);
        assert_eq!(config.to_string(), "virtio0: local:100/a.raw,shared=1\n");
        set(&mut config, "virtio0", "local:100/b.raw", false);
        assert_eq!(config.to_string(), "unused0: local:100/a.raw\nvirtio0: local:100/b.raw\n");
    }

    #[test]
    fn a_disk_that_was_taken_from_a_running_guest_is_unused_from_its_next_start_on() {
        let mut config = config("virtio0: local:100/a.raw\nvirtio1: local:100/b.raw\n");
        remove(&mut config, "virtio1", true);
        set(&mut config, "virtio0", "local:100/c.raw", true);
        assert!(apply_pending(&mut config));
        assert_eq!(
            config.to_string(),
            "unused0: local:100/a.raw\nunused1: local:100/b.raw\nvirtio0: local:100/c.raw\n"
        );
        assert!(!apply_pending(&mut config));
    }

    #[test]
    fn a_running_guest_is_changed_at_its_next_start_but_for_what_qemu_is_not_told() {
        let mut config = config("memory: 16\nname: a\n");
        set(&mut config, "memory", "32", true);
        set(&mut config, "name", "b", true);
        assert_eq!(config.to_string(), "memory: 16\nname: b\n\n[PENDING]\nmemory: 32\n");
    }

    #[test]
    fn a_reverted_disk_becomes_unused_and_other_pending_changes_stay() {
        let mut config = config("cores: 2\n[PENDING]\ndelete: cores\nmemory: 32\nscsi0: local:100/p.raw\n");
        revert_pending(&mut config, &["cores", "scsi0", "name"].map(str::to_owned));
        assert_eq!(config.to_string(), "cores: 2\nunused0: local:100/p.raw\n\n[PENDING]\nmemory: 32\n");
    }

    #[test]
    fn a_digest_is_sha1_in_hex() {
        assert_eq!(digest(b"abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
    }
}
