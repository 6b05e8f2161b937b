//! What a VM takes with it in a migration, and what prevents one.

use std::{fs::File, path::PathBuf};

use guestd_qemu::{isolation, vm::Vm};
use quorate_formats::guest::{
    VmConfig, VolumeId, cloud_init, drive, keys,
    references::{self, Reference, Target},
    state_disk::{EFI, TPM},
};
use quorate_proto::guest::v1::{BeginMigrationResponse, GuestVolume};
use quorate_types::Vmid;

use super::{
    source::check_not_importing,
    volumes::{backing_file_obstacles, guest_volumes, unsupported_volume_obstacles},
};
use crate::{
    error::Error,
    ops::{cloud_init::ensure_cloud_init_volume, configure::live_change},
    registry::Guests,
};

/// The volumes and obstacles that follow from the configuration.
pub(super) async fn inspect(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<BeginMigrationResponse, Error> {
    if config.lock().is_none() {
        check_not_importing(guests, vmid).await?;
        live_change::check_settled(guests, vmid, config, |_| true)?;
    }
    ensure_cloud_init_volume(guests, vmid, config).await?;
    let volumes = guest_volumes(guests, config).await?;
    let mut obstacles = local_device_obstacles(config);
    obstacles.extend(unsupported_volume_obstacles(guests, config).await?);
    obstacles.extend(backing_file_obstacles(guests, &volumes, config.snapshots().next().is_some()).await?);
    Ok(BeginMigrationResponse { volumes, obstacles, ..BeginMigrationResponse::default() })
}

/// Adds the obstacles to a live migration, and writes the running hardware into the target's copy of the configuration.
pub(super) async fn inspect_running(
    vm: &Vm,
    config: &mut VmConfig,
    begun: &mut BeginMigrationResponse,
) -> Result<(), Error> {
    let BeginMigrationResponse { volumes, obstacles, machine, .. } = begun;
    let running = vm.running().await?;
    running.write(config);
    *machine = running.machine;
    mark_state_disks(vm, volumes).await?;
    obstacles.extend(unflushed_disk_obstacles(config, volumes)?);
    obstacles.extend(vm.transient_drives().iter().map(|key| {
        format!(
            "disk {key} has snapshot=1, and its temporary writes cannot be migrated; migrate the VM offline"
        )
    }));
    // A drive mirror copies only the current state, not internal snapshots.
    if config.snapshots().next().is_some()
        && volumes.iter().any(|v| !v.shared && !v.read_only && !cloud_init::is_volume(&v.volume_id))
        // On a storage without files, they have an obstacle of their own.
        && volumes.iter().any(|v| !v.shared && v.volume_id.parse().is_ok_and(|id: VolumeId| id.is_file()))
    {
        let lost = "it has snapshots on local disks, which a live migration would lose; migrate it offline to keep them";
        obstacles.push(lost.to_owned());
    }
    isolation::mark_link_down(config, &vm.run_state().isolated_nics);
    Ok(())
}

/// Marks how the UEFI variables and the TPM's state of a running VM travel: as a mirrored disk, and with its memory.
async fn mark_state_disks(vm: &Vm, volumes: &mut [GuestVolume]) -> Result<(), Error> {
    for volume in volumes {
        if volume.key == EFI && vm.written_disks().await?.contains(EFI) {
            volume.block_node = format!("drive-{EFI}");
        }
        volume.in_vm_state = volume.key == TPM && vm.hardware().is_some_and(|hardware| hardware.has_tpm);
    }
    Ok(())
}

/// An obstacle for each device or path of this node that the VM uses.
fn local_device_obstacles(config: &VmConfig) -> Vec<String> {
    let is_local = |key: &str, value: &str| {
        keys::needs_host_device(key, value) || key.starts_with("parallel") || key == "ivshmem"
    };
    let devices = config.values().filter(|(key, value)| is_local(key, value));
    let devices = devices.map(|(key, value)| {
        format!("{key} ({value}) is a local device of this node; remove it, and restart the VM if it runs")
    });
    let paths =
        references::active(config).into_iter().filter(|one| one.target == Target::HostPath && !one.is_shared);
    let paths = paths
        .map(|one| format!("{one} is a path of this node; remove it, or add shared=1 if all nodes have it"));
    devices.chain(paths).collect()
}

/// The writable disks whose last writes stay in this node's cache: QEMU does not flush them at the switchover.
fn unflushed_disks(config: &VmConfig) -> Result<Vec<Reference>, Error> {
    let mut drives = drive::drives(config)?;
    drives.retain(|drive| !drive.is_read_only && drive.options.get("cache") == Some("unsafe"));
    let mut disks = references::active(&config.without_sections());
    disks.retain(|one| drives.iter().any(|drive| drive.slot.to_string() == one.key));
    Ok(disks)
}

/// An obstacle for each such disk on a shared block storage. [`flush_disks`] handles the others.
fn unflushed_disk_obstacles(config: &VmConfig, volumes: &[GuestVolume]) -> Result<Vec<String>, Error> {
    let mut disks = unflushed_disks(config)?;
    disks.retain(|one| {
        one.volume().is_some_and(|volume| !volume.is_file())
            && (one.is_shared || volumes.iter().any(|volume| volume.key == one.key && volume.shared))
    });
    let describe = |Reference { key, .. }| {
        format!(
            "disk {key} is shared and has cache=unsafe, so the target could read outdated blocks; \
             choose another cache mode and restart the VM, or migrate it offline"
        )
    };
    Ok(disks.into_iter().map(describe).collect())
}

/// Which disks a side of a live migration flushes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Flushed {
    /// The source, before the commit lets the target read them.
    Shared,
    /// The target, before the source deletes their originals.
    Copied,
}

/// Writes back the disks that QEMU does not flush.
pub(super) async fn flush_disks(guests: &Guests, config: &VmConfig, which: Flushed) -> Result<(), Error> {
    for disk in unflushed_disks(config)? {
        let path = match disk.volume() {
            Some(volume) => {
                let entry = guests.storages.storage_entry(volume.storage()).await?;
                let is_due = match which {
                    Flushed::Shared => volume.is_file() && (disk.is_shared || entry.is_shared()),
                    // librbd has no file to sync.
                    Flushed::Copied => entry.kind != "rbd",
                };
                if !is_due {
                    continue;
                }
                guests.volumes.volume_path(volume).await?
            }
            None if disk.target == Target::HostPath && which == Flushed::Shared => PathBuf::from(&disk.text),
            _ => continue,
        };
        let place = guests.storages.place_of(&path).await;
        place
            .io_as(move || File::open(&path).and_then(|file| file.sync_data()).map_err(Error::file(path)))
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn only_shared_disks_with_an_unsafe_cache_are_flushed() {
        let configd = FakeStore::default();
        let (root, guests) = guests("hp1", &configd);
        let present = root.path().join("disk.raw");
        File::create(&present).unwrap();
        // The flush of a missing file fails.
        for (line, is_ok) in [
            ("local:100/vm-100-disk-0.raw,cache=unsafe", true),
            ("local:100/vm-100-disk-0.raw,cache=writeback,shared=1", true),
            ("local:100/vm-100-disk-0.raw,cache=unsafe,shared=1", false),
            (&format!("{}.gone,cache=unsafe,shared=1", present.display()), false),
            (&format!("{},cache=unsafe,shared=1", present.display()), true),
        ] {
            let config = VmConfig::parse(format!("scsi0: {line}\n").as_bytes()).unwrap();
            let flushed = flush_disks(&guests, &config, Flushed::Shared).await;
            assert_eq!(flushed.is_ok(), is_ok, "{line}: {flushed:?}");
        }
    }

    #[test]
    fn only_a_shared_writable_block_volume_must_be_flushed() {
        let text = "scsi0: san:vm-100-disk-0,cache=unsafe\nscsi1: san:vm-100-disk-1,cache=writeback\n\
            scsi2: san:vm-100-disk-2,cache=unsafe,ro=1\nscsi3: thin:vm-100-disk-0,cache=unsafe\n\
            scsi4: /dev/sdb,cache=unsafe,shared=1\nscsi5: nfs:100/vm-100-disk-0.raw,cache=unsafe\n";
        let volumes = [
            ("scsi0", "san:vm-100-disk-0", true),
            ("scsi1", "san:vm-100-disk-1", true),
            ("scsi2", "san:vm-100-disk-2", true),
            ("scsi3", "thin:vm-100-disk-0", false),
            ("scsi5", "nfs:100/vm-100-disk-0.raw", true),
        ]
        .map(|(key, id, shared)| GuestVolume {
            key: key.to_owned(),
            volume_id: id.to_owned(),
            shared,
            ..GuestVolume::default()
        });
        let config = VmConfig::parse(text.as_bytes()).unwrap();
        let found = unflushed_disk_obstacles(&config, &volumes).unwrap();
        let keys: Vec<&str> = found.iter().filter_map(|obstacle| obstacle.split(' ').nth(1)).collect();
        assert_eq!(keys, ["scsi0"]);
    }
}
