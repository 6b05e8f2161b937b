//! The options in the property strings of a VM's keys.

use super::{
    policy::Access::{User, UserText},
    schema::{
        Schema, SectionSchema,
        Values::{self, Any, Boolean, Decimal, False, Form, Integer, Letters, OneOf, Other, Range, True},
        ignored, implemented, lenient, rejected, strict,
    },
};
use crate::guest::values::{self, MachineType, UsbDevice};

pub(super) const NAME: Values = Form("a name", values::is_name);
pub(super) const UUID: Values = Form("a UUID", values::is_uuid);

pub(super) static IPCONFIG: Schema = strict(&[
    implemented("ip", Any, "dhcp or ADDRESS/BITS, for the NIC of the same number").open(UserText),
    implemented("ip6", Any, "dhcp, auto or ADDRESS/BITS").open(UserText),
    implemented("gw gw6", Any, "the default gateway of a static address").open(UserText),
]);

pub(super) static CICUSTOM: Schema = strict(&[implemented(
    "user network meta vendor",
    Form("STORAGE:snippets/NAME", |text| crate::guest::volume::snippet(text).is_some()),
    "replaces that file of the cloud-init drive",
)
.open(UserText)]);

pub(super) static STARTUP: Schema = lenient(&[
    implemented("order", Integer, "position in the start order").open(User),
    implemented("up down", Integer, "seconds to wait after the start, and for the shutdown").open(User),
]);

pub(super) static EFI_DISK: Schema = strict(&[
    implemented("file", Any, "a volume, or STORAGE:1 for a new one").open(UserText),
    implemented("volume", Any, "a volume, or STORAGE:1 for a new one"),
    implemented("format", OneOf("raw qcow2"), "the format of a new volume; must match an existing one")
        .open(User),
    implemented(
        "efitype",
        OneOf("2m 4m"),
        "the firmware build; a new disk gets 4m, and a line without it means 2m; Secure Boot needs 4m",
    )
    .open(User)
    .initial("4m"),
    implemented(
        "pre-enrolled-keys",
        Boolean,
        "a new 4m volume has Secure Boot on, with Debian's and Microsoft's keys",
    )
    .open(User),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented("size ms-cert", Any, "stored and shown").open(User),
]);

pub(super) static TPM_STATE: Schema = strict(&[
    implemented("file", Any, "a raw volume, or STORAGE:1 for a new one").open(UserText),
    implemented("volume", Any, "a raw volume, or STORAGE:1 for a new one"),
    implemented("format", OneOf("raw"), "the default").open(User),
    rejected("format", Other, "the VM would have no TPM, since swtpm reads only raw volumes").open(User),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented(
        "version",
        OneOf("v1.2 v2.0"),
        "a new volume gets v2.0, and a line without it means v1.2; it cannot be changed later",
    )
    .open(User)
    .initial("v2.0"),
    implemented("size", Any, "stored and shown").open(User),
]);

pub(super) static MACHINE: Schema = strict(&[
    implemented(
        "type",
        Form("pc, q35, pc-i440fx-X.Y or pc-q35-X.Y", |text| MachineType::parse(text).is_some()),
        "the chipset and its version, which may end in +pveN",
    )
    .open(User),
    implemented("viommu", OneOf("intel virtio"), "an IOMMU in the VM; intel needs q35").open(User),
    implemented("aw-bits", Range(32, 64), "the address width of that IOMMU").open(User),
    implemented("enable-s3 enable-s4", Boolean, "sleep states; off by default from version 9.2+pve1")
        .open(User),
]);

pub(super) static SMBIOS: Schema = strict(&[
    implemented("uuid", UUID, "the system UUID").open(User),
    implemented("manufacturer product version serial sku family", Any, "the system's SMBIOS strings")
        .open(UserText),
    implemented("base64", Boolean, "the strings are Base64-encoded").open(User),
]);

pub(super) static BOOT: Schema = strict(&[
    implemented("order", Any, "the drives, NICs and host devices to boot from").open(User),
    implemented("legacy", Letters("acdn"), "disk (c), CD-ROM (d) and network (n); the default is cdn")
        .open(User),
    ignored("legacy", Other, "the default order applies; name devices as order=scsi0;net0").open(User),
]);

const HV_VENDOR_ID: Values = Form("1 to 12 letters and digits", |text| {
    (1..=12).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
});

pub(super) static CPU: Schema = strict(&[
    implemented("cputype", NAME, "a model of QEMU, x86-64-v2 to x86-64-v4, or custom-NAME").open(User),
    implemented(
        "flags",
        Form(
            "a list such as +aes;-pcid of aes, amd-no-ssb, amd-ssbd, hv-evmcs, hv-tlbflush, ibpb, md-clear, \
             nested-virt, pcid, pdpe1gb, spec-ctrl, ssbd and virt-ssbd",
            values::are_vm_cpu_flags,
        ),
        "added to the model, or removed from it",
    )
    .open(User),
    implemented("hidden", Boolean, "hides KVM from the VM").open(User),
    implemented("hv-vendor-id", HV_VENDOR_ID, "the Hyper-V vendor that Windows sees").open(User),
    implemented("level", Integer, "the highest CPUID leaf").open(User),
    implemented("phys-bits", OneOf("host"), "the host's physical address width").open(User),
    implemented("phys-bits guest-phys-bits", Range(32, 64), "the physical address width").open(User),
    ignored("reported-model", Any, "it applies only to a custom model").open(User),
]);

/// `virtual-guest/cpu-models.conf`. A VM whose model has a rejected setting does not start.
pub static CPU_MODELS: SectionSchema = SectionSchema {
    path: "virtual-guest/cpu-models.conf",
    disabled_by: None,
    types: &[implemented("cpu-model", Any, "the model that 'cpu: custom-NAME' selects")],
    keys: strict(&[
        implemented("reported-model", NAME, "the model that it is based on; the default is kvm64"),
        implemented("flags", Form("a list such as +avx;-pcid", values::are_cpu_flags), "any flags of QEMU"),
        implemented("hidden", Boolean, "as in a VM's cpu, which overrides it"),
        implemented("hv-vendor-id", HV_VENDOR_ID, "likewise"),
        implemented("level", Integer, "likewise"),
        implemented("phys-bits", OneOf("host"), "likewise"),
        implemented("phys-bits guest-phys-bits", Range(32, 64), "likewise"),
    ]),
};

pub(super) static NUMA: Schema = strict(&[
    implemented(
        "cpus",
        Form("a list such as 0;4-7", |text| values::numa_members(text).is_some()),
        "the node's CPUs",
    )
    .open(User),
    implemented(
        "hostnodes",
        Form("a list such as 0;4-7", |text| values::numa_members(text).is_some()),
        "the host's nodes that provide its memory",
    )
    .open(User),
    implemented("memory", Integer, "MiB; the nodes must add up to the VM's memory").open(User),
    implemented("policy", OneOf("preferred bind interleave"), "required with hostnodes").open(User),
]);

pub(super) static MEMORY: Schema = strict(&[implemented("current", Integer, "MiB").open(User)]);

pub(super) static DRIVE: Schema = strict(&[
    implemented(
        "file volume",
        Any,
        "a volume, STORAGE:GIB for a new one, STORAGE:cloudinit, a path of the host, or none",
    ).open(UserText),
    implemented("media", OneOf("disk cdrom"), "the kind of drive").open(User),
    implemented("format", OneOf("raw qcow2"), "the format of a new volume; must match an existing one").open(User),
    implemented("size", Any, "stored and shown").open(User),
    implemented(
        "cache",
        OneOf("none writeback writethrough directsync unsafe"),
        "host cache and write cache",
    ).open(User),
    implemented(
        "aio",
        OneOf("threads native io_uring"),
        "the default is io_uring for local files, native for block devices, and otherwise threads; native needs direct I/O, else threads are used",
    ).open(User),
    implemented("discard", OneOf("on ignore"), "passes discards to the volume").open(User),
    implemented("ro", Boolean, "read-only").open(User),
    implemented("backup", Boolean, "0 excludes the disk from backups").open(User),
    implemented("shared", Boolean, "migration does not copy the volume").open(User),
    implemented("snapshot", Boolean, "writes are discarded when the VM stops").open(User),
    implemented("iothread", Boolean, "a thread for the disk's I/O; virtio and virtio-scsi-single only").open(User),
    implemented("queues", Range(1, 1024), "the controller's queues; virtio-scsi-single only").open(User),
    implemented("ssd", Boolean, "the VM sees a disk that does not rotate; not on virtio").open(User),
    implemented("detect_zeroes", Boolean, "writes of zeroes are optimized; on by default").open(User),
    implemented("scsiblock", False, "off").open(User),
    implemented("replicate", Boolean, "replication jobs copy the volume; on by default").open(User),
    ignored("cyls heads secs trans", Any, "QEMU chooses the geometry").open(User),
    implemented("werror", OneOf("enospc ignore report stop"), "the response to a failed write").open(User),
    implemented("rerror", OneOf("ignore report stop"), "the response to a failed read").open(User),
    implemented("serial", Form("up to 36 URL-encoded bytes", values::is_label::<36>), "the serial number; only SCSI shows more than 20").open(User),
    implemented("model", Form("up to 40 URL-encoded bytes", values::is_label::<40>), "IDE and SATA only").open(User),
    implemented("vendor", Form("up to 8 bytes", values::is_label::<8>), "SCSI only").open(User),
    implemented("product", Form("up to 16 bytes", values::is_label::<16>), "SCSI only").open(User),
    implemented("wwn", Form("0x and 16 hex digits", values::is_wwn), "the world wide name; not on virtio").open(User),
    rejected("scsiblock", True, "SCSI commands would not be passed through"),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented(
        "mbps mbps_rd mbps_wr mbps_max mbps_rd_max mbps_wr_max",
        Decimal,
        "limit and burst rate in MiB/s",
    ).open(User),
    implemented(
        "iops iops_rd iops_wr iops_max iops_rd_max iops_wr_max",
        Integer,
        "the same in operations per second",
    ).open(User),
    implemented("bps bps_rd bps_wr", Integer, "the limit in bytes per second").open(User),
    implemented(
        "bps_max_length bps_rd_max_length bps_wr_max_length bps_rd_length bps_wr_length iops_max_length \
         iops_rd_max_length iops_wr_max_length iops_rd_length iops_wr_length",
        Integer,
        "the length of a burst in seconds",
    ).open(User),
]);

const MODELS: &str = "virtio e1000 e1000e rtl8139 vmxnet3 ne2k_pci e1000-82540em e1000-82544gc e1000-82545em i82551 \
                      i82557b i82559er ne2k_isa pcnet";

pub(super) static NIC: Schema = strict(&[
    implemented("model", OneOf(MODELS), "the NIC model").open(User),
    implemented(MODELS, Any, "the model with its MAC address").open(User),
    implemented("macaddr", Any, "the MAC address").open(User),
    implemented("bridge", Any, "the host's bridge; without one, user-mode networking").open(User),
    implemented("firewall", Boolean, "filters the NIC's traffic").open(User),
    implemented("tag", Range(1, 4094), "the VLAN of untagged frames").open(User),
    implemented(
        "trunks",
        Form("VLANs such as 10;20-30", |text| values::vlans(text).is_some()),
        "the VLANs of tagged frames; needs a VLAN-aware bridge",
    )
    .open(User),
    implemented("link_down", Boolean, "the NIC has no carrier and passes no traffic").open(User),
    implemented("rate", Decimal, "the limit for each direction in MiB/s; 0 is none").open(User),
    implemented("queues", Range(0, 64), "the number of queues; virtio only").open(User),
    implemented("mtu", OneOf("1"), "the bridge's MTU, which is the default").open(User),
    implemented("mtu", Range(576, 65_520), "the MTU announced to the VM, at most the bridge's; virtio only")
        .open(User),
    ignored("host-tunnel", Any, "QEMU's default for tunnel offloads applies").open(User),
]);

pub(super) static VGA: Schema = strict(&[
    implemented(
        "type",
        OneOf("std cirrus vmware qxl virtio"),
        "the graphics adapter, with VNC on a Unix socket",
    )
    .open(User),
    implemented("type", OneOf("qxl2 qxl3 qxl4"), "qxl for that many monitors, of which VNC shows the first")
        .open(User),
    rejected("type", OneOf("virtio-gl"), "the VM would have no 3D acceleration; use 'vga: virtio'")
        .open(User),
    implemented("type", OneOf("none serial0 serial1 serial2 serial3"), "no graphics adapter").open(User),
    implemented("memory", Range(4, 512), "MiB").open(User),
    ignored("clipboard", Any, "VNC has no clipboard").open(User),
]);

pub(super) static HOST_PCI: Schema = strict(&[
    implemented(
        "host",
        Form("addresses such as 01:00.0;02:00", |text| values::pci_addresses(text).is_some()),
        "the host's device; without a function, all of its functions",
    ),
    implemented("pcie", Boolean, "attaches it as PCI Express; needs q35"),
    implemented("rombar", Boolean, "0 hides its ROM"),
    implemented("romfile", NAME, "a ROM in /usr/share/kvm"),
    implemented("x-vga", Boolean, "the primary GPU: hides KVM, and vga defaults to none"),
    implemented("driver", OneOf("vfio keep"), "keep: the device is not bound to vfio-pci"),
    implemented(
        "vendor-id device-id sub-vendor-id sub-device-id",
        Form("four hex digits", |text| values::device_id(text).is_some()),
        "the IDs that the VM sees",
    ),
    implemented("legacy-igd", False, "the default"),
    rejected("legacy-igd", True, "the GPU would not be in legacy mode"),
    rejected("mapping", Any, "resource mappings are not read; name the device with host="),
    rejected("mdev", Any, "the VM would get the whole device instead of a mediated one"),
]);

pub(super) static USB: Schema = strict(&[
    implemented(
        "host",
        Form("VENDOR:PRODUCT or BUS-PORT", |text| UsbDevice::parse(text).is_some()),
        "the host's device",
    ),
    ignored("host", OneOf("spice"), "there is no SPICE, so the VM has no port for a redirected device"),
    implemented("usb3", Boolean, "uses an xHCI controller, as current Linux and Windows VMs always do"),
    rejected("mapping", Any, "resource mappings are not read; name the device with host="),
]);

pub(super) static WATCHDOG: Schema = strict(&[
    implemented("model", OneOf("i6300esb ib700"), "the device").open(User),
    implemented("action", OneOf("reset shutdown poweroff pause debug none"), "what happens when it expires")
        .open(User),
]);

pub(super) static RNG: Schema = strict(&[
    implemented("source", OneOf("/dev/urandom /dev/random"), "the host's source of entropy").open(User),
    implemented("source", OneOf("/dev/hwrng"), "the host's hardware generator"),
    implemented("max_bytes", Integer, "bytes per period; the default is 1024, and 0 is no limit").open(User),
    implemented("period", Range(1, 4_294_967_295), "milliseconds; the default is 1000").open(User),
]);

pub(super) static AUDIO: Schema = strict(&[
    implemented("device", OneOf("ich9-intel-hda intel-hda AC97"), "the sound card").open(User),
    implemented("driver", OneOf("none"), "its output is discarded").open(User),
    ignored("driver", OneOf("spice"), "there is no SPICE, so the sound card's output is discarded")
        .open(User),
]);

pub(super) static AGENT: Schema = lenient(&[
    implemented(
        "enabled",
        Boolean,
        "a port for the guest agent, which shutdown, backup and snapshot then use",
    )
    .open(User),
    implemented("type", OneOf("virtio isa"), "the kind of port").open(User),
    implemented("freeze-fs freeze-fs-on-backup guest-fsfreeze", Boolean, "0: file systems are not frozen")
        .open(User),
    implemented("fstrim_cloned_disks", False, "the default").open(User),
    implemented("fstrim_cloned_disks", True, "trims after a live move or migration of disks").open(User),
]);

pub(super) static VIRTIOFS: Schema = strict(&[
    implemented(
        "dirid",
        Form("a name of up to 36 bytes", |text| text.len() <= 36 && values::is_name(text)),
        "an entry of mapping/directory.cfg, and the tag that the VM mounts",
    ),
    implemented("cache", OneOf("auto always metadata never"), "what the VM caches; the default is auto"),
    implemented("direct-io", Boolean, "passes O_DIRECT on to the host"),
    implemented("expose-xattr expose-acl", Boolean, "extended attributes, and with them POSIX ACLs"),
]);
