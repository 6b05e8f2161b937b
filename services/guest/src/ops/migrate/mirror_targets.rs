//! The block nodes through which a live migration fills disks that are not files.
//!
//! A mirror job needs a target of exactly its source's size, whereas LVM, ZFS and RBD round sizes up. It also writes zeroes, which
//! a thin device would allocate. Such a disk gets a node of its own for the mirror, which is deleted once the VM runs.

use std::collections::HashMap;

use guest_core::command_line::firmware::Ovmf;
use guestd_qemu::{mirror, vm::Vm};
use quorate_formats::{
    guest::{
        VmConfig, drive,
        state_disk::{self, EFI},
        volume::{Access, Format},
    },
    migration::THICK_EXPORT_PREFIX,
};
use serde_json::json;

use crate::{error::Error, guests::Guests};

/// Prefix of the nodes' names, and of [`THICK_EXPORT_PREFIX`]. The disk's key follows.
const PREFIX: &str = "incoming-";

/// Adds the nodes that are needed, and replaces the names in `nodes`. `sizes` has the mirrored disks. Both are by key.
pub(super) async fn add(
    guests: &Guests,
    vm: &Vm,
    config: &VmConfig,
    sizes: &HashMap<String, u64>,
    nodes: &mut HashMap<String, String>,
) -> Result<(), Error> {
    for drive in drive::drives(config)? {
        let (key, volume) = (drive.slot.to_string(), drive.volume().filter(|volume| !volume.is_file()));
        let (Some(volume), Some(&bytes), Some(node)) = (volume, sizes.get(&key), nodes.get_mut(&key)) else {
            continue;
        };
        let mut name = format!("{PREFIX}{key}");
        if !mirror::add_sink(&guests.volumes, vm, &name, volume, bytes).await? {
            if guests.volumes.open_volume(volume).await?.1.access == Access::Device {
                name = format!("{THICK_EXPORT_PREFIX}{key}");
            }
            let slice = json!({ "driver": "raw", "node-name": name, "file": node, "size": bytes, "discard": "unmap" });
            vm.execute("blockdev-add", slice).await?;
        }
        *node = name;
    }
    Ok(())
}

/// Whether the UEFI variables are in a qcow2 image.
pub(super) fn has_qcow2_variables(config: &VmConfig) -> bool {
    matches!(state_disk::of(config, EFI), Ok(Some((volume, _))) if volume.format() == Format::Qcow2)
}

/// As [`add`], for UEFI variables that change from qcow2 to raw. The source mirrors the image's padding too, which the
/// drive's node hides here.
pub(super) async fn add_for_variables(
    vm: &Vm,
    config: &VmConfig,
    sizes: &HashMap<String, u64>,
    nodes: &mut HashMap<String, String>,
) -> Result<(), Error> {
    let padded = sizes.get(EFI).filter(|bytes| **bytes > Ovmf::of(config).variable_bytes);
    let (Some(bytes), Some(node)) = (padded, nodes.get_mut(EFI)) else { return Ok(()) };
    *node = format!("{PREFIX}{EFI}");
    let slice = json!({ "driver": "raw", "node-name": node, "file": format!("file-{EFI}"), "size": bytes });
    vm.execute("blockdev-add", slice).await?;
    Ok(())
}

/// Deletes the nodes, whose exports the source has removed before the switchover.
pub(super) async fn remove(vm: &Vm) -> Result<(), Error> {
    let nodes = vm.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let names = nodes.as_array().into_iter().flatten().filter_map(|node| node["node-name"].as_str());
    let names: Vec<&str> = names.filter(|name| name.starts_with(PREFIX)).collect();
    for name in names {
        vm.execute("blockdev-del", json!({ "node-name": name })).await?;
    }
    Ok(())
}
