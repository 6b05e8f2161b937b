//! Gives each replicated disk an I/O thread, so that QEMU's main loop does not encrypt its writes.
//!
//! A guest cannot see such a thread, so a VM may gain or lose it in a live migration. QEMU cannot add one to a device that exists.

use quorate_formats::guest::{
    VmConfig,
    drive::{Drive, Slot},
};

use super::State;
use crate::faults::Fault;

const OPTION: &str = "iothread";

/// Sets `iothread` for the replicated disks that do not set it themselves, if their bus and this version of QEMU support it.
pub(crate) fn add(config: &mut VmConfig, state: &State, version: &str) {
    if Fault::ExportWithIothreadAborts.affects(version) {
        return;
    }
    for key in state.disks.keys() {
        let Some((slot, line)) = Slot::of(key).zip(config.get(key)) else { continue };
        let needs =
            |drive: Drive| drive.options.get(OPTION).is_none() && drive.takes(OPTION, config.get("scsihw"));
        if Drive::parse(slot, line).is_ok_and(needs) {
            let line = format!("{line},{OPTION}=1");
            config.set(key, &line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replicated_disk_that_can_have_a_thread_and_does_not_decline_gets_one() {
        let text = "sata0: lvm:vm-100-disk-0\nscsi0: lvm:vm-100-disk-1\nscsihw: virtio-scsi-single\nvirtio0: lvm:vm-100-disk-2\n\
                    virtio1: lvm:vm-100-disk-3,iothread=0\nvirtio2: lvm:vm-100-disk-4\n";
        let disks = ["sata0", "scsi0", "virtio0", "virtio1"].map(|key| (key.to_owned(), String::new()));
        let state = State { disks: disks.into(), ..State::default() };
        let threaded = |version| {
            let mut config = VmConfig::parse(text.as_bytes()).unwrap();
            add(&mut config, &state, version);
            let found = config.values().filter(|(_, line)| line.ends_with("iothread=1"));
            found.map(|(key, _)| key.to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(threaded("10.0.2"), ["scsi0", "virtio0"]);
        assert!(threaded("8.2.0").is_empty());
    }
}
