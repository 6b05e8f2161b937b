//! The snapshot of a run: all volumes at one instant.
//!
//! ZFS snapshots the volumes of one pool atomically, so the guest is paused only where that is not enough.

use std::fs::File;

use guestd_container::volumes::thaw;
use guestd_qemu::{agent, vm::Vm};
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::Mount,
    drive,
    volume::{Access, Format},
};
use quorate_types::Vmid;

use super::{datasets, report::Report};
use crate::{error::Error, ops::snapshot::vm::together::while_paused, registry::Guests};

/// Needs the guest lock. After a failure, some volumes may have the snapshot.
pub(super) async fn take(
    guests: &Guests,
    (vmid, config): (Vmid, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
    report: &Report,
) -> Result<(), Error> {
    if let Some(vm) = guests.vm(vmid) {
        of_vm(guests, (&vm, config), volumes, name, report).await
    } else if guests.containers.get(vmid).is_some() {
        of_container(guests, (vmid, config), volumes, name).await
    } else if guests.hung(vmid).is_some() {
        Err(super::busy(vmid, "its QEMU does not respond"))
    } else {
        create(guests, volumes, name).await
    }
}

/// Whether the guest may be frozen or paused. A backup does both without the guest lock, and a thaw would end its freeze.
fn check_backup(vmid: Vmid, config: &VmConfig, is_needed: bool) -> Result<bool, Error> {
    match config.lock() {
        Some(lock @ "backup") if is_needed => Err(Error::Locked { vmid: vmid.get(), lock: lock.to_owned() }),
        lock => Ok(lock != Some("backup")),
    }
}

async fn create(guests: &Guests, volumes: &[VolumeId], name: &str) -> Result<(), Error> {
    for storage in datasets::storages_of(volumes) {
        let group: Vec<VolumeId> = volumes.iter().filter(|one| one.storage() == storage).cloned().collect();
        let (first, name) = (group[0].clone(), name.to_owned());
        datasets::call(guests, &first, move |zfs, _| zfs.snapshot_all(&group, &name)).await?;
    }
    Ok(())
}

async fn of_vm(
    guests: &Guests,
    (vm, config): (&Vm, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
    report: &Report,
) -> Result<(), Error> {
    // The page cache of such a disk is written in any order.
    let is_unordered =
        drive::drives(config)?.iter().any(|drive| drive.options.get("cache") == Some("unsafe"));
    let needs_pause = is_unordered || datasets::storages_of(volumes).len() > 1;
    let may_freeze = check_backup(vm.vmid, config, needs_pause)?;
    let mut devices = Vec::new();
    for volume in volumes {
        let (storage, image) = guests.volumes.open_volume(volume).await?;
        if image.access == Access::Device {
            devices.push((storage, image.path));
        }
    }
    let flush_and_create = async {
        // ZFS does not see the page cache, and a live migration does not send these writes again.
        for (storage, path) in devices {
            let sync =
                move || File::open(&path).and_then(|device| device.sync_data()).map_err(Error::file(&path));
            storage.io_as(sync).await?;
        }
        create(guests, volumes, name).await
    };
    if !may_freeze {
        report.log("the file systems are not frozen, as a backup is running");
        return flush_and_create.await;
    }
    if let Some(message) = agent::freeze(vm).await {
        report.log(message);
    }
    let taken = if needs_pause { while_paused(vm, flush_and_create).await } else { flush_and_create.await };
    agent::thaw(vm).await;
    taken
}

async fn of_container(
    guests: &Guests,
    (vmid, config): (Vmid, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
) -> Result<(), Error> {
    let mut images = Mount::all(config).map_err(Error::setting(vmid))?;
    let is_image =
        |volume: &VolumeId| volume.format() == Format::Raw && volumes.contains(&volume.without_base());
    images.retain(|mount| !mount.is_read_only && mount.volume().is_some_and(is_image));
    let has_steps = datasets::storages_of(volumes).len() > 1 || (!images.is_empty() && volumes.len() > 1);
    check_backup(vmid, config, has_steps || !images.is_empty())?;
    let images = guests.containers.locate_mounts(vmid, images).await?;
    // Both helpers let the container continue when they are dropped.
    let pause = if has_steps { guests.containers.pause(vmid).await? } else { None };
    let freezer = guests.containers.freeze(vmid, &images).await?;
    create(guests, volumes, name).await?;
    if let Some(freezer) = freezer {
        thaw(vmid, freezer).await?;
    }
    if let Some(mut helper) = pause {
        // This closes its input.
        let _ = helper.wait().await;
    }
    Ok(())
}
