//! The reader of a `.vmx` file.
//!
//! The keys are not documented. They are taken from files that ESXi wrote, such as those in libvirt's `tests/vmx2xmldata`.

use super::{
    DatastorePath, Error,
    dictionary::{self, Dictionary},
    quoted,
};
use crate::{BootDevice, Controller, Drive, Firmware, ForeignVm, Medium, Nic, Warning, WarningKind};

/// The most devices of a VM. ESXi allows about 650 disks.
const DEVICES_MAX: usize = 1024;
/// The first hardware version whose SMBIOS version makes guests read a UUID's first three fields as little-endian.
const LITTLE_ENDIAN_UUID: u32 = 13;
/// The kinds of devices that every VM has, or whose drives are read by themselves.
const CHIPSET: [&str; 11] =
    ["ide", "scsi", "sata", "nvme", "pcibridge", "svga", "vmci", "hpet", "usb", "usb_xhci", "ehci"];

/// Reads the file at `path`. The file of each [`Medium::Image`] is the [`DatastorePath`] of the disk's descriptor.
///
/// # Errors
/// If the file is invalid, or the VM would lose data or state by moving.
pub fn read(path: &DatastorePath, bytes: &[u8]) -> Result<ForeignVm, Error> {
    let vm = dictionary::decode(bytes)
        .and_then(|text| Dictionary::parse(dictionary::lines(&text)))
        .and_then(|entries| describe(path, &entries));
    vm.map_err(|reason| Error::new(path, reason))
}

fn describe(path: &DatastorePath, entries: &Dictionary) -> Result<ForeignVm, String> {
    check_movable(entries)?;
    let mut vm = ForeignVm {
        name: entries.text("displayname"),
        description: entries.text("annotation"),
        os: entries.text("guestos"),
        cpus: entries.number("numvcpus")?.or(Some(1)),
        // ESXi 8 writes 0 for a topology that it chooses at each start.
        cores_per_socket: entries.number("cpuid.corespersocket")?.filter(|cores| *cores > 0),
        memory_mib: Some(entries.number("memsize")?.ok_or("it has no memSize; expected a .vmx file")?),
        firmware: firmware(entries)?,
        uuid: uuid(entries)?,
        ..ForeignVm::default()
    };
    let (mut drives, mut nics) = (Vec::new(), Vec::new());
    for device in devices(entries)? {
        match device {
            Device { kind: "ethernet", unit: None, name, .. } => {
                vm.nics.push(nic(entries, name)?);
                nics.push(name);
            }
            Device { kind: "ide" | "scsi" | "sata" | "nvme", unit: Some(unit), .. } => {
                match controller(entries, &device)? {
                    Some(controller) => {
                        let medium = medium(path, entries, &device)?;
                        vm.drives.push(Drive { controller, bus: device.bus, unit, medium });
                        drives.push(device.name);
                    }
                    None => vm.warnings.push(device.not_imported(", which has no controller,")),
                }
            }
            Device { kind: "serial", .. } => vm.serial_ports += 1,
            // The entries of a USB controller are its hubs and its mouse.
            _ if CHIPSET.contains(&device.kind) => {}
            _ => vm.warnings.push(device.not_imported("")),
        }
    }
    vm.boot_order = boot_order(entries, &vm.drives, &drives, &nics);
    vm.warnings.extend(setting_warnings(entries)?);
    Ok(vm)
}

fn check_movable(entries: &Dictionary) -> Result<(), String> {
    if entries.flag("vtpm.present")? == Some(true) {
        return Err("the VM has a virtual TPM, whose state ESXi encrypts; \
                    suspend BitLocker or what else uses the TPM, and remove it"
            .to_owned());
    }
    if entries.get("encryption.keysafe").is_some() {
        return Err("the VM is encrypted; decrypt it on the source".to_owned());
    }
    Ok(())
}

fn setting_warnings(entries: &Dictionary) -> Result<Vec<Warning>, String> {
    let mut warnings = Vec::new();
    if entries.flag("disk.enableuuid")? == Some(true) {
        let message = "the disks get other serial numbers, so their names in /dev/disk/by-id change";
        warnings.push(Warning::new(WarningKind::Changed, message));
    }
    if entries.keys().any(|key| key.starts_with("usb.autoconnect.device")) {
        warnings.push(Warning::not_imported("the passthrough of the host's USB devices"));
    }
    Ok(warnings)
}

fn firmware(entries: &Dictionary) -> Result<Firmware, String> {
    match (entries.word("firmware").as_str(), entries.flag("uefi.secureboot.enabled")?) {
        ("" | "bios", _) => Ok(Firmware::Bios),
        ("efi", Some(true)) => Ok(Firmware::SecureBoot),
        ("efi", _) => Ok(Firmware::Uefi),
        _ => Err(entries.invalid("firmware", "bios or efi")),
    }
}

/// The UUID as the guest shows it. `uuid.bios` lists its bytes in the order of the SMBIOS table.
fn uuid(entries: &Dictionary) -> Result<Option<String>, String> {
    let Some(text) = entries.get("uuid.bios") else { return Ok(None) };
    let bytes: Option<Vec<u8>> = text.split([' ', '-']).map(dictionary::hex_byte).collect();
    let mut bytes = bytes
        .and_then(|bytes| <[u8; 16]>::try_from(bytes).ok())
        .ok_or_else(|| entries.invalid("uuid.bios", "16 pairs of hex digits"))?;
    if entries.number::<u32>("virtualhw.version")?.is_some_and(|version| version >= LITTLE_ENDIAN_UUID) {
        for field in [0..4, 4..6, 6..8] {
            bytes[field].reverse();
        }
    }
    let digits = format!("{:032x}", u128::from_be_bytes(bytes));
    Ok(Some([0..8, 8..12, 12..16, 16..20, 20..32].map(|field| &digits[field]).join("-")))
}

/// A device that is present. The order is by kind, then by address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Device<'a> {
    kind: &'a str,
    bus: u32,
    unit: Option<u32>,
    /// The prefix of its keys, such as `scsi0:1` or `ethernet0`.
    name: &'a str,
}

impl<'a> Device<'a> {
    fn of(name: &'a str) -> Self {
        let (controller, unit) = name.split_once(':').unwrap_or((name, ""));
        let kind = controller.trim_end_matches(|digit: char| digit.is_ascii_digit());
        Self { kind, bus: controller[kind.len()..].parse().unwrap_or(0), unit: unit.parse().ok(), name }
    }

    fn not_imported(&self, remark: &str) -> Warning {
        Warning::not_imported(format_args!("the device {}{remark}", quoted(self.name)))
    }
}

fn devices(entries: &Dictionary) -> Result<Vec<Device<'_>>, String> {
    let mut devices = Vec::new();
    for key in entries.keys() {
        if let Some(name) = key.strip_suffix(".present").filter(|name| !name.contains('.'))
            && entries.flag(key)? == Some(true)
        {
            devices.push(Device::of(name));
        }
    }
    if devices.len() > DEVICES_MAX {
        return Err(format!("it has more than {DEVICES_MAX} devices"));
    }
    devices.sort_unstable();
    Ok(devices)
}

/// The controller of a drive, if that is present.
fn controller(entries: &Dictionary, drive: &Device<'_>) -> Result<Option<Controller>, String> {
    let key = |option: &str| format!("{}{}.{option}", drive.kind, drive.bus);
    // The IDE controller is part of the chipset.
    if !entries.flag(&key("present"))?.unwrap_or(drive.kind == "ide") {
        return Ok(None);
    }
    Ok(Some(match (drive.kind, entries.word(&key("virtualdev")).as_str()) {
        ("ide", _) => Controller::Ide,
        ("sata", _) => Controller::Sata,
        ("nvme", _) => Controller::Nvme,
        (_, "" | "lsilogic") => Controller::LsiLogic,
        (_, "lsisas1068") => Controller::LsiSas,
        (_, "buslogic") => Controller::BusLogic,
        (_, "pvscsi") => Controller::Pvscsi,
        _ => return Err(entries.invalid(&key("virtualdev"), "lsilogic, lsisas1068, buslogic or pvscsi")),
    }))
}

fn medium(path: &DatastorePath, entries: &Dictionary, drive: &Device<'_>) -> Result<Medium, String> {
    let key = |option: &str| format!("{}.{option}", drive.name);
    let rejected = |reason: &str| format!("the drive {}: {reason}", quoted(drive.name));
    let file = entries.text(&key("filename"));
    if entries.word(&key("devicetype")).contains("cdrom") {
        return Ok(Medium::Cdrom);
    }
    if !file.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("vmdk")) {
        return Err(rejected(&format!("{} is not a virtual disk; detach it from the VM", quoted(&file))));
    }
    if !matches!(entries.word(&key("mode")).as_str(), "" | "persistent" | "independent-persistent") {
        return Err(rejected(
            "it is not persistent, so a shutdown would discard its writes; change its mode",
        ));
    }
    let shared_bus = entries.word(&format!("{}{}.sharedbus", drive.kind, drive.bus));
    if entries.word(&key("sharing")) == "multi-writer" || !matches!(shared_bus.as_str(), "" | "none") {
        return Err(rejected("other VMs may write to it; turn its sharing off, or detach it from the VM"));
    }
    let file = path.resolve(&file).map_err(|reason| rejected(&reason))?;
    Ok(Medium::Image { file: file.to_string(), bytes: None })
}

fn nic(entries: &Dictionary, name: &str) -> Result<Nic, String> {
    let text = |option: &str| Some(entries.text(&format!("{name}.{option}"))).filter(|text| !text.is_empty());
    let is_static = entries.word(&format!("{name}.addresstype")) == "static";
    Ok(Nic {
        model: text("virtualdev").unwrap_or_else(|| "vlance".to_owned()),
        mac: if is_static { text("address") } else { text("generatedaddress").or_else(|| text("address")) },
        // The port group of a distributed switch has only an ID here.
        network: ["networkname", "dvs.portgroupid", "opaquenetwork.id"]
            .into_iter()
            .find_map(text)
            .unwrap_or_default(),
        is_disconnected: entries.flag(&format!("{name}.startconnected"))? == Some(false),
    })
}

/// The order that `bios.bootOrder` and `bios.hddOrder` give. One that was set in the firmware's menu is not in this file.
fn boot_order(
    entries: &Dictionary,
    drives: &[Drive],
    drive_names: &[&str],
    nic_names: &[&str],
) -> Vec<BootDevice> {
    let (classes, first_disks) = (entries.word("bios.bootorder"), entries.word("bios.hddorder"));
    if classes.is_empty() && first_disks.is_empty() {
        return Vec::new();
    }
    let index = |names: &[&str], name: &str| names.iter().position(|other| *other == name.trim());
    let of_class = |is_cdrom: bool| {
        (0..drives.len()).filter(move |at| (drives[*at].medium == Medium::Cdrom) == is_cdrom)
    };
    let first_disks = first_disks.split(',').take(DEVICES_MAX).filter_map(|name| index(drive_names, name));
    let disks: Vec<_> = first_disks.chain(of_class(false)).map(BootDevice::Drive).collect();
    let mut order = Vec::new();
    for class in classes.split(',').take(nic_names.len() + 3).chain(["hdd"]) {
        let devices = match class.trim() {
            "hdd" => disks.clone(),
            "cdrom" => of_class(true).map(BootDevice::Drive).collect(),
            name => index(nic_names, name).map(BootDevice::Nic).into_iter().collect(),
        };
        for device in devices {
            if !order.contains(&device) {
                order.push(device);
            }
        }
    }
    order
}
