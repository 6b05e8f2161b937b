//! The snapshot of a run: all volumes at one instant.
//!
//! ZFS snapshots the volumes of one pool atomically, so the guest is paused only where that is not enough.

use guestd_container::volumes::thaw;
use guestd_qemu::{agent, vm::Vm};
use guestd_registry::{Error as GuestError, Registry};
use quorate_formats::guest::{VmConfig, VolumeId, container::Mount, drive, volume::Format};
use quorate_types::Vmid;

use super::{datasets, report::Report};
use crate::Result;

/// Snapshots the volumes of a guest, whether or not it runs. The caller holds the guest lock. After a failure, some volumes may
/// have the snapshot.
pub(super) async fn take(
    registry: &Registry,
    (vmid, config): (Vmid, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
    report: &Report,
) -> Result<()> {
    if let Some(vm) = registry.vm(vmid) {
        of_vm(registry, (&vm, config), volumes, name, report).await
    } else if registry.containers.get(vmid).is_some() {
        of_container(registry, (vmid, config), volumes, name).await
    } else if registry.hung(vmid).is_some() {
        Err(super::busy(vmid, "its QEMU does not respond"))
    } else {
        create(registry, volumes, name).await
    }
}

/// Whether the guest may be frozen or paused. A backup does both without the guest lock, and a thaw would end its freeze.
fn check_backup(vmid: Vmid, config: &VmConfig, is_needed: bool) -> Result<bool> {
    match config.lock() {
        Some(lock @ "backup") if is_needed => {
            Err(GuestError::Locked { vmid: vmid.get(), lock: lock.to_owned() }.into())
        }
        lock => Ok(lock != Some("backup")),
    }
}

async fn create(registry: &Registry, volumes: &[VolumeId], name: &str) -> Result<()> {
    for storage in datasets::storages_of(volumes) {
        let group: Vec<VolumeId> = volumes.iter().filter(|one| one.storage() == storage).cloned().collect();
        let (first, name) = (group[0].clone(), name.to_owned());
        datasets::call(registry, &first, move |zfs, _| zfs.snapshot_all(&group, &name)).await?;
    }
    Ok(())
}

async fn of_vm(
    registry: &Registry,
    (vm, config): (&Vm, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
    report: &Report,
) -> Result<()> {
    // The page cache of such a disk is written in any order.
    let is_unordered =
        drive::drives(config)?.iter().any(|drive| drive.options.get("cache") == Some("unsafe"));
    let needs_pause = is_unordered || datasets::storages_of(volumes).len() > 1;
    let may_freeze = check_backup(vm.vmid, config, needs_pause)?;
    // A live migration does not send the writes in the page cache again.
    let flush = registry.prepare_flush(volumes).await?;
    let flush_and_create = async {
        flush.await?;
        create(registry, volumes, name).await
    };
    if !may_freeze {
        report.log("the file systems are not frozen, as a backup is running");
        return flush_and_create.await;
    }
    if let Some(message) = agent::freeze(vm).await {
        report.log(message);
    }
    let taken = if needs_pause { vm.while_paused(flush_and_create).await } else { flush_and_create.await };
    agent::thaw(vm).await;
    taken
}

async fn of_container(
    registry: &Registry,
    (vmid, config): (Vmid, &VmConfig),
    volumes: &[VolumeId],
    name: &str,
) -> Result<()> {
    let mut images = Mount::all(config).map_err(GuestError::setting(vmid))?;
    let is_image =
        |volume: &VolumeId| volume.format() == Format::Raw && volumes.contains(&volume.without_base());
    images.retain(|mount| !mount.is_read_only && mount.volume().is_some_and(is_image));
    let has_steps = datasets::storages_of(volumes).len() > 1 || (!images.is_empty() && volumes.len() > 1);
    check_backup(vmid, config, has_steps || !images.is_empty())?;
    let images = registry.containers.locate_mounts(vmid, images).await?;
    // Both helpers let the container continue when they are dropped.
    let pause = if has_steps { registry.containers.pause(vmid).await? } else { None };
    let freezer = registry.containers.freeze(vmid, &images).await?;
    create(registry, volumes, name).await?;
    if let Some(freezer) = freezer {
        thaw(vmid, freezer).await?;
    }
    if let Some(mut helper) = pause {
        // Waiting closes the helper's input, which makes it resume the container and exit.
        let _ = helper.wait().await;
    }
    Ok(())
}
