//! The volumes that a request attaches by another guest's name: whether a login may borrow one, and which one a short name means.

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{Drive, VmConfig, VolumeId, drive::Slot, references},
    syntax::property,
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};

use crate::{error::Error, guests::Guests};

/// The volume of another VMID that an entry attaches to a VM, with that VMID.
pub(crate) fn in_entry(vmid: Vmid, entry: &ConfigEntry) -> Option<(VolumeId, Vmid)> {
    let volume = Drive::parse(Slot::of(&entry.key)?, entry.value.trim()).ok()?.volume()?.clone();
    let owner = volume.owner().filter(|owner| *owner != vmid)?;
    (!volume.is_base() && volume.base().is_none() && !volume.is_cloudinit()).then_some((volume, owner))
}

/// Why a login cannot attach such a volume to `vmid`, if so.
pub(crate) async fn obstacle(
    guests: &Guests,
    vmid: Vmid,
    volume: &VolumeId,
    owner: Vmid,
) -> Result<Option<String>, Error> {
    if let Some(placement) = guests.placement(owner).await? {
        // The host mounts a container's volumes, and an operation creates volumes before a configuration refers to them.
        let file = guests.store.get_linearizable(&placement.config_path(owner)).await?;
        let config = file.and_then(|file| VmConfig::parse(&file.content).ok());
        let is_idle = config.is_some_and(|config| config.lock().is_none()) && !guests.tasks.is_busy(owner);
        if !is_idle || GuestKind::of_index(&placement.kind) == GuestKind::Container {
            return Ok(Some(format!(
                "volume '{volume}' belongs to guest {owner}, which is a container or locked"
            )));
        }
    }
    let users = guests.volumes.users_of(std::slice::from_ref(volume)).await?;
    if users.has_host_path(volume) {
        return Ok(Some(format!("a guest uses volume '{volume}' by its path")));
    }
    Ok(users.check(volume, Some(vmid)).err().map(|error| chain(&error)))
}

/// Replaces `STORAGE:vm-100-disk-0`, as a block storage would name a volume, by the ID of the file with that name.
pub(crate) async fn expand_volume_names(guests: &Guests, entries: &mut [ConfigEntry]) {
    for entry in entries.iter_mut().filter(|entry| references::is_disk_key(&entry.key)) {
        let file =
            property::parts(&entry.value).find(|part| matches!(part.key, None | Some("file" | "volume")));
        let Some(short) = file.map(|part| part.value.to_owned()) else { continue };
        if let Some(volume) = find_by_short_name(guests, &short).await {
            entry.value =
                property::replace_values(&entry.value, |part| (part.value == short).then(|| volume.clone()));
        }
    }
}

/// `None` leaves the error to the validation of the line.
async fn find_by_short_name(guests: &Guests, short: &str) -> Option<String> {
    let (storage, name) = short.split_once(':')?;
    let owner = name.strip_prefix("vm-")?.split('-').next()?.parse().ok()?;
    let volumes = guests.volumes.volumes(storage, Some(owner)).await.ok()?;
    let has_name = |id: &String| {
        let file = id.rsplit('/').next().unwrap_or_default();
        file == name || file.rsplit_once('.').is_some_and(|(stem, _)| stem == name)
    };
    let mut found = volumes.into_iter().map(|volume| volume.volume_id).filter(has_name);
    found.next().filter(|_| found.next().is_none())
}
