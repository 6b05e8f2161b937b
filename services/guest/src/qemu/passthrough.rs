//! Finds a VM's PCI and USB devices in sysfs, and binds the PCI devices to `vfio-pci`.
//!
//! Source: Linux, `Documentation/ABI/testing/sysfs-bus-pci`. A device stays bound after the VM has stopped.

use std::{collections::BTreeMap, fs, path::Path};

use guest_core::command_line::options_of;
use quorate_formats::guest::{
    VmConfig, keys,
    values::{self, UsbDevice},
};
use quorate_types::Vmid;

use crate::{error::Error, host, storage::blocking};

/// The directory of the buses.
pub(super) const SYSFS: &str = "/sys/bus";
const DRIVER: &str = "vfio-pci";

/// Checks that all devices exist, and returns the addresses of the functions of each `hostpciN`.
pub(super) fn find(
    sysfs: &Path,
    vmid: Vmid,
    settings: &VmConfig,
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let mut functions = BTreeMap::new();
    for (key, _) in settings.values().filter(|(key, value)| keys::needs_host_device(key, value)) {
        let options = options_of(settings, key, "host");
        let Some(host) = options.get("host") else { continue };
        if key.starts_with("usb") {
            find_usb(sysfs, host).map_err(Error::host_lacks(vmid, key))?;
        } else {
            functions.insert(key.to_owned(), find_pci(sysfs, host).map_err(Error::host_lacks(vmid, key))?);
        }
    }
    Ok(functions)
}

fn find_pci(sysfs: &Path, host: &str) -> Result<Vec<String>, String> {
    let (devices, mut found) = (sysfs.join("pci/devices"), Vec::new());
    for address in values::pci_addresses(host).unwrap_or_default() {
        let mut functions = match address.contains('.') {
            true => vec![address.clone()],
            false => (0..8).map(|function| format!("{address}.{function}")).collect(),
        };
        functions.retain(|function| devices.join(function).exists());
        if functions.is_empty() {
            return Err(format!("there is no PCI device {address}; 'lspci -D' lists the devices"));
        }
        if !functions.iter().all(|function| devices.join(function).join("iommu_group").exists()) {
            return Err(format!(
                "PCI device {address} is in no IOMMU group; enable the IOMMU in firmware and kernel"
            ));
        }
        found.extend(functions);
    }
    Ok(found)
}

fn find_usb(sysfs: &Path, host: &str) -> Result<(), String> {
    let devices = sysfs.join("usb/devices");
    let exists = match UsbDevice::parse(host) {
        Some(UsbDevice::Id(vendor, product)) => {
            fs::read_dir(devices).into_iter().flatten().flatten().any(|device| {
                let id =
                    |file: &str| values::device_id(fs::read_to_string(device.path().join(file)).ok()?.trim());
                (id("idVendor"), id("idProduct")) == (Some(vendor), Some(product))
            })
        }
        Some(UsbDevice::Port(bus, port)) => devices.join(format!("{bus}-{port}")).exists(),
        None => false,
    };
    if exists { Ok(()) } else { Err(format!("there is no USB device {host}; plug it in, or remove the key")) }
}

/// Takes the PCI functions from their drivers, except those with `driver=keep`.
pub(super) async fn bind(
    sysfs: &Path,
    vmid: Vmid,
    settings: &VmConfig,
    functions: &BTreeMap<String, Vec<String>>,
) -> Result<(), Error> {
    for (key, addresses) in functions {
        if options_of(settings, key, "host").get("driver") == Some("keep") {
            continue;
        }
        if !sysfs.join("pci/drivers").join(DRIVER).exists() {
            host::run("modprobe", &[DRIVER], "kmod").await.map_err(Error::host_lacks(vmid, key))?;
        }
        let (bus, addresses) = (sysfs.join("pci"), addresses.clone());
        // A driver may take long to release its device.
        let bound =
            blocking(move || addresses.iter().try_for_each(|address| bind_function(&bus, address))).await;
        bound.map_err(Error::host_lacks(vmid, key))?;
    }
    Ok(())
}

fn bind_function(bus: &Path, address: &str) -> Result<(), String> {
    let device = bus.join("devices").join(address);
    let driver = fs::read_link(device.join("driver")).ok();
    if driver.as_ref().is_some_and(|driver| driver.ends_with(DRIVER)) {
        return Ok(());
    }
    let write = |path: &Path, text: &str| {
        fs::write(path, text)
            .map_err(|error| format!("cannot bind {address} to {DRIVER}: {}: {error}", path.display()))
    };
    write(&device.join("driver_override"), DRIVER)?;
    if driver.is_some() {
        write(&device.join("driver/unbind"), address)?;
    }
    write(&bus.join("drivers_probe"), address)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A directory with the layout of `/sys/bus`: a GPU with two functions, a device without an IOMMU, and a USB device.
    fn sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let pci = ["0000:01:00.0/iommu_group", "0000:01:00.1/iommu_group", "0000:02:00.0"];
        let others = ["pci/drivers/gpu", "pci/drivers/vfio-pci", "usb/devices/1-2"].map(str::to_owned);
        for directory in pci.map(|name| format!("pci/devices/{name}")).into_iter().chain(others) {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        symlink("../../drivers/gpu", root.path().join("pci/devices/0000:01:00.0/driver")).unwrap();
        symlink("../../drivers/vfio-pci", root.path().join("pci/devices/0000:01:00.1/driver")).unwrap();
        fs::write(root.path().join("usb/devices/1-2/idVendor"), "046d\n").unwrap();
        fs::write(root.path().join("usb/devices/1-2/idProduct"), "c52b\n").unwrap();
        root
    }

    #[tokio::test]
    async fn all_functions_of_a_device_are_found_and_taken_from_other_drivers() {
        let (sysfs, vmid) = (sysfs(), Vmid::try_from(100).unwrap());
        let settings = VmConfig::parse(b"hostpci0: 01:00\nusb0: 046d:c52b\nusb1: 1-2\n").unwrap();

        let functions = find(sysfs.path(), vmid, &settings).unwrap();
        bind(sysfs.path(), vmid, &settings, &functions).await.unwrap();

        assert_eq!(functions["hostpci0"], ["0000:01:00.0", "0000:01:00.1"]);
        let read = |file: &str| fs::read_to_string(sysfs.path().join("pci").join(file)).ok();
        assert_eq!(read("devices/0000:01:00.0/driver_override").as_deref(), Some(DRIVER));
        assert_eq!(read("drivers/gpu/unbind").as_deref(), Some("0000:01:00.0"));
        assert_eq!(read("drivers_probe").as_deref(), Some("0000:01:00.0"));
        assert_eq!(read("drivers/vfio-pci/unbind"), None, "another VM may be using that function");
    }

    #[test]
    fn a_missing_device_is_an_error_that_names_the_key() {
        for (text, expected) in [
            ("hostpci3: 03:00", "hostpci3: there is no PCI device 0000:03:00"),
            ("hostpci0: 02:00.0", "hostpci0: PCI device 0000:02:00.0 is in no IOMMU group"),
            ("usb0: 046d:0001", "usb0: there is no USB device"),
            ("usb1: 1-3", "usb1: there is no USB device"),
        ] {
            let settings = VmConfig::parse(text.as_bytes()).unwrap();
            let error = find(sysfs().path(), Vmid::try_from(100).unwrap(), &settings).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
