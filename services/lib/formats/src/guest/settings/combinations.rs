//! Implemented settings of a VM that have no effect because of its other settings.

use crate::{
    guest::{
        Drive, VmConfig, cloud_init,
        drive::Slot,
        network::{self, Nic},
        state_disk::EFI,
    },
    settings::{Finding, Support, excerpt},
    syntax::property::{self, boolean},
};

/// A warning for each such setting.
pub(super) fn without_effect(config: &VmConfig) -> Vec<Finding> {
    let is_uefi = config.get("bios") == Some("ovmf");
    let mut found = cloud_init::without_effect(config);
    let mut warn = |key: &str, reason: &str| found.push(Finding::new(key, Support::Ignored, reason));
    for (key, value) in config.values() {
        if let Some(Ok(drive)) = Slot::of(key).map(|slot| Drive::parse(slot, value)) {
            for (option, _) in drive.options.iter().filter(|(_, value)| boolean(value) != Some(false)) {
                let needs = match option {
                    _ if drive.takes(option, config.get("scsihw")) => continue,
                    "iothread" => "it needs a virtio disk or 'scsihw: virtio-scsi-single'",
                    "queues" => "it needs a SCSI disk and 'scsihw: virtio-scsi-single'",
                    _ => "this kind of drive does not have it",
                };
                warn(key, &format!("'{option}' is ignored: {needs}"));
            }
        } else if let Some(Ok(nic)) = network::number_of(key).map(|number| Nic::parse(number, value)) {
            for (option, _) in nic.options.iter().filter(|(_, value)| *value != "0") {
                let needs = match option {
                    "mtu" | "queues" | "rate" | "tag" | "trunks" if nic.bridge.is_none() => "a bridge",
                    "mtu" | "queues" if !nic.is_virtio() => "the model virtio",
                    _ => continue,
                };
                warn(key, &format!("'{option}' is ignored: it needs {needs}"));
            }
        } else if key == "boot" {
            let listed = property::find(value, "order").unwrap_or_default().split(';').map(str::trim);
            for device in listed.filter(|device| !device.is_empty() && config.get(device).is_none()) {
                warn(key, &format!("'{}' is ignored: the VM has no such device", excerpt(device)));
            }
        } else if key == EFI && !is_uefi {
            warn(key, "ignored: it needs 'bios: ovmf'");
        } else if key == "bios" && is_uefi && config.get(EFI).is_none() {
            warn(key, "without efidisk0, UEFI settings are lost when the VM stops");
        } else if key.strip_prefix("numa").is_some_and(|index| index.parse::<u8>().is_ok())
            && !config.flag("numa")
        {
            warn(key, "ignored: it needs 'numa: 1'");
        }
    }
    found
}
