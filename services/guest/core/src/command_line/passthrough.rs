//! PCI devices, USB devices and directories of the host.

use quorate_formats::{
    guest::{
        keys::KeyError,
        values::{self, UsbDevice},
    },
    syntax::property::Properties,
};

use super::{
    Line, Options, Vm, is_off, is_on,
    pci::{self, Device},
};
use crate::shared_directory;

/// Whether a passed-through GPU is the VM's primary one.
pub(super) fn has_primary_gpu(vm: &Vm<'_>) -> bool {
    vm.numbered("hostpci", 16).iter().any(|(_, _, options)| is_on(options, "x-vga"))
}

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    for (number, key, options) in vm.numbered("hostpci", 16) {
        add_pci(vm, number, &key, &options, line)?;
    }
    for (number, key, options) in vm.numbered("virtiofs", 10) {
        let socket = shared_directory::socket(&vm.context.directory, &key);
        line.add(&key, "-chardev", Options::new("socket").set("id", &key).set("path", socket.display()));
        let device = Device::SharedDirectory(number).options("vhost-user-fs-pci", &key).set("chardev", &key);
        line.device(&key, device.maybe("tag", options.get("dirid")).raw("queue-size=1024"));
    }
    add_usb(vm, line)
}

fn add_pci(
    vm: &Vm<'_>,
    number: u32,
    key: &str,
    options: &Properties,
    line: &mut Line,
) -> Result<(), KeyError> {
    let functions = vm.context.host.pci_functions.get(key).map(Vec::as_slice).unwrap_or_default();
    if !(1..=8).contains(&functions.len()) {
        return Err(KeyError::new(key, "'host' must name one to eight PCI functions"));
    }
    let (bus, slot) = if !is_on(options, "pcie") {
        let (bus, slot) = Device::HostPci(number).address();
        (format!("pci.{bus}"), slot)
    } else if !vm.machine.is_q35 {
        return Err(KeyError::new(key, "'pcie=1' needs 'machine: q35'"));
    } else if vm.windows() == 7 {
        // Windows 7 has no driver for the root ports.
        let slot = match number {
            0..4 => 0x10 + number,
            4..11 => 0x05 + number,
            _ => 0x0a + number,
        };
        ("pcie.0".to_owned(), slot)
    } else {
        if number >= 4 {
            pci::add_root_port(vm, number + 1, line);
        }
        (format!("ich9-pcie-port-{}", number + 1), 0)
    };
    let is_multifunction = functions.len() > 1;
    for (function, host) in functions.iter().enumerate() {
        let id = if is_multifunction { format!("{key}.{function}") } else { key.to_owned() };
        let mut device = Options::new("vfio-pci").set("host", host).set("id", id).set("bus", &bus);
        device = device.raw(&format!("addr={slot:#x}.{function:#x}"));
        if function == 0 {
            device = with_pci_options(vm, options, device.when(is_multifunction, "multifunction=on"));
            device = device.maybe("bootindex", vm.boot.index(key));
        }
        line.device(key, device);
    }
    Ok(())
}

fn with_pci_options(vm: &Vm<'_>, options: &Properties, device: Options) -> Options {
    let device = device.when(is_off(options, "rombar"), "rombar=0");
    // UEFI does not use the legacy VGA ranges.
    let device = device.when(is_on(options, "x-vga") && !vm.is_uefi(), "x-vga=on");
    let device = device.maybe("romfile", options.get("romfile").map(|name| format!("/usr/share/kvm/{name}")));
    ["vendor-id", "device-id", "sub-vendor-id", "sub-device-id"].into_iter().fold(device, |device, name| {
        let id = options.get(name).and_then(values::device_id);
        device.maybe(&format!("x-pci-{name}"), id.map(|id| format!("{id:#06x}")))
    })
}

fn add_usb(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    let devices = vm.numbered("usb", 14);
    let is_modern = vm.machine.is_at_least(7, 1, 0) && (vm.is_linux() || vm.windows() > 7);
    let uses_xhci = |options: &Properties| is_modern || is_on(options, "usb3");
    if devices.iter().any(|(_, _, options)| uses_xhci(options)) {
        let driver = if is_modern { "qemu-xhci,p2=15,p3=15" } else { "nec-usb-xhci" };
        line.device("", Device::Xhci.options(driver, "xhci"));
    }
    if !vm.machine.is_q35 && devices.iter().any(|(_, _, options)| !uses_xhci(options)) {
        pci::add_ehci(1, "pci.0", 0x1d, line);
    }
    for (number, key, options) in &devices {
        if *number > 4 && !is_modern {
            let reason =
                "more than five USB devices need machine version 7.1 and an ostype of l26 or win8 and later";
            return Err(KeyError::new(key, reason));
        }
        let device = Options::new("usb-host")
            .set("id", key)
            .set("bus", if uses_xhci(options) { "xhci.0" } else { "ehci.0" });
        let device = device.maybe("port", is_modern.then_some(number + 1));
        let device = match options.get("host").and_then(UsbDevice::parse) {
            Some(UsbDevice::Id(vendor, product)) => {
                device.raw(&format!("vendorid={vendor:#06x},productid={product:#06x}"))
            }
            Some(UsbDevice::Port(bus, port)) => device.set("hostbus", bus).set("hostport", port),
            None => return Err(KeyError::new(key, "the option 'host' is missing")),
        };
        line.device(key, device.maybe("bootindex", vm.boot.index(key)));
    }
    Ok(())
}
