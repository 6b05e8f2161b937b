//! The volumes that migrate with a VM, and the preflight checks that find obstacles among them.

use std::collections::{HashMap, HashSet};

use guestd_volumes::{is_shared, lacks_plugin};
use quorate_formats::guest::{
    VmConfig, VolumeId, drive,
    references::{self, Reference, Target},
};
use quorate_proto::guest::v1::{GuestVolume, Volume, VolumeTransfer};
use quorate_types::Vmid;

use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

pub(super) async fn guest_volumes(guests: &Guests, config: &VmConfig) -> Result<Vec<GuestVolume>, Error> {
    let (storages, mut volumes) = (guests.storages.storage_config().await?, Vec::new());
    for (volume, named) in referenced_volumes(config)? {
        // It stays in place, and is an obstacle unless it is shared.
        if lacks_plugin(&storages, &volume) {
            continue;
        }
        let info = match guests.volumes.volume(&volume).await {
            // That of a snapshot or a pending change. A start allocates it.
            Err(VolumeError::VolumeUnknown(_)) if volume.is_cloudinit() => continue,
            // A detached disk is not replicated, so after a failover it is on the guest's former node.
            Err(VolumeError::VolumeUnknown(_)) if named.key.starts_with("unused") => continue,
            info => info?,
        };
        volumes.push(GuestVolume { shared: info.shared || named.shared, ..with_sizes(named, info) });
    }
    Ok(volumes)
}

/// Adds what the storage reports of a volume.
pub(super) fn with_sizes(named: GuestVolume, info: Volume) -> GuestVolume {
    let Volume { volume_id, virtual_bytes, file_bytes, allocated_bytes, format, .. } = info;
    GuestVolume { volume_id, virtual_bytes, file_bytes, allocated_bytes, format, ..named }
}

/// An obstacle for each volume that would be deleted here after its copy, and that another guest owns or names, or whose
/// storage has snapshots of it.
pub(super) async fn foreign_volume_obstacles(
    guests: &Guests,
    vmid: Vmid,
    volumes: &[GuestVolume],
) -> Result<Vec<String>, Error> {
    let moved: Vec<&GuestVolume> =
        volumes.iter().filter(|volume| !volume.shared && !volume.read_only).collect();
    if moved.is_empty() {
        return Ok(Vec::new());
    }
    let users = guests.volumes.volume_users().await?;
    let (mut obstacles, mut files) = (Vec::new(), Vec::new());
    for moved @ GuestVolume { key, volume_id, .. } in moved {
        let volume: VolumeId = volume_id.parse()?;
        if moved.transfer() == VolumeTransfer::Unspecified
            && let Some(name) = guests.storages.native_snapshots(&volume).await?.first()
        {
            obstacles.push(format!(
                "disk {key} ({volume}) has snapshots on its storage, such as '{name}', which a migration would lose; \
                 delete them first, or migrate from ZFS to ZFS"
            ));
        }
        let whose = match (volume.owner().filter(|owner| *owner != vmid), users.check(&volume, Some(vmid))) {
            (Some(owner), _) => format!("belongs to guest {owner}; remove it"),
            (None, Err(VolumeError::VolumeReferenced { reason, .. })) => reason,
            (None, checked) => {
                checked?;
                files.push(volume);
                continue;
            }
        };
        obstacles.push(format!(
            "disk {key} ({volume}) {whose}, or use a shared storage: it would be deleted here"
        ));
    }
    match guests.volumes.check_no_overlays(&files).await {
        Err(error @ VolumeError::VolumeReferenced { .. }) => obstacles.push(error.to_string()),
        checked => checked?,
    }
    Ok(obstacles)
}

/// An obstacle for each volume that is only on this node and of a kind that cannot be copied.
pub(super) async fn unsupported_volume_obstacles(
    guests: &Guests,
    config: &VmConfig,
) -> Result<Vec<String>, Error> {
    let storages = guests.storages.storage_config().await?;
    let local = references::all(config).into_iter().filter(|one| !is_shared(&storages, one));
    let obstacles = local.filter_map(|one| {
        let cause = match &one.target {
            Target::Unsupported => "only raw and qcow2 images can",
            Target::Volume(volume) if lacks_plugin(&storages, volume) => {
                "its storage is not in storage.cfg, or has an unsupported type"
            }
            _ => return None,
        };
        Some(format!("{one} cannot be copied: {cause}; remove it"))
    });
    Ok(obstacles.collect())
}

/// An obstacle for each unsafe volume, and for each linked clone whose snapshots a standalone copy would lose.
pub(super) async fn backing_file_obstacles(
    guests: &Guests,
    volumes: &[GuestVolume],
    has_snapshots: bool,
) -> Result<Vec<String>, Error> {
    let mut obstacles = Vec::new();
    for volume in volumes.iter().filter(|volume| !volume.shared && !volume.read_only) {
        let GuestVolume { key, volume_id, .. } = volume;
        match guests.volumes.check_volume(&volume_id.parse()?).await.map_err(Error::from) {
            Ok(image) if image.has_backing_file && has_snapshots => obstacles.push(format!(
                "disk {key} ({volume_id}) is a linked clone, which arrives as a full copy without its snapshots; \
                 delete the VM's snapshots first"
            )),
            Ok(_) => {}
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => obstacles.push(format!("disk {key}: {error}")),
        }
    }
    Ok(obstacles)
}

/// A VM's volumes, with the properties that its configuration gives them.
fn referenced_volumes(config: &VmConfig) -> Result<Vec<(VolumeId, GuestVolume)>, Error> {
    let mut found: Vec<(VolumeId, GuestVolume)> = Vec::new();
    let mut positions: HashMap<VolumeId, usize> = HashMap::new();
    for drive in drive::drives(config)? {
        // A cloud-init volume is read-only, so it cannot be mirrored. It is copied as a file.
        let Some(volume) = drive.volume().filter(|volume| !volume.is_cloudinit()) else { continue };
        let open = GuestVolume {
            key: drive.slot.to_string(),
            block_node: drive.block_node(),
            shared: drive.is_shared,
            read_only: drive.is_read_only,
            ..GuestVolume::default()
        };
        positions.insert(volume.without_base(), found.len());
        found.push((volume.clone(), open));
    }
    // The others are no drives: UEFI and TPM state, and what is unused, pending or only in a snapshot.
    for reference in references::all(config) {
        let Some(volume) = reference.volume() else { continue };
        let (shared, read_only) = (reference.is_shared, reference.is_read_only && !volume.is_cloudinit());
        let position = *positions.entry(volume.without_base()).or_insert(found.len());
        match found.get_mut(position) {
            // `unusedN` has no options: a snapshot may still know that it is shared.
            Some((_, known)) if known.block_node.is_empty() => {
                known.shared |= shared;
                known.read_only &= read_only;
            }
            Some(_) => {}
            None => {
                let loose =
                    GuestVolume { key: reference.label(), shared, read_only, ..GuestVolume::default() };
                found.push((volume.clone(), loose));
            }
        }
    }
    Ok(found)
}

/// Renames volumes to their IDs on the target node.
pub(super) fn map_volumes(config: &mut VmConfig, names: &HashMap<String, String>) -> Result<(), Error> {
    let known: HashSet<String> = references::all(config).iter().filter_map(Reference::identity).collect();
    let mut new_names: HashMap<VolumeId, VolumeId> = HashMap::new();
    for (from, to) in names {
        let old = from.parse::<VolumeId>().ok().map(|old| old.without_base());
        let old = old.filter(|old| known.contains(&old.to_string()));
        new_names.insert(old.ok_or_else(|| VolumeError::VolumeUnknown(from.clone()))?, to.parse()?);
    }
    references::rename(config, |volume| new_names.get(&volume.without_base()).cloned());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_get_the_names_of_the_other_node_and_settings_stay() {
        let text = "unused0: local:100/b.raw\nvirtio0: local:100/a.raw,cache=none,size=1G\n";
        let mut config = VmConfig::parse(text.as_bytes()).unwrap();
        let names = [("local:100/a.raw", "fast:100/c.raw"), ("local:100/b.raw", "fast:100/d.raw")];
        let names: HashMap<String, String> = names.map(|(from, to)| (from.to_owned(), to.to_owned())).into();
        map_volumes(&mut config, &names).unwrap();
        assert_eq!(
            config.to_string(),
            "unused0: fast:100/d.raw\nvirtio0: fast:100/c.raw,cache=none,size=1G\n"
        );
        assert!(map_volumes(&mut config, &names).is_err(), "a volume that the guest has not");
    }

    #[test]
    fn volumes_of_pending_changes_and_snapshots_go_with_the_guest() {
        let text = "efidisk0: local:100/e.raw,efitype=4m\nvirtio0: local:100/a.raw\n\n[PENDING]\nvirtio1: local:100/b.raw\n\n[old]\nvirtio2: local:100/c.raw\n";
        let mut config = VmConfig::parse(text.as_bytes()).unwrap();
        let found = referenced_volumes(&config).unwrap();
        let found: Vec<&str> = found.iter().map(|(_, named)| named.key.as_str()).collect();
        assert_eq!(found, ["virtio0", "efidisk0", "pending.virtio1", "old.virtio2"]);
        let names = ["a", "b", "c", "e"]
            .map(|name| (format!("local:100/{name}.raw"), format!("fast:100/{name}.raw")));
        map_volumes(&mut config, &names.into()).unwrap();
        assert_eq!(config.to_string(), text.replace("local", "fast"));
    }

    #[test]
    fn disks_that_no_process_has_open_are_still_shared_or_read_only() {
        let text = "unused0: local:100/a.raw\n\n[PENDING]\nvirtio1: local:100/b.raw,ro=1\n\n[old]\nvirtio0: local:100/a.raw,shared=1\n";
        let found = referenced_volumes(&VmConfig::parse(text.as_bytes()).unwrap()).unwrap();
        assert!(found.iter().all(|(_, named)| named.block_node.is_empty()));
        let found: Vec<_> =
            found.iter().map(|(_, named)| (named.key.as_str(), named.shared, named.read_only)).collect();
        assert_eq!(found, [("unused0", true, false), ("pending.virtio1", false, true)]);
    }
}
