//! A guest's repository on a `restic` storage. Its name holds the guest's identity, so a later guest with the same VMID neither sees
//! nor prunes the backups in it.

use std::collections::BTreeMap;

use guest_core::archive::Name;
use guestd_registry::creation;
use guestd_volumes::content::vault::{NAME, NOTES, PROTECTED, Stored, repository_name};
use quorate_formats::guest::{VmConfig, creation::Creation};
use quorate_types::{GuestKind, Vmid};

use crate::{error::Error, guests::Guests};

/// The label with the settings that distinguish guests, for a configuration that was replaced by hand.
pub(super) const GUEST: &str = "guest";
/// The label of a backup whose place or policy `vzdump.conf` has selected. It has the role of an archive's `DEFAULTS_LINE`.
pub(super) const BY_DEFAULTS: &str = "by-defaults";

/// The repository for a new backup. A guest without a recorded creation gets its identity now.
pub(super) async fn for_backup(
    guests: &Guests,
    kind: GuestKind,
    vmid: Vmid,
    now: u64,
) -> Result<String, Error> {
    let identity = match creation::read(guests, vmid).await?.identity() {
        Some(identity) => identity,
        None => creation::first_backup(guests, vmid, now).await? * 1000,
    };
    Ok(repository_name(kind, vmid, identity))
}

/// The names that the repository of the guest that a record describes can have.
pub(super) fn names_of(record: &Creation, vmid: Vmid) -> Vec<String> {
    let names =
        |identity| [GuestKind::Container, GuestKind::Vm].map(|kind| repository_name(kind, vmid, identity));
    record.identity().map(names).into_iter().flatten().collect()
}

/// Whether a backup is of the guest that a record describes.
pub(super) fn is_of(record: &Creation, stored: &Stored) -> bool {
    let Name { kind, vmid, .. } = stored.name;
    record.identity().is_some_and(|identity| repository_name(kind, vmid, identity) == stored.repository())
}

/// Whether a restore of this backup continues the latest guest that has had `vmid`.
pub(crate) async fn is_own(guests: &Guests, stored: &Stored, vmid: Vmid) -> bool {
    stored.name.vmid == vmid && creation::read(guests, vmid).await.is_ok_and(|record| is_of(&record, stored))
}

/// The labels of a new backup.
pub(super) fn labels(
    name: Name,
    config: &VmConfig,
    notes: &str,
    is_protected: bool,
    is_from_defaults: bool,
) -> BTreeMap<String, String> {
    let identifies = |key: &str| matches!(key, "name" | "hostname" | "smbios1") || key.starts_with("net");
    let guest =
        config.values().filter(|(key, _)| identifies(key)).map(|(key, value)| format!("{key}: {value}\n"));
    let flag = |is_set: bool| if is_set { "1" } else { "" }.to_owned();
    let labels = [
        (NAME, name.to_string()),
        (NOTES, notes.to_owned()),
        (GUEST, guest.collect()),
        (PROTECTED, flag(is_protected)),
        (BY_DEFAULTS, flag(is_from_defaults)),
    ];
    labels
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}
