//! Runs the checks of a real start against a node that has everything the guest asks for.

use std::path::PathBuf;

use quorate_formats::guest::{
    Drive, VmConfig,
    drive::Slot,
    keys::{self, KeyError},
    network::{self, Nic},
};
use quorate_types::Vmid;

use crate::command_line::{self, Disk, Host, LaunchContext};

/// The QEMU of that node. No check needs a later one.
const QEMU_VERSION: (u32, u32) = (10, 0);
/// The MTU of its bridges: the largest that a NIC may have.
const MTU: u32 = 65_520;

/// The first setting of a VM that contradicts another one. Drives and NICs that do not parse are left out.
pub(super) fn check_vm(vmid: Vmid, config: &VmConfig, cpu_models: String) -> Result<(), KeyError> {
    let drives = config.values().filter_map(|(key, value)| Drive::parse(Slot::of(key)?, value).ok());
    let nics: Vec<Nic> =
        config.values().filter_map(|(key, value)| Nic::parse(network::number_of(key)?, value).ok()).collect();
    let devices = config.values().filter(|(key, value)| keys::needs_host_device(key, value));
    let host = Host {
        qemu_version: QEMU_VERSION,
        kvm_flag: Some("vmx"),
        has_vhost: true,
        address_bits: None,
        has_gigantic_pages: true,
        bridge_mtus: nics.iter().filter_map(|nic| Some((nic.bridge.clone()?, MTU))).collect(),
        pci_functions: devices.map(|(key, _)| (key.to_owned(), vec!["0000:01:00.0".to_owned()])).collect(),
        cpu_models,
    };
    let context = LaunchContext {
        vmid,
        directory: PathBuf::new(),
        host,
        disks: drives.map(|drive| Disk { drive, image: None }).collect(),
        efi_disk: None,
        efi_disk_is_padded: false,
        nics,
        resumed: None,
        is_incoming: false,
        replicated: Default::default(),
    };
    command_line::build(config, &context).map(drop)
}
