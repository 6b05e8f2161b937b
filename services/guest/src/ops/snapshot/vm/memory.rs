//! The saved memory of a VM that has no qcow2 disk to keep it in, or whose disk is replicated.
//!
//! QEMU saves memory only into qcow2. The raw volume `vm-VMID-memory-SNAPSHOT` therefore holds a qcow2 image of no use as a
//! disk, with one internal snapshot.

use guest_core::command_line::memory_mib;
use guestd_qemu::{aio, vm::Vm};
use guestd_volumes::reserve;
use quorate_formats::guest::{VmConfig, VolumeId, volume::Format};
use quorate_types::Vmid;
use serde_json::json;

use super::await_job;
use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

// These names must not change: a later guestd finds leftovers by them.
const NODE: &str = "saved-memory";
const FILE_NODE: &str = "saved-memory-file";
/// Room for the largest video memory, the firmware and the state of the devices.
const DEVICES_MIB: u64 = 576;

/// The volume for a new snapshot's memory, on the storage of `disk`.
pub(super) async fn name_volume(
    guests: &Guests,
    vmid: Vmid,
    disk: &VolumeId,
    name: &str,
) -> Result<VolumeId, Error> {
    let entry = guests.storages.storage_entry(disk.storage()).await?;
    let volume = entry.volume_id(vmid, &format!("memory-{name}"), Format::Raw)?;
    match guests.volumes.volume(&volume).await {
        Err(VolumeError::VolumeUnknown(_)) => Ok(volume),
        Ok(_) => Err(VolumeError::VolumeExists(volume.to_string()).into()),
        Err(error) => Err(error.into()),
    }
}

/// Rejects memory that may not fit beside the reserve of its volume's storage, because QEMU cannot be stopped while it saves.
pub(super) async fn check_space(
    guests: &Guests,
    vm: &Vm,
    config: &VmConfig,
    volume: &VolumeId,
) -> Result<(), Error> {
    // QEMU skips the pages that the guest has never written.
    let bytes =
        memory_mib(config).saturating_mul(1 << 20).min(vm.process.touched_bytes().unwrap_or(u64::MAX));
    Ok(reserve::check(&guests.volumes, volume.storage(), "the VM's memory", bytes).await?)
}

/// A snapshot's `vmstate`, if that is such a volume.
pub(crate) fn volume_of(snapshot: &VmConfig) -> Option<VolumeId> {
    let volume: VolumeId = snapshot.get("vmstate")?.parse().ok()?;
    volume.file_name().starts_with(&format!("vm-{}-memory-", volume.owner()?)).then_some(volume)
}

/// Whether a snapshot's `vmstate` is a volume that Proxmox VE has filled, in a format that only its own QEMU reads. That
/// volume is raw on every storage.
pub(super) fn is_foreign(snapshot: &VmConfig) -> bool {
    let volume = snapshot.get("vmstate").and_then(|text| text.parse::<VolumeId>().ok());
    volume.is_some_and(|volume| volume.format() != Format::Qcow2) && volume_of(snapshot).is_none()
}

/// Allocates and formats the volume, and returns its block node.
pub(super) async fn create(
    guests: &Guests,
    vm: &Vm,
    volume: &VolumeId,
    config: &VmConfig,
) -> Result<String, Error> {
    // Each page has a header, and qcow2 needs tables.
    let mib = memory_mib(config) + memory_mib(config) / 32 + DEVICES_MIB;
    guests.volumes.allocate(volume.storage(), vm.vmid, mib << 20, None, volume.name()).await?;
    add_file_node(guests, vm, volume).await?;
    let options = json!({ "driver": "qcow2", "file": FILE_NODE, "size": 1 << 20 });
    await_job(vm, "blockdev-create", json!({ "options": options })).await?;
    add_format_node(vm).await
}

/// Rejects a volume whose header would make QEMU open another file. It can be attached to a guest like any other.
pub(super) async fn check(guests: &Guests, volume: &VolumeId) -> Result<(), Error> {
    // Source: QEMU's `docs/interop/qcow2.rst`. The offset of the backing file's name; the bit for an external data file.
    let head = guests.volumes.read_head(volume, 512).await?;
    if head.len() == 512 && head.starts_with(b"QFI\xfb") && head[8..16] == [0; 8] && head[79] & 4 == 0 {
        return Ok(());
    }
    let reason = "it no longer holds the saved memory; nothing was rolled back".to_owned();
    Err(VolumeError::VolumeFailed { volume: volume.to_string(), reason }.into())
}

/// Opens a volume that has passed [`check`], and returns its block node.
pub(super) async fn attach(guests: &Guests, vm: &Vm, volume: &VolumeId) -> Result<String, Error> {
    add_file_node(guests, vm, volume).await?;
    add_format_node(vm).await
}

async fn add_file_node(guests: &Guests, vm: &Vm, volume: &VolumeId) -> Result<(), Error> {
    detach(vm).await?;
    let mut node = aio::image(&guests.volumes, volume).await?.protocol_node();
    node["node-name"] = FILE_NODE.into();
    vm.execute("blockdev-add", node).await?;
    Ok(())
}

async fn add_format_node(vm: &Vm) -> Result<String, Error> {
    let node = json!({ "driver": "qcow2", "node-name": NODE, "file": FILE_NODE, "backing": null });
    vm.execute("blockdev-add", node).await?;
    Ok(NODE.to_owned())
}

/// Closes the volume, if QEMU has one open.
pub(super) async fn detach(vm: &Vm) -> Result<(), Error> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    for name in [NODE, FILE_NODE] {
        if nodes.as_array().into_iter().flatten().any(|node| node["node-name"] == name) {
            vm.execute("blockdev-del", json!({ "node-name": name })).await?;
        }
    }
    Ok(())
}
