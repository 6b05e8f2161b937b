//! What create and set generate for a container: volumes and MAC addresses.

use guest_core::container::{IdMap, copy::renew_addresses};
pub(crate) use guest_core::new_volume::bytes_of;
use guestd_container::{
    stage::{self, Located},
    volumes::format,
};
use guestd_registry::{LoadedConfig, engine::Operation};
use quorate_formats::guest::{
    VmConfig,
    container::{Interface, Mount, ROOTFS, Source},
    keys::KeyError,
    network,
    volume::Format,
};
use quorate_types::{GuestKind, Vmid};

use super::vm::{mac_address, mac_prefix};
use crate::{error::Error, guests::Guests, ops::power::hookscript};

/// Allocates an empty volume for a line, which is returned with that volume. It is a subvolume if the storage has those, unless
/// the line names an image, which it is to take a copy of.
pub(crate) async fn allocate_for(
    guests: &Guests,
    operation: &Operation,
    mount: &Mount,
    storage: &str,
    bytes: u64,
) -> Result<Located, Error> {
    let allocated = async {
        guests.storages.check_content(storage, GuestKind::Container).await?;
        let is_image = mount.volume().is_some() && !stage::is_subvolume(mount);
        let has_subvolumes = guests.storages.storage_entry(storage).await?.capabilities().has_subvolumes;
        let format = if has_subvolumes && !is_image { Format::Subvol } else { Format::Raw };
        let (volume, bytes) = guests.volumes.allocate_in(operation, storage, bytes, Some(format)).await?;
        guests.volumes.erase_new(&volume).await?;
        let path = guests.volumes.volume_path(&volume).await?;
        Ok::<_, Error>(Located { mount: mount.on(volume, bytes), path })
    };
    allocated.await.map_err(Error::about_key(&mount.key))
}

/// Completes a value that is set: a NIC gets its MAC address, and a mount point its new volume, which `operation` owns.
pub(crate) async fn resolve_container_value(
    guests: &Guests,
    LoadedConfig { vmid, config, .. }: &LoadedConfig,
    (key, value): (&str, &str),
    operation: &Operation,
) -> Result<String, Error> {
    if !Mount::is_key(key) {
        return resolve_plain_value(guests, key, value).await;
    }
    let mount = Mount::parse(key, value)?;
    let mut next = config.clone();
    next.apply_pending();
    let others = next.values().filter(|(other, _)| *other != key && Mount::is_key(other));
    let mut others = others.filter_map(|(other, value)| Mount::parse(other, value).ok());
    if let Some(other) = others.find(|other| other.target == mount.target) {
        return Err(
            KeyError::new(key, format!("{} is already mounted at /{}", other.key, other.target)).into()
        );
    }
    match &mount.source {
        Source::New { storage, size } => {
            let ids = IdMap::of(config).map_err(Error::setting(*vmid))?;
            let new = allocate_for(guests, operation, &mount, storage, bytes_of(*size)).await?;
            format(&guests.storages, &new, &ids).await?;
            Ok(new.mount.to_string())
        }
        Source::Volume(volume) => {
            let checked = guests.volumes.check_volume(volume).await.map_err(Error::about_key(key))?;
            Ok(mount.on(volume.clone(), checked.virtual_bytes).to_string())
        }
        Source::Directory(_) | Source::Device(_) => Ok(mount.to_string()),
    }
}

/// Rejects a change after which the container's file systems could not be mounted together. A fault that is already stored does
/// not block it.
pub(crate) fn check_mounts(before: &VmConfig, after: &VmConfig) -> Result<(), KeyError> {
    if check_next_mounts(before).is_ok() { check_next_mounts(after) } else { Ok(()) }
}

fn check_next_mounts(config: &VmConfig) -> Result<(), KeyError> {
    let mut next = config.clone();
    next.apply_pending();
    let mounts = Mount::all(&next)?;
    let exclusive = || mounts.iter().filter(|mount| !mount.is_read_only || mount.key == ROOTFS);
    for (index, mount) in exclusive().enumerate() {
        if let Some(volume) = mount.volume()
            && let Some(first) = exclusive().take(index).find(|other| other.volume() == Some(volume))
        {
            let reason = format!("{} has the same volume, {volume}; delete one of them", first.key);
            return Err(KeyError::new(&mount.key, reason));
        }
    }
    Ok(())
}

/// Completes a value that needs no volume: a NIC without a MAC address gets one, and a script must be executable.
pub(crate) async fn resolve_plain_value(guests: &Guests, key: &str, value: &str) -> Result<String, Error> {
    if key == hookscript::KEY {
        hookscript::script_path(guests, value.trim()).await?;
    }
    let Some(number) = network::number_of(key) else { return Ok(value.trim().to_owned()) };
    let nic = Interface::parse(number, value).map_err(|reason| KeyError::new(key, reason))?;
    let address = mac_address(guests, nic.address()).await?;
    Ok(nic.with_address(&address).to_string())
}

/// Gives each NIC a new MAC address.
pub(crate) async fn renew_mac_addresses(
    guests: &Guests,
    vmid: Vmid,
    config: &mut VmConfig,
) -> Result<(), Error> {
    let prefix = mac_prefix(guests).await?;
    renew_addresses(config, prefix.as_deref(), rand::random).map_err(Error::setting(vmid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_cannot_put_a_volume_or_a_path_on_two_mount_points() {
        let valid = "rootfs: local:101/vm-101-disk-0.raw\nmp0: local:101/vm-101-disk-1.raw,mp=/a\n";
        let config = |more: &str| VmConfig::parse(format!("{valid}{more}\n").as_bytes()).unwrap();
        for (more, is_valid) in [
            ("mp1: local:101/vm-101-disk-2.raw,mp=/b", true),
            ("mp1: local:101/vm-101-disk-1.raw,mp=/b", false),
            ("mp1: local:101/vm-101-disk-0.raw,mp=/b", false),
            ("mp1: local:101/vm-101-disk-2.raw,mp=/a", false),
            ("[PENDING]\nmp1: local:101/vm-101-disk-1.raw,mp=/b", false),
            ("[PENDING]\ndelete: mp0\nmp1: local:101/vm-101-disk-1.raw,mp=/b", true),
        ] {
            assert_eq!(check_mounts(&config(""), &config(more)).is_ok(), is_valid, "{more}");
            assert_eq!(check_mounts(&config(more), &config(more)), Ok(()), "{more}");
        }
    }
}
