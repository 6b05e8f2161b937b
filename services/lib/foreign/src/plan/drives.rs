//! The bus and slot of each drive.

use std::collections::BTreeSet;

use quorate_formats::guest::drive::{Bus, Slot};

use super::{Plan, PlanError, PlannedDisk, content_of, os};
use crate::{Controller, Drive, Firmware, ForeignVm, Medium, WarningKind};

impl Plan {
    /// Adds the drives. Returns the index and the key of each, disks first, in the order of their addresses.
    pub(super) fn add_drives(
        &mut self,
        vm: &ForeignVm,
        ostype: &str,
    ) -> Result<Vec<(usize, String)>, PlanError> {
        let has_pvscsi = vm.drives.iter().any(|drive| drive.controller == Controller::Pvscsi);
        // Other SCSI disks land here only if SATA and IDE are full.
        self.set("scsihw", if has_pvscsi { "pvscsi" } else { "virtio-scsi-single" });
        let mut drives: Vec<(usize, &Drive)> = vm.drives.iter().enumerate().collect();
        drives.sort_by_key(|(_, drive)| {
            (drive.medium == Medium::Cdrom, drive.controller, drive.bus, drive.unit)
        });
        let substitutes =
            if os::has_sata_driver(ostype) { [Bus::Sata, Bus::Ide] } else { [Bus::Ide, Bus::Sata] };
        let (mut taken, mut placed) = (BTreeSet::new(), Vec::new());
        for (index, drive) in drives {
            let same = same_bus(drive, vm.firmware, has_pvscsi);
            let buses = same.into_iter().chain(substitutes).chain([Bus::Scsi]);
            let mut slots = ide_slot(drive).into_iter().chain(buses.flat_map(slots_of));
            let slot = slots.find(|slot| !taken.contains(slot)).ok_or(PlanError::TooMany("drives"))?;
            taken.insert(slot);
            let key = slot.to_string();
            if let Some(content) = content_of(&drive.medium) {
                if same != Some(slot.bus) {
                    self.warn_of_controller(drive.controller, slot);
                }
                self.disks.push(PlannedDisk { key: key.clone(), content });
            } else {
                self.set(&key, "none,media=cdrom");
            }
            placed.push((index, key));
        }
        Ok(placed)
    }

    fn warn_of_controller(&mut self, controller: Controller, slot: Slot) {
        let (kind, name) = match controller {
            Controller::Nvme => (WarningKind::NvmeUnsupported, "an NVMe"),
            Controller::Ide => (WarningKind::Changed, "an IDE"),
            Controller::LsiLogic => (WarningKind::Changed, "an LSI Logic"),
            Controller::LsiSas => (WarningKind::Changed, "an LSI Logic SAS"),
            Controller::BusLogic => (WarningKind::Changed, "a BusLogic"),
            Controller::Pvscsi => (WarningKind::Changed, "a PVSCSI"),
            Controller::VirtioScsi | Controller::VirtioBlock => (WarningKind::Changed, "a VirtIO"),
            Controller::Sata => (WarningKind::Changed, "a SATA"),
        };
        let driver = match slot.bus {
            Bus::Ide => "IDE",
            Bus::Sata => "AHCI",
            Bus::Scsi | Bus::Virtio => "the controller in scsihw",
        };
        let message = format!("{slot} was on {name} controller; the guest now needs its driver for {driver}");
        self.warn(kind, &slot.to_string(), message);
    }
}

/// The bus on which the guest finds the drive with the driver that it already uses. QEMU's `lsi` is not one: it is an
/// older chip than the LSI controllers of other hypervisors, and has another driver.
fn same_bus(drive: &Drive, firmware: Firmware, has_pvscsi: bool) -> Option<Bus> {
    match drive.controller {
        Controller::Ide => Some(Bus::Ide),
        Controller::Sata => Some(Bus::Sata),
        Controller::VirtioBlock => (drive.medium != Medium::Cdrom).then_some(Bus::Virtio),
        Controller::VirtioScsi => (!has_pvscsi).then_some(Bus::Scsi),
        // Debian's OVMF cannot boot from PVSCSI.
        Controller::Pvscsi => (firmware == Firmware::Bios).then_some(Bus::Scsi),
        Controller::LsiLogic | Controller::LsiSas | Controller::BusLogic | Controller::Nvme => None,
    }
}

/// An IDE drive keeps its position, from which older guests derive its name.
fn ide_slot(drive: &Drive) -> Option<Slot> {
    (drive.controller == Controller::Ide && drive.bus < 2 && drive.unit < 2)
        .then(|| Slot { bus: Bus::Ide, number: drive.bus * 2 + drive.unit })
}

fn slots_of(bus: Bus) -> impl Iterator<Item = Slot> {
    (0..u32::MAX).map_while(move |number| Slot::of(&Slot { bus, number }.to_string()))
}
