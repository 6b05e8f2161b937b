//! Keeps the archives of an [earlier guest](crate::checks::earlier_guests) from the users of a later one with its VMID.

use std::collections::{BTreeMap, BTreeSet};

use guest_core::archive::Name;
use guestd_registry::{CREATE_LOCK, creation};
use guestd_volumes::{Vault, content::vault::Stored};
use quorate_formats::{
    content::{FileId, FileType},
    guest::creation::Creation,
    storage::restic::repository_prefix,
};
use quorate_proto::guest::v1::Content;
use quorate_types::{GuestKind, Vmid};

use super::{archives::DUMP, repository, retention};
use crate::{
    checks::{
        access::Access,
        earlier_guests::{administers, denied},
    },
    error::Error,
    guests::Guests,
};

/// The file that an ID names, if that is a backup.
pub(crate) fn backup_file(volume_id: &str) -> Option<FileId> {
    volume_id.parse::<FileId>().ok().filter(|file| file.kind() == FileType::Backup)
}

/// The record of the guest that has a VMID now; `None` if no backup is known to be its own.
async fn present_guest(guests: &Guests, vmid: Vmid) -> Result<Option<Creation>, Error> {
    let Some(placement) = guests.placement(vmid).await? else { return Ok(None) };
    let Some(file) = guests.store.get(&placement.config_path(vmid)).await? else { return Ok(None) };
    // Until a new guest is committed, its configuration has only the lock, and the record is that of its predecessor.
    if file.text().trim() == format!("lock: {CREATE_LOCK}") {
        return Ok(None);
    }
    // A damaged record proves nothing.
    Ok(creation::read(guests, vmid).await.ok())
}

/// The backups on a `restic` storage that the caller may see, of one VMID or of all, each with whether it is of an earlier guest.
pub(crate) async fn list_stored(
    guests: &Guests,
    access: Access,
    vault: &Vault,
    only: Option<Vmid>,
) -> Result<Vec<(Stored, bool)>, Error> {
    let (mut records, mut found) = (BTreeMap::new(), Vec::new());
    let sees_all = administers(guests, access, vault.name()).await?;
    // A fault names its repository, so a user gets only those of the present guest for which the gateway has authorized the call.
    let prefixes = match only {
        None => vec![String::new()],
        Some(vmid) if sees_all => {
            [GuestKind::Container, GuestKind::Vm].map(|kind| repository_prefix(kind, vmid)).into()
        }
        Some(vmid) => present_guest(guests, vmid)
            .await?
            .map(|record| repository::names_of(&record, vmid))
            .unwrap_or_default(),
    };
    let mut backups = Vec::new();
    for prefix in prefixes {
        let (listed, faults) = vault.survey_repositories(prefix).await?;
        backups.extend(listed);
        for fault in faults {
            tracing::warn!(storage = vault.name(), fault, "cannot list all backups");
            if sees_all || only.is_some() {
                quorate_task::warn(format!("storage '{}': {fault}", vault.name()));
            }
        }
    }
    let vmids: BTreeSet<Vmid> = backups.iter().map(|stored| stored.name.vmid).collect();
    for vmid in vmids {
        records.insert(vmid, present_guest(guests, vmid).await?);
    }
    for stored in backups {
        let is_present =
            records[&stored.name.vmid].as_ref().is_some_and(|record| repository::is_of(record, &stored));
        found.extend((is_present || sees_all).then_some((stored, !is_present)));
    }
    Ok(found)
}

/// The backups among the IDs of one storage whose guest does not exist, or is not the one that has their VMID.
pub(crate) async fn archives(
    guests: &Guests,
    storage: &str,
    ids: Vec<String>,
) -> Result<BTreeSet<String>, Error> {
    let names: Vec<(String, Name)> = ids
        .into_iter()
        .filter_map(|id| backup_file(&id)?.name().parse().ok().map(|name| (id, name)))
        .collect();
    let mut lifetimes = BTreeMap::new();
    for vmid in BTreeSet::from_iter(names.iter().map(|(_, name)| name.vmid)) {
        lifetimes
            .insert(vmid, present_guest(guests, vmid).await?.as_ref().and_then(retention::recorded_since));
    }
    if names.is_empty() {
        return Ok(BTreeSet::new());
    }
    let storage = guests.storages.storage(storage).await?;
    let directory = storage.directory()?.join(DUMP);
    let examine = move || {
        let is_present = |name: Name| {
            lifetimes[&name.vmid].is_some_and(|since| since <= name.begun)
                && retention::is_unmarked(&directory, name)
        };
        Ok(names.into_iter().filter(|(_, name)| !is_present(*name)).map(|(id, _)| id).collect())
    };
    Ok(storage.io(examine).await?)
}

/// The content of a storage as the caller may see it, of one `content` type unless that is empty. It marks the archives of
/// earlier guests for the storage's administrator, and omits them for everybody else.
pub(crate) async fn list_content(
    guests: &Guests,
    access: Access,
    storage: &str,
    content: &str,
    vmid: Option<Vmid>,
) -> Result<Vec<Content>, Error> {
    if matches!(content, "" | "backup")
        && let Some(vault) = guests.storages.vault(storage).await?
    {
        let mut backups = list_stored(guests, access, &vault, vmid).await?;
        backups.retain(|(stored, _)| vmid.is_none_or(|vmid| vmid == stored.name.vmid));
        let mut contents = Vec::new();
        for (stored, of_earlier_guest) in backups {
            contents.push(Content { of_earlier_guest, ..vault.describe(&stored) });
        }
        contents.sort_by_cached_key(guestd_volumes::content::sort_key);
        return Ok(contents);
    }
    let mut contents = guests.contents.list_content(storage, content, vmid).await?;
    let earlier =
        archives(guests, storage, contents.iter().map(|one| one.volume_id.clone()).collect()).await?;
    for one in &mut contents {
        one.of_earlier_guest = earlier.contains(&one.volume_id);
    }
    if !earlier.is_empty() && !administers(guests, access, storage).await? {
        contents.retain(|one| !one.of_earlier_guest);
    }
    Ok(contents)
}

async fn is_of_present_guest(guests: &Guests, file: &FileId) -> Result<bool, Error> {
    let Some(vault) = guests.storages.vault(file.storage()).await? else {
        return Ok(archives(guests, file.storage(), vec![file.to_string()]).await?.is_empty());
    };
    let stored = vault.find(file).await?;
    Ok(present_guest(guests, stored.name.vmid)
        .await?
        .is_some_and(|record| repository::is_of(&record, &stored)))
}

/// Checks an ID that may name a backup. One without a time in its name may be of any guest.
pub(crate) async fn check_archive(guests: &Guests, access: Access, volume_id: &str) -> Result<(), Error> {
    let Some(file) = backup_file(volume_id) else { return Ok(()) };
    if administers(guests, access, file.storage()).await?
        || file.name().parse::<Name>().is_ok() && is_of_present_guest(guests, &file).await?
    {
        return Ok(());
    }
    Err(denied(&format!("'{volume_id}' may be of an earlier guest with that VMID, so it"), file.storage()))
}
