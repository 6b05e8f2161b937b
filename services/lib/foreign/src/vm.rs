//! The description of a VM of another hypervisor. Every reader produces it, and [`crate::Plan`] maps it.

/// A foreign VM. Its texts are untrusted: the mapping validates each one that it uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignVm {
    /// The display name; empty if it has none.
    pub name: String,
    /// Its notes.
    pub description: String,
    /// The source's name of the guest OS, in any case, such as `windows2019srv-64`, `windows2019srv_64Guest` or `Ubuntu_64`.
    pub os: String,
    /// The number of virtual CPUs in all sockets.
    pub cpus: Option<u32>,
    /// The number of cores in each socket.
    pub cores_per_socket: Option<u32>,
    /// Its memory.
    pub memory_mib: Option<u64>,
    /// Its firmware.
    pub firmware: Firmware,
    /// The SMBIOS UUID, as 8-4-4-4-12 hex digits. Only a VM that moves keeps it; an appliance has none.
    pub uuid: Option<String>,
    /// Its disks and CD drives.
    pub drives: Vec<Drive>,
    /// Its NICs, in the order in which the guest finds them.
    pub nics: Vec<Nic>,
    /// The number of its serial ports.
    pub serial_ports: u32,
    /// The devices that the firmware tries first. The other drives follow in the order of their addresses.
    pub boot_order: Vec<BootDevice>,
    /// What the reader found and this description cannot express.
    pub warnings: Vec<Warning>,
}

/// The firmware of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Firmware {
    /// A PC BIOS.
    #[default]
    Bios,
    /// UEFI without Secure Boot.
    Uefi,
    /// UEFI with Secure Boot.
    SecureBoot,
}

/// The model of a disk controller, which determines the driver that the guest boots with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Controller {
    /// IDE.
    Ide,
    /// LSI Logic Parallel, or a SCSI controller of an unknown model.
    LsiLogic,
    /// LSI Logic SAS.
    LsiSas,
    /// `BusLogic`.
    BusLogic,
    /// The paravirtual SCSI controller of `VMware`.
    Pvscsi,
    /// `virtio-scsi`.
    VirtioScsi,
    /// `virtio-blk`.
    VirtioBlock,
    /// AHCI.
    Sata,
    /// `NVMe`.
    Nvme,
}

/// A disk or a CD drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drive {
    /// The model of its controller.
    pub controller: Controller,
    /// The number of the controller among those of its kind. For IDE, it is the channel.
    pub bus: u32,
    /// Its address on the controller.
    pub unit: u32,
    /// Its content.
    pub medium: Medium,
}

/// The content of a drive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Medium {
    /// A disk with data.
    Image {
        /// The name of its file in the source. The reader's caller resolves it.
        file: String,
        /// The size of the disk, if the description states it.
        bytes: Option<u64>,
    },
    /// A disk that starts empty.
    Blank {
        /// Its size.
        bytes: u64,
    },
    /// A CD drive. It arrives without a disc.
    Cdrom,
}

/// A NIC.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nic {
    /// The source's name of the model, in any case, such as `VmxNet3`, `e1000e` or `vlance`.
    pub model: String,
    /// The MAC address, with or without separators.
    pub mac: Option<String>,
    /// The name of the network that it was connected to.
    pub network: String,
    /// Whether its cable is unplugged.
    pub is_disconnected: bool,
}

/// An entry of the boot order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootDevice {
    /// An index into [`ForeignVm::drives`].
    Drive(usize),
    /// An index into [`ForeignVm::nics`].
    Nic(usize),
}

/// Something that an import does not carry over, or changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Its class.
    pub kind: WarningKind,
    /// The key of the new configuration that it concerns; empty if there is none.
    pub key: String,
    /// A sentence without a final period, which names the object and, where there is one, the remedy.
    pub message: String,
}

/// The class of a [`Warning`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WarningKind {
    /// A CD drive arrives empty.
    CdromImageIgnored,
    /// The UEFI variables are not imported.
    EfiStateLost,
    /// An `NVMe` disk is attached to another controller.
    NvmeUnsupported,
    /// A device is replaced by one of another model, or a value by another.
    Changed,
    /// A device or a setting is left behind.
    NotImported,
}

impl WarningKind {
    /// Its name in the API. The first three are those of Proxmox VE's `import-metadata`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CdromImageIgnored => "cdrom-image-ignored",
            Self::EfiStateLost => "efi-state-lost",
            Self::NvmeUnsupported => "nvme-unsupported",
            Self::Changed => "changed",
            Self::NotImported => "not-imported",
        }
    }
}

impl Warning {
    /// A warning that concerns no key.
    #[must_use]
    pub fn new(kind: WarningKind, message: impl Into<String>) -> Self {
        Self { kind, key: String::new(), message: message.into() }
    }

    /// The warning that `what`, such as "the sound card", is left behind.
    #[must_use]
    pub fn not_imported(what: impl std::fmt::Display) -> Self {
        Self::new(WarningKind::NotImported, format!("{what} is not imported"))
    }
}
