//! Finds a VM's PCI and USB devices in sysfs, and binds the PCI devices to `vfio-pci`.
//!
//! Source: Linux, `Documentation/ABI/testing/sysfs-bus-pci` and `Documentation/driver-api/vfio.rst`. A device stays bound
//! after the VM has stopped, but not after a failed start.

use std::{collections::BTreeMap, fs, io::ErrorKind, path::Path};

use guest_core::command_line::options_of;
use guestd_volumes::blocking;
use quorate_formats::guest::{
    VmConfig, keys,
    values::{self, UsbDevice},
};
use quorate_formats::settings::{Finding, Support};
use quorate_program::Program;
use quorate_types::Vmid;

use crate::error::Error;

/// The directory of the buses.
pub(crate) const SYSFS: &str = "/sys/bus";
const DRIVER: &str = "vfio-pci";
/// The start of the `class` of a PCI-to-PCI bridge.
const BRIDGE_CLASS: &str = "0x0604";

/// A PCI function as it was before [`bind`].
pub(crate) struct Taken {
    address: String,
    driver: Option<String>,
    driver_override: Option<String>,
}

/// Checks that all PCI devices exist and can be isolated, and returns the addresses of the functions of each `hostpciN`.
pub(crate) fn find(
    sysfs: &Path,
    vmid: Vmid,
    settings: &VmConfig,
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let mut functions = BTreeMap::new();
    for (key, _) in settings.values().filter(|(key, value)| keys::needs_host_device(key, value)) {
        let options = options_of(settings, key, "host");
        let Some(host) = options.get("host") else { continue };
        if key.starts_with("hostpci") {
            functions.insert(key.to_owned(), find_pci(sysfs, host).map_err(Error::host_lacks(vmid, key))?);
        }
    }
    let passed: Vec<&String> = functions.values().flatten().collect();
    for (key, addresses) in &functions {
        for address in addresses {
            check_group(sysfs, address, &passed).map_err(Error::host_lacks(vmid, key))?;
        }
    }
    Ok(functions)
}

/// VFIO rejects an IOMMU group in which a driver of the host can still do DMA.
fn check_group(sysfs: &Path, address: &str, passed: &[&String]) -> Result<(), String> {
    let group = sysfs.join("pci/devices").join(address).join("iommu_group/devices");
    let unreadable = |error: std::io::Error| format!("cannot read {}: {error}", group.display());
    let mut used = Vec::new();
    for member in fs::read_dir(&group).map_err(unreadable)? {
        let member = member.map_err(unreadable)?;
        let (name, path) = (member.file_name().to_string_lossy().into_owned(), member.path());
        let Some(driver) = link_name(&path.join("driver")) else { continue };
        // Variant drivers have names such as `mlx5_vfio_pci`.
        let is_harmless = driver.contains("vfio")
            || matches!(driver.as_str(), "pci-stub" | "pcieport")
            || fs::read_to_string(path.join("class")).is_ok_and(|class| class.starts_with(BRIDGE_CLASS));
        if !is_harmless && !passed.contains(&&name) {
            used.push(format!("{name} ({driver})"));
        }
    }
    if used.is_empty() {
        return Ok(());
    }
    used.sort();
    Err(format!(
        "PCI device {address} shares its IOMMU group with {}, which the host uses; pass the whole group through, \
         bind the others to {DRIVER}, or move the device to another slot",
        used.join(", ")
    ))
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

/// A warning for each USB device of a VM that is not plugged in.
pub fn unplugged(config: &VmConfig) -> Vec<Finding> {
    unplugged_in(Path::new(SYSFS), config)
}

fn unplugged_in(sysfs: &Path, config: &VmConfig) -> Vec<Finding> {
    let warning = |(key, _): (&str, &str)| {
        let options = options_of(config, key, "host");
        let host = options.get("host")?;
        let reason = format!("USB device {host} is not plugged in; the VM gets it when it appears");
        (!is_plugged_in(sysfs, UsbDevice::parse(host)?)).then(|| Finding::new(key, Support::Ignored, reason))
    };
    config.values().filter(|(key, _)| key.starts_with("usb")).filter_map(warning).collect()
}

fn is_plugged_in(sysfs: &Path, device: UsbDevice<'_>) -> bool {
    let devices = sysfs.join("usb/devices");
    match device {
        UsbDevice::Id(vendor, product) => {
            fs::read_dir(devices).into_iter().flatten().flatten().any(|device| {
                let id =
                    |file: &str| values::device_id(fs::read_to_string(device.path().join(file)).ok()?.trim());
                (id("idVendor"), id("idProduct")) == (Some(vendor), Some(product))
            })
        }
        UsbDevice::Port(bus, port) => devices.join(format!("{bus}-{port}")).exists(),
    }
}

/// Takes the PCI functions from their drivers, except those with `driver=keep`. Adds them to `taken`, also if it fails.
pub(crate) async fn bind(
    sysfs: &Path,
    vmid: Vmid,
    settings: &VmConfig,
    functions: &BTreeMap<String, Vec<String>>,
    taken: &mut Vec<Taken>,
) -> Result<(), Error> {
    for (key, addresses) in functions {
        if options_of(settings, key, "host").get("driver") == Some("keep") {
            continue;
        }
        if !sysfs.join("pci/drivers").join(DRIVER).exists() {
            let loaded = Program::new("modprobe", "kmod").arg(DRIVER).run().await;
            loaded.map_err(String::from).map_err(Error::host_lacks(vmid, key))?;
        }
        for address in addresses {
            let bus = sysfs.join("pci");
            let device = bus.join("devices").join(address);
            let driver = link_name(&device.join("driver"));
            if driver.as_deref() == Some(DRIVER) {
                continue;
            }
            let driver_override = fs::read_to_string(device.join("driver_override")).ok();
            let driver_override = driver_override.filter(|name| name.trim() != "(null)");
            taken.push(Taken { address: address.clone(), driver, driver_override });
            let function = address.clone();
            // A driver may take long to release its device.
            let bound = blocking(move || bind_function(&bus, &function)).await;
            bound
                .map_err(|cause| format!("cannot bind {address} to {DRIVER}: {cause}"))
                .map_err(Error::host_lacks(vmid, key))?;
        }
    }
    Ok(())
}

fn bind_function(bus: &Path, address: &str) -> Result<(), String> {
    let device = bus.join("devices").join(address);
    write(&device.join("driver_override"), DRIVER)?;
    if device.join("driver").exists() {
        write(&device.join("driver/unbind"), address)?;
    }
    write(&bus.join("drivers_probe"), address)
}

/// Returns functions to their drivers after a failed start. QEMU must have exited.
pub(crate) async fn restore(sysfs: &Path, taken: Vec<Taken>) {
    for function in taken {
        let (bus, address) = (sysfs.join("pci"), function.address.clone());
        if let Err(reason) = blocking(move || restore_function(&bus, &function)).await {
            tracing::error!(address, reason, "cannot return a PCI device to its driver");
        }
    }
}

fn restore_function(bus: &Path, Taken { address, driver, driver_override }: &Taken) -> Result<(), String> {
    let device = bus.join("devices").join(address);
    // A group can be opened only once. Unbinding would unplug the device from the VM that has it.
    let opened =
        link_name(&device.join("iommu_group")).map(|group| fs::File::open(format!("/dev/vfio/{group}")));
    if opened.and_then(Result::err).is_some_and(|error| error.kind() == ErrorKind::ResourceBusy) {
        return Err("another VM uses its IOMMU group".to_owned());
    }
    write(&device.join("driver_override"), driver_override.as_deref().unwrap_or("\n"))?;
    let present = link_name(&device.join("driver"));
    if present == *driver {
        return Ok(());
    }
    if present.is_some() {
        write(&device.join("driver/unbind"), address)?;
    }
    driver.as_ref().map_or(Ok(()), |driver| write(&bus.join("drivers").join(driver).join("bind"), address))
}

/// The last component of a link's target; `None` if there is no link.
fn link_name(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_string_lossy().into_owned())
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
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
        let devices = root.path().join("pci/devices");
        let gpu = ["0000:01:00.0", "0000:01:00.1"];
        for group in gpu.map(|function| devices.join(function).join("iommu_group/devices")) {
            fs::create_dir(&group).unwrap();
            gpu.iter().for_each(|member| symlink(devices.join(member), group.join(member)).unwrap());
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
        bind(sysfs.path(), vmid, &settings, &functions, &mut Vec::new()).await.unwrap();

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
        ] {
            let settings = VmConfig::parse(text.as_bytes()).unwrap();
            let error = find(sysfs().path(), Vmid::try_from(100).unwrap(), &settings).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn an_unplugged_usb_device_is_only_a_warning() {
        let text = b"usb0: 046d:c52b\nusb1: 046d:0001\nusb2: 1-2\nusb3: host=1-3\nusb4: spice\n";
        let (sysfs, settings) = (sysfs(), VmConfig::parse(text).unwrap());
        assert!(find(sysfs.path(), Vmid::try_from(100).unwrap(), &settings).unwrap().is_empty());
        let keys: Vec<String> =
            unplugged_in(sysfs.path(), &settings).into_iter().map(|one| one.key).collect();
        assert_eq!(keys, ["usb1", "usb3"]);
    }

    #[test]
    fn a_group_member_that_the_host_uses_is_named() {
        let sysfs = sysfs();
        let check = |text: &str| {
            find(sysfs.path(), Vmid::try_from(100).unwrap(), &VmConfig::parse(text.as_bytes()).unwrap())
        };

        let error = check("hostpci2: 01:00.1").unwrap_err().to_string();

        let expected = "hostpci2: PCI device 0000:01:00.1 shares its IOMMU group with 0000:01:00.0 (gpu),";
        assert!(error.contains(expected), "{error}");
        assert!(check("hostpci0: 01:00.0").is_ok(), "the other function has vfio-pci");
        assert!(check("hostpci0: 01:00.1\nhostpci1: 01:00.0").is_ok());
        fs::write(sysfs.path().join("pci/devices/0000:01:00.0/class"), "0x060400\n").unwrap();
        assert!(check("hostpci2: 01:00.1").is_ok(), "a bridge stays with the host");
    }

    #[tokio::test]
    async fn only_the_functions_that_were_taken_return_to_their_drivers() {
        let (sysfs, vmid, mut taken) = (sysfs(), Vmid::try_from(100).unwrap(), Vec::new());
        let (bus, settings) = (sysfs.path().join("pci"), VmConfig::parse(b"hostpci0: 01:00").unwrap());
        let device = bus.join("devices/0000:01:00.0");
        fs::write(device.join("driver_override"), "(null)\n").unwrap();
        let functions = find(sysfs.path(), vmid, &settings).unwrap();
        bind(sysfs.path(), vmid, &settings, &functions, &mut taken).await.unwrap();
        // As the kernel does.
        fs::remove_file(device.join("driver")).unwrap();
        symlink("../../drivers/vfio-pci", device.join("driver")).unwrap();

        restore(sysfs.path(), taken).await;

        let files = ["devices/0000:01:00.0/driver_override", "drivers/vfio-pci/unbind", "drivers/gpu/bind"];
        assert_eq!(
            files.map(|file| fs::read_to_string(bus.join(file)).unwrap()),
            ["\n", "0000:01:00.0", "0000:01:00.0"]
        );
        assert!(!bus.join("devices/0000:01:00.1/driver_override").exists());
    }
}
