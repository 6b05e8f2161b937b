//! `qm disk move`.
//!
//! The VM is locked, the disk is copied or [mirrored](crate::block::mirror), and one write of the configuration commits the
//! move. On every path, the engine then unlocks the VM and deletes whichever volume is left unreferenced: the
//! new one after a failure, the old one after a move with `delete`.

use std::sync::Arc;

use guestd_qemu::{mirror, vm::Vm};
use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        drive::Slot,
        keys::KeyError,
        references::{self, Disk},
        volume::Format,
    },
    syntax::property::{Properties, print_size},
};
use quorate_proto::guest::v1::MoveDiskRequest;
use quorate_types::{GuestKind, Vmid};

use crate::{
    engine::{self, CREATE_LOCK},
    error::Error,
    ops::{
        backup::vm::disk_bytes,
        configure::change::digest,
        disk::{
            copy::{copy_volume, format_of_copy, requested_format},
            live_copy,
            resize::vm::grow_disk,
        },
    },
    registry::{Guests, config::check_lock},
    task::Task,
};

/// A validated move.
struct Plan {
    disk: Disk,
    bytes: u64,
    format: Format,
}

/// Moves a disk, and returns its new volume.
pub(crate) async fn move_disk(
    guests: &Guests,
    task: &Task,
    request: &MoveDiskRequest,
) -> Result<VolumeId, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_latest_vm_config(vmid).await?;
    if !request.digest.is_empty() && request.digest != digest(&loaded.text) {
        return Err(Error::DigestMismatch(vmid.get()));
    }
    check_lock(vmid, &loaded.config, false)?;
    let plan =
        plan_move(guests, vmid, &loaded.config, request).await.map_err(Error::about_key(&request.disk))?;
    let moved = async {
        let locked =
            engine::lock(guests, &task.operation, &mut loaded, CREATE_LOCK, |record| record.mirror = true)
                .await;
        drop(guest_lock);
        locked?;
        copy_and_commit(guests, task, request, &plan).await
    };
    let volume = task.run(moved).await.map_err(Error::about_key(&request.disk))?;
    guests.cluster_log(Priority::Info, format!("guest {vmid}: {} was moved to {volume}", request.disk)).await;
    Ok(volume)
}

async fn plan_move(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    request: &MoveDiskRequest,
) -> Result<Plan, Error> {
    let key = request.disk.as_str();
    let reject = |reason: &str| Err(Error::from(KeyError::new(key, reason)));
    let wanted = requested_format(&request.format)?;
    let disk = match references::disks(config, |one| one.key == key && !one.is_cdrom) {
        Ok(mut disks) => disks.pop(),
        Err(reference) => {
            return Err(guests.storages.unsupported(&reference, "it cannot be moved").await.into());
        }
    };
    let Some(disk) = disk else {
        return reject("the VM has no such disk; CDs, cloud-init drives and unused volumes are not moved");
    };
    let old = disk.volume.without_base();
    let mut mentions = references::all(config);
    mentions.retain(|one| one.volume().is_some_and(|volume| volume.without_base() == old));
    if config.pending_keys().iter().any(|pending| pending == key) {
        return reject("it has a pending change; restart the VM first");
    }
    if let Some(other) =
        mentions.iter().find(|one| one.label() != key && (request.delete || one.is_attached()))
    {
        return reject(&format!("its volume is also used by {}", other.label()));
    }
    if request.delete {
        if old.owner() != Some(vmid) || config.flag("protection") {
            return reject("--delete needs an unprotected VM that owns the volume");
        }
        guests.volumes.check_removable(vmid, &[old]).await?;
    }
    guests.storages.check_content(&request.storage, GuestKind::Vm).await?;
    let bytes = disk_bytes(guests, &disk).await?;
    // Unlike the format of a clone, this one was requested for the UEFI store itself.
    let of_efi = wanted.filter(|_| key == quorate_formats::guest::state_disk::EFI);
    let format = of_efi.unwrap_or_else(|| format_of_copy(config, &disk, bytes, wanted));
    if wanted.is_some_and(|wanted| wanted != format) {
        return reject(&format!("this volume must stay in the format {}", format.name()));
    }
    let format =
        if wanted.is_some() { format } else { guests.storages.format_on(&request.storage, format).await? };
    let is_in_place = request.storage == disk.volume.storage() && format == disk.volume.format();
    let is_block_clone = !disk.volume.is_file() && disk.volume.base().is_some();
    if is_in_place && !is_block_clone && !guests.volumes.check_volume(&disk.volume).await?.has_backing_file {
        return reject("it is already on that storage, in that format");
    }
    if let Some(vm) = guests.vm(vmid)
        && (Slot::of(key).is_none() || !vm.written_disks().await?.contains(key))
    {
        return reject("UEFI, TPM, read-only and snapshot=1 disks move only while the VM is stopped");
    }
    Ok(Plan { disk, bytes, format })
}

async fn copy_and_commit(
    guests: &Guests,
    task: &Task,

    request: &MoveDiskRequest,
    Plan { disk, bytes, format }: &Plan,
) -> Result<VolumeId, Error> {
    let (vmid, key) = (Vmid::try_from(request.vmid)?, disk.key.as_str());
    let (volume, new_bytes) =
        guests.volumes.allocate_in(&task.operation, &request.storage, *bytes, Some(*format)).await?;
    task.progress.log(format!("{key}: {bytes} bytes to {volume}"));
    let vm = guests.vm(vmid);
    let (old_bytes, bytes) = (*bytes, new_bytes);
    match &vm {
        Some(vm) => {
            // The target was rounded up, and a device can only switch between nodes of one size.
            if bytes > old_bytes {
                grow_disk(guests, Some(vm), &disk.block_node(), &disk.volume, bytes).await?;
            }
            mirror::add_target(&guests.volumes, vm, &volume, bytes).await?;
            live_copy::copy(guests, task, vm, key, request.bytes_per_second).await?;
            guests.volumes.check_copy(&volume).await?;
        }
        None => copy_volume(guests, task, &disk.volume, &volume, request.bytes_per_second).await?,
    }
    let _guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_latest_vm_config(vmid).await?;
    let is_unchanged =
        references::disks(&loaded.config, |one| one.key == key).is_ok_and(|now| now == [disk.clone()]);
    let pid = |vm: &Option<Arc<Vm>>| vm.as_ref().map(|vm| vm.process.pid());
    if loaded.config.lock() != Some(CREATE_LOCK) || !is_unchanged || pid(&guests.vm(vmid)) != pid(&vm) {
        return Err(
            KeyError::new(key, "the VM was changed, started or stopped during the copy; retry").into()
        );
    }
    replace_volume(&mut loaded.config, disk, &volume, bytes, !request.delete)?;
    if let Some(vm) = &vm {
        mirror::hold(vm, key, bytes).await?;
    }
    let released = request.delete.then(|| disk.volume.clone());
    engine::commit(guests, &task.operation, &loaded, &loaded.config, released.as_slice()).await?;
    if let Some(vm) = &vm {
        live_copy::settle(guests, vm).await?;
    }
    Ok(volume)
}

/// Points a disk's line at its new volume. With `keeps_old`, the old one becomes `unusedN`.
fn replace_volume(
    config: &mut VmConfig,
    disk: &Disk,
    volume: &VolumeId,
    bytes: u64,
    keeps_old: bool,
) -> Result<(), KeyError> {
    let former = references::active(config);
    let line = config.get(&disk.key).unwrap_or_default();
    let mut options = Properties::parse(line, Some("file")).map_err(|why| KeyError::new(&disk.key, why))?;
    for old in ["file", "volume", "format"] {
        options.take(old);
    }
    if volume.storage() != disk.volume.storage() {
        // It described the old storage.
        options.take("shared");
    }
    options.set("size", &print_size(bytes));
    config.set(&disk.key, &options.print_after(volume));
    if keeps_old {
        references::keep_as_unused(config, &former);
    }
    Ok(())
}
