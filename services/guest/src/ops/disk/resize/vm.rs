//! Growing a VM's disk, which QEMU may have open.

use guestd_qemu::vm::Vm;
use guestd_replication::guard;
use quorate_formats::guest::{
    Drive, ReadError, VmConfig, VolumeId, drive::Slot, keys::KeyError, volume::Access,
};
use quorate_types::Vmid;
use serde_json::json;

use super::invalid_disk;
use crate::{error::Error, guests::Guests};

/// The drive with this key.
pub(super) fn find(config: &VmConfig, key: &str) -> Result<Drive, Error> {
    let slot = Slot::of(key)
        .ok_or_else(|| invalid_disk(format!("invalid disk '{key}': expected a key such as virtio0")))?;
    let line = config.get(key).ok_or_else(|| invalid_disk(format!("the guest has no disk {key}")))?;
    Ok(Drive::parse(slot, line).map_err(|source| ReadError::Drive { slot, source })?)
}

/// Grows the volume of a drive, and returns its size.
pub(super) async fn grow_drive(
    guests: &Guests,
    vmid: Vmid,
    (key, drive): (&str, &Drive),
    volume: &VolumeId,
    bytes: u64,
) -> Result<u64, Error> {
    let vm = guests.vm(vmid);
    if vm.as_ref().is_some_and(|vm| vm.transient_drives().iter().any(|transient| transient == key)) {
        let reason = "a disk with snapshot=1 grows only while the VM is stopped";
        return Err(KeyError::new(key, reason).into());
    }
    let node = drive.block_node();
    let grow = grow_disk(guests, vm.as_deref(), &node, volume, bytes);
    guard::grow_copies(&guests.replication, vmid, (volume, bytes), grow).await.map_err(Error::about_key(key))
}

/// Grows a disk, which `vm` has open as the block node `node`. Returns its size, which the storage may have rounded up.
pub(crate) async fn grow_disk(
    guests: &Guests,
    vm: Option<&Vm>,
    node: &str,
    volume: &VolumeId,
    mut bytes: u64,
) -> Result<u64, Error> {
    let Some(vm) = vm else { return Ok(guests.volumes.grow_volume(volume, bytes).await?) };
    // QEMU grows files and RBD images itself. For a device, it only reads the new size.
    if guests.volumes.check_volume(volume).await?.access == Access::Device {
        bytes = guests.volumes.grow_volume(volume, bytes).await?;
    }
    vm.execute("block_resize", json!({ "node-name": node, "size": bytes })).await?;
    Ok(bytes)
}
