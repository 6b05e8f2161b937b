//! The PCI buses, and the fixed address of each device. Guests name NICs and disks after these addresses: never change one.

use super::{Line, Options, Vm};
use quorate_formats::guest::drive::Bus;

/// A device with a fixed address. The number is the index of its key, or of the controller.
#[derive(Debug, Clone, Copy)]
pub(super) enum Device {
    Balloon,
    Watchdog,
    ScsiController(u32),
    /// The controller of one disk under `virtio-scsi-single`.
    VirtioScsi(u32),
    Ahci,
    Agent,
    Spice,
    VirtioDisk(u32),
    Nic(u32),
    HostPci(u32),
    /// A graphics adapter other than the first.
    Display(u32),
    Xhci,
    Rng,
    Audio,
    /// Proxmox VE lets QEMU choose, which could take the slot of a disk that is hot-plugged later.
    SharedDirectory(u32),
}

impl Device {
    /// The `N` of the bus `pci.N`, and the slot on it. They are the same for both chipsets.
    pub(super) const fn address(self) -> (u32, u32) {
        match self {
            Self::Balloon => (0, 0x03),
            Self::Watchdog => (0, 0x04),
            Self::ScsiController(index @ 0..2) => (0, 0x05 + index),
            Self::Ahci => (0, 0x07),
            Self::Agent => (0, 0x08),
            Self::Spice => (0, 0x09),
            Self::VirtioDisk(index @ 0..6) => (0, 0x0a + index),
            Self::HostPci(index @ 0..2) => (0, 0x10 + index),
            Self::Nic(index @ 0..6) => (0, 0x12 + index),
            Self::Display(index) => (0, 0x17 + index),
            Self::HostPci(index @ 2..4) => (0, 0x1b + index - 2),
            Self::Nic(index) => (1, index - 5),
            Self::Xhci => (1, 0x1b),
            Self::Rng => (1, 0x1d),
            Self::VirtioDisk(index) => (2, index - 5),
            Self::Audio => (2, 0x0c),
            Self::HostPci(index) => (2, index + 9),
            Self::VirtioScsi(index) => (3, index + 1),
            Self::ScsiController(index) => (4, index - 1),
            Self::SharedDirectory(index) => (5, index + 1),
        }
    }

    /// The options of this device with its driver, ID and address.
    pub(super) fn options(self, driver: &str, id: &str) -> Options {
        let (bus, slot) = self.address();
        Options::new(driver).set("id", id).raw(&format!("bus=pci.{bus},addr={slot:#x}"))
    }
}

/// Adds the bridges, and the controllers that belong to the chipset.
pub(super) fn add_buses(vm: &Vm<'_>, line: &mut Line) {
    let scsihw = vm.config.get("scsihw").unwrap_or("lsi");
    if vm.machine.is_q35 {
        add_q35_devices(vm, line);
    } else {
        line.device("", bridge(1, 1, "pci.0", 0x1e));
        line.device("", bridge(2, 2, "pci.0", 0x1f));
        if scsihw == "virtio-scsi-single" {
            line.device("", bridge(3, 3, "pci.0", 0x05));
        }
        line.device("", "piix3-usb-uhci,id=uhci,bus=pci.0,addr=0x1.0x2");
    }
    let mut slots = vm.context.disks.iter().map(|disk| disk.drive.slot);
    if scsihw.starts_with("lsi") && slots.any(|slot| slot.bus == Bus::Scsi && slot.number >= 14) {
        line.device("", bridge(4, 4, "pci.1", 0x1c));
    }
    if vm.shares_directories() {
        line.device("", bridge(5, 5, "pci.2", 0x1f));
    }
}

fn bridge(number: u32, chassis: u32, parent: &str, slot: u32) -> String {
    format!("pci-bridge,id=pci.{number},chassis_nr={chassis},bus={parent},addr={slot:#x}")
}

fn add_q35_devices(vm: &Vm<'_>, line: &mut Line) {
    add_ehci(1, "pcie.0", 0x1d, line);
    add_ehci(2, "pcie.0", 0x1a, line);
    line.device("", "ich9-intel-hda,id=audio0,bus=pcie.0,addr=0x1b");
    (1..=4).for_each(|port| add_root_port(vm, port, line));
    line.device("", "i82801b11-bridge,id=pcidmi,bus=pcie.0,addr=0x1e");
    (0..4).for_each(|number| line.device("", bridge(number, number + 1, "pcidmi", number + 1)));
}

/// Adds the first or the second USB 2 controller of the ICH9, with its three USB 1 companions.
pub(super) fn add_ehci(number: u32, bus: &str, slot: u32, line: &mut Line) {
    let id = if number == 1 { "ehci" } else { "ehci-2" };
    let at = |function: u32| format!("multifunction=on,bus={bus},addr={slot:#x}.{function:#x}");
    line.device("", format!("ich9-usb-ehci{number},id={id},{}", at(7)));
    for function in 0..3 {
        let (uhci, port) = (3 * (number - 1) + function + 1, 2 * function);
        line.device(
            "",
            format!("ich9-usb-uhci{uhci},id=uhci-{uhci},{},masterbus={id}.0,firstport={port}", at(function)),
        );
    }
}

/// Adds the PCI Express root port `ich9-pcie-port-PORT`, for a port from 1 to 16.
pub(super) fn add_root_port(vm: &Vm<'_>, port: u32, line: &mut Line) {
    let (slot, function) = if port <= 4 { (0x1c, port - 1) } else { (0x10 + (port - 5) / 8, (port - 5) % 8) };
    let driver =
        if vm.machine.is_at_least(4, 0, 0) { "pcie-root-port,x-speed=16,x-width=32" } else { "ioh3420" };
    let address = format!("multifunction=on,bus=pcie.0,addr={slot:#x}.{function:#x}");
    line.device("", format!("{driver},id=ich9-pcie-port-{port},{address},port={port},chassis={port}"));
}
