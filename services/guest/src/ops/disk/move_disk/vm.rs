//! Copying a VM's disk for a move. That of a running VM is [mirrored](mirror).

use guestd_qemu::mirror;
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

use super::Copied;
use crate::{
    error::Error,
    guests::{Guests, Task},
    ops::{
        backup::vm::disk_bytes,
        disk::{
            copy::{copy_volume, format_of_copy, requested_format},
            live_copy,
            resize::vm::grow_disk,
        },
    },
};

/// A disk, with the size and format of its copy.
pub(super) struct Plan {
    disk: Disk,
    bytes: u64,
    format: Format,
}

/// The disk that a request names.
pub(super) async fn find(
    guests: &Guests,
    config: &VmConfig,
    request: &MoveDiskRequest,
) -> Result<Disk, Error> {
    let key = request.disk.as_str();
    let missing = "the VM has no such disk; CDs, cloud-init drives and unused volumes are not moved";
    match references::disks(config, |one| one.key == key && !one.is_cdrom) {
        Ok(mut disks) => Ok(disks.pop().ok_or_else(|| KeyError::new(key, missing))?),
        Err(reference) => Err(guests.storages.unsupported(&reference, "it cannot be moved").await.into()),
    }
}

/// Chooses the format, and rejects a move that would change nothing or that QEMU cannot mirror.
pub(super) async fn plan(
    guests: &Guests,
    vmid: Vmid,
    request: &MoveDiskRequest,
    disk: Disk,
) -> Result<Plan, Error> {
    let key = request.disk.as_str();
    let reject = |reason: &str| Err(Error::from(KeyError::new(key, reason)));
    let wanted = requested_format(&request.format)?;
    guests.storages.check_content(&request.storage, GuestKind::Vm).await?;
    let bytes = disk_bytes(guests, &disk).await?;
    let format = format_of_copy(&disk, wanted);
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

impl Plan {
    /// The configuration after the move, with a stand-in for the name of the new volume.
    pub(super) fn expected_config(
        &self,
        vmid: Vmid,
        request: &MoveDiskRequest,
        config: &VmConfig,
    ) -> VmConfig {
        let (key, mut expected) = (&self.disk.key, config.clone());
        let volume = format!("{}:{vmid}/vm-{vmid}-moved.{}", request.storage, self.format.name());
        let line = config.get(key).unwrap_or_default();
        expected.set(key, &line.replacen(&self.disk.volume.to_string(), &volume, 1));
        expected
    }
}

/// Allocates and fills the new volume.
pub(super) async fn copy(
    guests: &Guests,
    task: &Task,
    request: &MoveDiskRequest,
    config: &VmConfig,
    Plan { disk, bytes, format }: &Plan,
) -> Result<Copied, Error> {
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
            let _report = guests.fencing.cover_disk(vmid, key, &volume.to_string()).await?;
            mirror::add_target(&guests.volumes, vm, &volume, bytes).await?;
            live_copy::copy(guests, task, vm, key, request.bytes_per_second).await?;
            guests.volumes.check_copy(&volume).await?;
        }
        None => {
            let source = (&disk.volume, guests.volumes.check_volume(&disk.volume).await?);
            copy_volume(guests, task, source, &volume, request.bytes_per_second).await?;
        }
    }
    let line = line_with(config, disk, &volume, bytes)?;
    Ok(Copied { volume, line, mirror: vm.map(|vm| (vm, bytes)) })
}

/// A disk's line, with its new volume.
fn line_with(config: &VmConfig, disk: &Disk, volume: &VolumeId, bytes: u64) -> Result<String, KeyError> {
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
    Ok(options.print_after(volume))
}
