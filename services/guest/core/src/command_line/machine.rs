//! The machine type and its version, the clock and the SMBIOS data.

use data_encoding::{BASE64, BASE64_NOPAD};
use quorate_formats::{
    guest::{VmConfig, keys::KeyError, values::MachineType},
    version::major_minor,
};

use super::{LaunchContext, Line, Options, Vm, devices, is_on, options_of};

/// The newest `+pveN` revision of each version that has one.
const REVISIONS: [((u32, u32), u32); 3] = [((4, 1), 2), ((9, 2), 1), ((10, 0), 1)];

/// A machine type with its version resolved.
#[derive(Debug, Clone, Copy, derive_more::Display)]
#[display("{}+pve{revision}", self.qemu_name())]
pub(super) struct Machine {
    pub(super) is_q35: bool,
    version: (u32, u32),
    revision: u32,
}

impl Machine {
    pub(super) fn of(config: &VmConfig, context: &LaunchContext) -> Result<Self, KeyError> {
        let kind = match &context.resumed {
            Some(resumed) => MachineType::parse(&resumed.machine)
                .ok_or_else(|| KeyError::new("runningmachine", "invalid machine type"))?,
            None => configured(config),
        };
        Ok(match kind.version {
            Some(version) => Self { is_q35: kind.is_q35, version, revision: kind.revision.unwrap_or(0) },
            // Windows takes a new version for new hardware. Proxmox VE has pinned it at creation since 9.1, and at 5.1 before.
            None if windows_version(config) > 0 => {
                let version = creation_version(config).filter(|version| *version >= (9, 1)).unwrap_or((5, 1));
                Self { is_q35: kind.is_q35, version, revision: 0 }
            }
            None => Self::newest(kind.is_q35, context.host.qemu_version),
        })
    }

    fn newest(is_q35: bool, version: (u32, u32)) -> Self {
        let revision =
            REVISIONS.iter().find(|(known, _)| *known == version).map_or(0, |(_, revision)| *revision);
        Self { is_q35, version, revision }
    }

    pub(super) fn is_at_least(self, major: u32, minor: u32, revision: u32) -> bool {
        (self.version, self.revision) >= ((major, minor), revision)
    }

    fn qemu_name(self) -> String {
        format!("pc-{}-{}.{}", if self.is_q35 { "q35" } else { "i440fx" }, self.version.0, self.version.1)
    }
}

/// The machine type of a configuration; `pc` if it is missing or invalid.
#[must_use]
pub fn configured(config: &VmConfig) -> MachineType {
    let kind = options_of(config, "machine", "type").get("type").and_then(MachineType::parse);
    kind.unwrap_or(MachineType { is_q35: false, version: None, revision: None })
}

/// Pins a Windows VM without a machine version to the newest one of this QEMU.
pub fn pin_for_windows(config: &mut VmConfig, qemu_version: (u32, u32)) {
    let kind = configured(config);
    if windows_version(config) > 0 && kind.version.is_none() {
        let mut options = options_of(config, "machine", "type");
        options.take("type");
        config.set("machine", &options.print_after(Machine::newest(kind.is_q35, qemu_version)));
    }
}

/// The Windows version of `ostype`; 0 for other systems.
pub(super) fn windows_version(config: &VmConfig) -> u32 {
    match config.get("ostype").unwrap_or_default() {
        "wxp" | "w2k" | "w2k3" => 5,
        "w2k8" | "wvista" => 6,
        other => other.strip_prefix("win").and_then(|number| number.parse().ok()).unwrap_or(0),
    }
}

fn creation_version(config: &VmConfig) -> Option<(u32, u32)> {
    major_minor(options_of(config, "meta", "ctime").get("creation-qemu")?)
}

pub(super) fn add(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    line.add("kvm", "-accel", if vm.uses_kvm() { "kvm" } else { "tcg" });
    line.add("machine", "-machine", vm.machine.qemu_name());
    let is_headless = devices::adapter(vm).is_none();
    let has_serial_console = devices::display_type(vm).starts_with("serial");
    for (key, applies, option) in [
        ("acpi", !vm.flag("acpi", true), "acpi=off"),
        ("allow-ksm", !vm.flag("allow-ksm", true), "mem-merge=off"),
        ("ostype", vm.windows() >= 6 || vm.is_linux() && vm.machine.is_at_least(10, 1, 0), "hpet=off"),
        ("vga", is_headless && !vm.is_uefi(), "smm=off"),
        ("vga", has_serial_console, "graphics=off"),
    ] {
        if applies {
            line.add(key, "-machine", option);
        }
    }
    // The menu delays the boot, which is pointless where nobody can see it.
    let boot =
        Options::new("strict=on,reboot-timeout=1000").when(!is_headless || has_serial_console, "menu=on");
    line.add("boot", "-boot", boot);
    if !vm.flag("reboot", true) {
        line.flags(&["-no-reboot"]);
    }
    add_power_management(vm, line);
    add_clock(vm, line);
    add_iommu(vm, line)?;
    add_identity(vm, line)
}

fn add_power_management(vm: &Vm<'_>, line: &mut Line) {
    let (options, chip) = (vm.options("machine"), if vm.machine.is_q35 { "ICH9-LPC" } else { "PIIX4_PM" });
    for state in ["s3", "s4"] {
        let option = format!("enable-{state}");
        if !options.boolean(&option, !vm.machine.is_at_least(9, 2, 1)).unwrap_or(true) {
            line.add("machine", "-global", format!("{chip}.disable_{state}=1"));
        }
    }
    // ACPI hotplug, the default since 6.1, would rename the NICs of a Linux that was installed before.
    let is_old = configured(vm.config).version.is_none() && creation_version(vm.config) < Some((6, 1));
    if vm.machine.is_q35 && vm.is_linux() && is_old {
        line.add("machine", "-global", "ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off");
    }
}

fn add_clock(vm: &Vm<'_>, line: &mut Line) {
    let is_windows = vm.windows() > 0;
    let base = if vm.flag("localtime", is_windows) { "localtime" } else { "utc" };
    let base = vm.config.get("startdate").filter(|date| *date != "now").unwrap_or(base);
    let corrects_drift = vm.flag("tdf", is_windows && vm.flag("acpi", true));
    line.add(
        "startdate",
        "-rtc",
        Options::new(&format!("base={base}")).when(corrects_drift, "driftfix=slew"),
    );
    if vm.windows() >= 6 && vm.uses_kvm() {
        line.add("ostype", "-global", "kvm-pit.lost_tick_policy=discard");
    }
}

/// Intel's IOMMU must precede all other devices.
fn add_iommu(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    let options = vm.options("machine");
    let device = match options.get("viommu") {
        None => return Ok(()),
        // It must be on the root bus, where QEMU would give it the slot of a later device.
        Some("virtio") if vm.machine.is_q35 => "virtio-iommu-pci,bus=pcie.0,addr=0x2",
        Some("virtio") => "virtio-iommu-pci,bus=pci.0,addr=0x1d",
        Some(_) if !vm.machine.is_q35 => {
            return Err(KeyError::new("machine", "'viommu=intel' needs the type q35"));
        }
        Some(_) => {
            line.add("machine", "-machine", "kernel-irqchip=split");
            "intel-iommu,intremap=on,caching-mode=on"
        }
    };
    line.device("machine", Options::new(device).maybe("aw-bits", options.get("aw-bits")));
    Ok(())
}

fn add_identity(vm: &Vm<'_>, line: &mut Line) -> Result<(), KeyError> {
    let options = vm.options("smbios1");
    let mut table = Options::new("type=1");
    for (name, text) in options.iter().filter(|(name, _)| *name != "base64") {
        let is_encoded = name != "uuid" && is_on(&options, "base64");
        let value = if is_encoded { decode(text) } else { Some(text.to_owned()) };
        let invalid =
            || KeyError::new("smbios1", format!("'{name}' is not Base64-encoded text, as base64=1 declares"));
        table = table.set(name, value.ok_or_else(invalid)?);
    }
    if vm.config.get("smbios1").is_some() {
        line.add("smbios1", "-smbios", table);
    }
    match vm.config.get("vmgenid") {
        None | Some("0") => {}
        Some("1") => line.device("vmgenid", "vmgenid,guid=auto"),
        Some(uuid) => line.device("vmgenid", Options::new("vmgenid").set("guid", uuid)),
    }
    Ok(())
}

fn decode(text: &str) -> Option<String> {
    let bytes = BASE64.decode(text.as_bytes()).or_else(|_| BASE64_NOPAD.decode(text.as_bytes())).ok()?;
    String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}
