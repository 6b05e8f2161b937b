//! Keeps the archives of an [earlier guest](crate::checks::earlier_guests) from the users of a later one with its VMID.

use std::collections::{BTreeMap, BTreeSet};

use guest_core::archive::{Name, name::Timestamp};
use guestd_registry::{CREATE_LOCK, creation};
use quorate_formats::content::{FileId, FileType};
use quorate_proto::guest::v1::Content;
use quorate_types::Vmid;

use super::{archives::DUMP, retention};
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

/// The time since which the archives of a VMID are those of its present guest; `None` if no archive is known to be its own.
async fn owned_since(guests: &Guests, vmid: Vmid) -> Result<Option<Timestamp>, Error> {
    let Some(placement) = guests.placement(vmid).await? else { return Ok(None) };
    let Some(file) = guests.store.get(&placement.config_path(vmid)).await? else { return Ok(None) };
    // Until a new guest is committed, its configuration has only the lock, and the record is that of its predecessor.
    if file.text().trim() == format!("lock: {CREATE_LOCK}") {
        return Ok(None);
    }
    // A damaged record proves nothing.
    Ok(creation::read(guests, vmid).await.ok().and_then(|record| retention::recorded_since(&record)))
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
        lifetimes.insert(vmid, owned_since(guests, vmid).await?);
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

/// Checks an ID that may name a backup. One without a time in its name may be of any guest.
pub(crate) async fn check_archive(guests: &Guests, access: Access, volume_id: &str) -> Result<(), Error> {
    let Some(file) = backup_file(volume_id) else { return Ok(()) };
    if administers(guests, access, file.storage()).await?
        || file.name().parse::<Name>().is_ok()
            && archives(guests, file.storage(), vec![volume_id.to_owned()]).await?.is_empty()
    {
        return Ok(());
    }
    Err(denied(&format!("'{volume_id}' may be of an earlier guest with that VMID, so it"), file.storage()))
}
