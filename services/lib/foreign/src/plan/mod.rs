//! The one mapping from a [`ForeignVm`] to the configuration of a new VM.
//!
//! The guest keeps the devices that it has drivers for wherever QEMU emulates them. Every other change gets a warning.

mod drives;
mod nics;
mod os;
#[cfg(test)]
mod tests;

use quorate_formats::{
    guest::{
        keys::{self, KeyError},
        state_disk::EFI,
        text_limits::DESCRIPTION_MAX,
    },
    settings::excerpt,
};

pub use self::nics::PlannedNic;
use crate::{BootDevice, Firmware, ForeignVm, Medium, Warning, WarningKind};

/// The longest name that the mapping produces: one DNS label.
const NAME_MAX: usize = 63;
/// The most serial ports of a VM.
const SERIAL_PORTS_MAX: u32 = 4;

/// The configuration for a foreign VM, without the choice of storages and bridges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Every key except those of disks and NICs, with its validated value.
    pub settings: Vec<(String, String)>,
    /// The disks.
    pub disks: Vec<PlannedDisk>,
    /// The NICs.
    pub nics: Vec<PlannedNic>,
    /// The warnings of the reader and of the mapping.
    pub warnings: Vec<Warning>,
}

/// A disk that needs a new volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedDisk {
    /// Its key, such as `sata0`.
    pub key: String,
    /// Its content.
    pub content: DiskContent,
}

/// The initial content of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskContent {
    /// A copy of a [`Medium::Image`].
    Image {
        /// The name of its file in the source.
        file: String,
        /// The size of the disk, if the source states it.
        bytes: Option<u64>,
    },
    /// Zeroes.
    Blank {
        /// The size of the disk.
        bytes: u64,
    },
    /// The default UEFI variables.
    EfiVariables {
        /// Whether they enable Secure Boot.
        has_keys: bool,
    },
}

/// A foreign VM that cannot run here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// A value is out of range.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// It has more devices of one kind than a VM can have.
    #[error("it has more {0} than a VM can have; remove some at the source")]
    TooMany(&'static str),
    /// It is not a PC.
    #[error("its operating system '{}' is for ARM; only x86 guests can be imported", excerpt(.0))]
    Architecture(String),
}

impl DiskContent {
    /// The value of a key that allocates the volume. For an image it is `STORAGE:0`, to which the caller adds `import-from`.
    #[must_use]
    pub fn new_volume(&self, storage: &str, format: Option<&str>) -> String {
        let volume = match self {
            Self::Image { .. } => "0".to_owned(),
            Self::Blank { bytes } => {
                let thousandths = (u128::from(*bytes) * 1000).div_ceil(1 << 30).max(1);
                format!("{}.{:03}", thousandths / 1000, thousandths % 1000)
            }
            Self::EfiVariables { has_keys } => {
                format!("1,efitype=4m,pre-enrolled-keys={}", u8::from(*has_keys))
            }
        };
        let format = format.map(|format| format!(",format={format}")).unwrap_or_default();
        format!("{storage}:{volume}{format}")
    }
}

impl Plan {
    /// Maps a VM.
    ///
    /// # Errors
    /// [`PlanError`].
    pub fn of(vm: &ForeignVm) -> Result<Self, PlanError> {
        if os::is_arm(&vm.os) {
            return Err(PlanError::Architecture(vm.os.clone()));
        }
        let mut plan = Self::default();
        let ostype = os::ostype(&vm.os);
        plan.add_texts(vm);
        plan.set("ostype", ostype);
        plan.add_resources(vm);
        plan.add_firmware(vm.firmware);
        let drives = plan.add_drives(vm, ostype)?;
        plan.add_nics(&vm.nics)?;
        plan.add_boot_order(vm, &drives);
        plan.add_serial_ports(vm.serial_ports);
        if let Some(uuid) = &vm.uuid {
            plan.set("smbios1", &format!("uuid={}", uuid.replace(',', "")));
        }
        plan.settings.iter().try_for_each(|(key, value)| keys::check(key, value))?;
        plan.warnings.extend(vm.warnings.iter().cloned());
        Ok(plan)
    }

    fn set(&mut self, key: &str, value: &str) {
        self.settings.push((key.to_owned(), value.to_owned()));
    }

    fn warn(&mut self, kind: WarningKind, key: &str, message: impl Into<String>) {
        self.warnings.push(Warning { kind, key: key.to_owned(), message: message.into() });
    }

    fn add_texts(&mut self, vm: &ForeignVm) {
        let name = dns_name(&vm.name);
        if name != vm.name {
            let outcome =
                if name.is_empty() { "the VM has none".to_owned() } else { format!("it is '{name}'") };
            let message = format!("the name '{}' is not a DNS name, so {outcome}", excerpt(&vm.name));
            self.warn(WarningKind::Changed, "name", message);
        }
        if !name.is_empty() {
            self.set("name", &name);
        }
        let description = vm.description.replace(|letter: char| letter.is_control() && letter != '\n', " ");
        let description = description.trim();
        if description.len() > DESCRIPTION_MAX {
            let message = format!("the notes are cut after {DESCRIPTION_MAX} bytes");
            self.warn(WarningKind::Changed, "description", message);
        }
        if !description.is_empty() {
            self.set("description", &description[..description.floor_char_boundary(DESCRIPTION_MAX)]);
        }
    }

    fn add_resources(&mut self, vm: &ForeignVm) {
        let cpus = vm.cpus.unwrap_or(1);
        // Desktop editions of Windows use only two sockets, so the default is one.
        let cores =
            vm.cores_per_socket.filter(|cores| *cores > 0 && cpus.is_multiple_of(*cores)).unwrap_or(cpus);
        self.set("cores", &cores.to_string());
        self.set("sockets", &cpus.checked_div(cores).unwrap_or(1).to_string());
        match vm.memory_mib {
            Some(mib) => self.set("memory", &mib.to_string()),
            None => {
                self.warn(WarningKind::Changed, "memory", "no memory size is stated, so the default applies")
            }
        }
    }

    fn add_firmware(&mut self, firmware: Firmware) {
        if firmware == Firmware::Bios {
            return;
        }
        let has_keys = firmware == Firmware::SecureBoot;
        self.set("bios", "ovmf");
        // Secure Boot needs the system management mode of this chipset.
        if has_keys {
            self.set("machine", "q35");
        }
        self.disks.push(PlannedDisk { key: EFI.to_owned(), content: DiskContent::EfiVariables { has_keys } });
        let message = "the UEFI variables are not imported; if the guest does not boot, add its boot entry in the firmware's menu";
        self.warn(WarningKind::EfiStateLost, "bios", message);
    }

    /// The stated order, then the other disks, then the other CD drives. `drives` has each drive's index and key.
    fn add_boot_order(&mut self, vm: &ForeignVm, drives: &[(usize, String)]) {
        let key_of = |device: &BootDevice| match *device {
            BootDevice::Drive(wanted) => {
                drives.iter().find(|(index, _)| *index == wanted).map(|(_, key)| key)
            }
            BootDevice::Nic(index) => self.nics.get(index).map(|nic| &nic.key),
        };
        let mut order = Vec::<&str>::new();
        for key in vm.boot_order.iter().filter_map(key_of).chain(drives.iter().map(|(_, key)| key)) {
            if !order.contains(&key.as_str()) {
                order.push(key);
            }
        }
        let order = order.join(";");
        if !order.is_empty() {
            self.set("boot", &format!("order={order}"));
        }
    }

    fn add_serial_ports(&mut self, count: u32) {
        for number in 0..count.min(SERIAL_PORTS_MAX) {
            self.set(&format!("serial{number}"), "socket");
        }
        if count > SERIAL_PORTS_MAX {
            self.warnings.push(Warning::not_imported("each serial port after the fourth"));
        }
    }
}

/// The content of a drive's volume; `None` for a CD drive.
fn content_of(medium: &Medium) -> Option<DiskContent> {
    match medium {
        Medium::Image { file, bytes } => Some(DiskContent::Image { file: file.clone(), bytes: *bytes }),
        Medium::Blank { bytes } => Some(DiskContent::Blank { bytes: *bytes }),
        Medium::Cdrom => None,
    }
}

/// The name itself if it is valid, or else its runs of letters and digits, joined by hyphens.
fn dns_name(name: &str) -> String {
    if name == name.trim() && keys::check("name", name).is_ok() {
        return name.to_owned();
    }
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut joined = words.take(NAME_MAX).collect::<Vec<_>>().join("-");
    joined.truncate(NAME_MAX);
    joined.trim_end_matches('-').to_owned()
}
