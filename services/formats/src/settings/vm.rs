//! The keys of `qemu-server/VMID.conf`.

use super::schema::{
    Schema, SectionSchema, Support,
    Values::{self, Any, Boolean, Decimal, False, Form, Integer, Letters, OneOf, Other, Range, True},
    ignored, implemented, lenient, options, rejected, strict,
};
use crate::guest::values::{self, MachineType, UsbDevice};

const NAME: Values = Form("a name", values::is_name);
const UUID: Values = Form("a UUID", values::is_uuid);

/// The configuration of a VM.
pub static VM: Schema = Schema {
    unknown: Support::Ignored,
    invalid: Support::Rejected,
    rows: &[
        // Identity and life cycle
        implemented("name", Any, "the name in lists and for QEMU"),
        implemented("description tags meta", Any, "stored and shown"),
        implemented(
            "ostype",
            OneOf("other l24 l26 solaris wxp w2k w2k3 w2k8 wvista win7 win8 win10 win11"),
            "selects defaults for clock, display, machine version and Hyper-V enlightenments",
        ),
        ignored("ostype", Other, "it counts as 'other'"),
        implemented("onboot", Boolean, "starts the VM after the node boots"),
        options("startup", Some("order"), &STARTUP),
        implemented("protection", Boolean, "blocks destroy and restore, but not the removal of a disk"),
        implemented("template", Boolean, "a template cannot be started"),
        implemented("lock", Any, "blocks changes"),
        implemented("migrate_speed migrate_downtime", Decimal, "limits of a live migration"),
        implemented("args", Any, "appended to QEMU's command line"),
        implemented(
            "hookscript",
            Form("STORAGE:snippets/NAME", |text| crate::guest::volume::snippet(text).is_some()),
            "a program that is called before and after each start and stop",
        ),
        implemented("autostart", False, "the default"),
        ignored("autostart", True, "use onboot"),
        implemented("freeze", Boolean, "the VM starts paused"),
        implemented("reboot", Boolean, "0: a reboot stops the VM"),
        implemented(
            "digest migrationid parent snaptime snapstate runningmachine runningcpu running-nets-host-mtu tpmsnapshot",
            Any,
            "maintained by the daemons",
        ),
        ignored("vmstate", Any, "a hibernated VM boots from its disks; its saved memory is not loaded"),
        ignored("vmstatestorage", Any, "a snapshot stores memory in the first disk"),
        // Firmware and machine
        implemented("bios", OneOf("seabios ovmf"), "BIOS or UEFI"),
        options("efidisk0", Some("file"), &EFI_DISK),
        options("tpmstate0", Some("file"), &TPM_STATE),
        implemented("arch", OneOf("x86_64"), "the default"),
        rejected("arch", Other, "the VM would get an x86-64 CPU"),
        implemented("acpi", Boolean, "0: the firmware offers no ACPI"),
        implemented("kvm", Boolean, "0, or a host without KVM, emulates the CPU"),
        options("machine", Some("type"), &MACHINE),
        options("smbios1", Some("uuid"), &SMBIOS),
        options("boot", Some("legacy"), &BOOT),
        implemented("bootdisk", Any, "the boot disk for the legacy boot order c"),
        rejected("amd-sev intel-tdx", Any, "the VM's memory would not be encrypted"),
        // CPU, memory and clock
        implemented("cores sockets", Integer, "the CPU topology"),
        implemented("smp", Integer, "the older name of sockets"),
        implemented("vcpus", Range(1, 4096), "the CPUs that are online, at most sockets times cores"),
        options("cpu", Some("cputype"), &CPU),
        implemented(
            "cpulimit",
            Form("0 to 128", |text| text.parse().is_ok_and(|cpus: f64| (0.0..=128.0).contains(&cpus))),
            "the most host CPUs that QEMU uses; 0 is no limit",
        ),
        implemented(
            "cpuunits",
            Range(1, 262_144),
            "the CPU weight among the VMs; the default is 100, and 10000 is the most that counts",
        ),
        implemented(
            "affinity",
            Form("a list such as 0,4-7", |text| values::ranges(text, ',', 0..=8191).is_some()),
            "the host CPUs on which QEMU runs",
        ),
        options("memory", Some("current"), &MEMORY),
        implemented("balloon", Integer, "the least MiB that ballooning leaves; 0 removes the device"),
        implemented("shares", Range(0, 50_000), "the weight in ballooning; 0 keeps the VM at its least"),
        implemented("numa", Boolean, "one NUMA node for each socket"),
        options("numa[8]", None, &NUMA),
        implemented("hugepages", OneOf("2 1024 any"), "the size of the host's pages in MiB; needs numa"),
        implemented("keephugepages", Boolean, "the host keeps the pages after the VM has stopped"),
        implemented("allow-ksm", Boolean, "0: the host does not merge the VM's pages"),
        implemented(
            "hotplug",
            Form("0, 1 or a list of network, disk, usb and cloudinit", values::is_hotplug),
            "what a running VM takes at once; the default is network,disk,usb, but USB devices wait for the next start",
        ),
        ignored(
            "hotplug",
            Other,
            "only disks and NICs are hot-plugged; CPUs and memory change at the next start",
        ),
        implemented("localtime tdf", Boolean, "a clock in local time, and drift correction; on for Windows"),
        implemented("startdate", OneOf("now"), "the default"),
        implemented("startdate", Form("YYYY-MM-DD[THH:MM:SS]", values::is_date), "the clock's first value"),
        // Disks and NICs
        options("ide[4] sata[6] scsi[31] virtio[16]", Some("file"), &DRIVE),
        implemented(
            "scsihw",
            OneOf("lsi lsi53c810 megasas pvscsi virtio-scsi-pci virtio-scsi-single"),
            "the SCSI controller; virtio-scsi-single gives each disk its own",
        ),
        implemented("unused[256]", Any, "a detached volume"),
        rejected("cdrom", Any, "the VM would have no such drive; use 'ide2: VOLUME,media=cdrom'"),
        options("net[32]", Some("model"), &NIC),
        // Other devices
        options("vga", Some("type"), &VGA),
        implemented("serial[4]", OneOf("socket"), "a serial port on a Unix socket"),
        rejected("serial[4]", Other, "the VM would not get the host's serial port"),
        options("hostpci[16]", Some("host"), &HOST_PCI),
        options("usb[14]", Some("host"), &USB),
        rejected("parallel[3]", Any, "the VM would not get the host's parallel port"),
        rejected("virtiofs[10] ivshmem", Any, "the VM would not get the shared directory or memory"),
        options("agent", Some("enabled"), &AGENT),
        implemented("tablet", Boolean, "a USB tablet; on unless vga is qxl or a serial port"),
        implemented("vmgenid", OneOf("0 1"), "no generation ID, or a new one"),
        implemented("vmgenid", UUID, "the generation ID; renewed by clone, restore and rollback"),
        options("watchdog", Some("model"), &WATCHDOG),
        options("rng0", Some("source"), &RNG),
        options("audio0", None, &AUDIO),
        implemented("keyboard", NAME, "the keyboard layout of VNC"),
        ignored("spice_enhancements", Any, "the display is plain VNC"),
        // Cloud-init
        implemented(
            "citype",
            OneOf("nocloud configdrive2 opennebula"),
            "the layout of the cloud-init drive; the default is nocloud, and configdrive2 for Windows",
        ),
        implemented("ciuser", Any, "the name of the image's default user"),
        implemented("cipassword", Any, "that user's password; stored as a hash, except for Windows"),
        implemented("sshkeys", Any, "that user's public keys, URL-encoded; qm takes a file name"),
        implemented("ciupgrade", Boolean, "upgrades packages at the first boot; on by default"),
        options("ipconfig[32]", None, &IPCONFIG),
        implemented("nameserver searchdomain", Any, "lists for DNS; each defaults to the node's"),
        options("cicustom", None, &CICUSTOM),
    ],
};

static IPCONFIG: Schema = strict(&[
    implemented("ip", Any, "dhcp or ADDRESS/BITS, for the NIC of the same number"),
    implemented("ip6", Any, "dhcp, auto or ADDRESS/BITS"),
    implemented("gw gw6", Any, "the default gateway of a static address"),
]);

static CICUSTOM: Schema = strict(&[implemented(
    "user network meta vendor",
    Form("STORAGE:snippets/NAME", |text| crate::guest::volume::snippet(text).is_some()),
    "replaces that file of the cloud-init drive",
)]);

pub(super) static STARTUP: Schema = lenient(&[
    implemented("order", Integer, "position in the start order"),
    implemented("up down", Integer, "seconds to wait after the start, and for the shutdown"),
]);

static EFI_DISK: Schema = strict(&[
    implemented("file volume", Any, "a volume, or STORAGE:1 for a new one"),
    implemented("format", OneOf("raw qcow2"), "the format of a new volume; must match an existing one"),
    implemented("efitype", OneOf("2m 4m"), "the firmware build; the default is 2m, and Secure Boot needs 4m"),
    implemented(
        "pre-enrolled-keys",
        Boolean,
        "a new 4m volume has Secure Boot on, with Debian's and Microsoft's keys",
    ),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented("size ms-cert", Any, "stored and shown"),
]);

static TPM_STATE: Schema = strict(&[
    implemented("file volume", Any, "a raw volume, or STORAGE:1 for a new one"),
    implemented("format", OneOf("raw"), "the default"),
    rejected("format", Other, "the VM would have no TPM, since swtpm reads only raw volumes"),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented("version", OneOf("v1.2 v2.0"), "the default is v1.2; it cannot be changed later"),
    implemented("size", Any, "stored and shown"),
]);

static MACHINE: Schema = strict(&[
    implemented(
        "type",
        Form("pc, q35, pc-i440fx-X.Y or pc-q35-X.Y", |text| MachineType::parse(text).is_some()),
        "the chipset and its version, which may end in +pveN",
    ),
    implemented("viommu", OneOf("intel virtio"), "an IOMMU in the VM; intel needs q35"),
    implemented("aw-bits", Range(32, 64), "the address width of that IOMMU"),
    implemented("enable-s3 enable-s4", Boolean, "sleep states; off by default from version 9.2+pve1"),
]);

static SMBIOS: Schema = strict(&[
    implemented("uuid", UUID, "the system UUID"),
    implemented("manufacturer product version serial sku family", Any, "the system's SMBIOS strings"),
    implemented("base64", Boolean, "the strings are Base64-encoded"),
]);

static BOOT: Schema = strict(&[
    implemented("order", Any, "the drives, NICs and host devices to boot from"),
    implemented("legacy", Letters("acdn"), "disk (c), CD-ROM (d) and network (n); the default is cdn"),
    ignored("legacy", Other, "the default order applies; name devices as order=scsi0;net0"),
]);

const HV_VENDOR_ID: Values = Form("1 to 12 letters and digits", |text| {
    (1..=12).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
});

static CPU: Schema = strict(&[
    implemented("cputype", NAME, "a model of QEMU, x86-64-v2 to x86-64-v4, or custom-NAME"),
    implemented(
        "flags",
        Form(
            "a list such as +aes;-pcid of aes, amd-no-ssb, amd-ssbd, hv-evmcs, hv-tlbflush, ibpb, md-clear, \
             nested-virt, pcid, pdpe1gb, spec-ctrl, ssbd and virt-ssbd",
            values::are_vm_cpu_flags,
        ),
        "added to the model, or removed from it",
    ),
    implemented("hidden", Boolean, "hides KVM from the VM"),
    implemented("hv-vendor-id", HV_VENDOR_ID, "the Hyper-V vendor that Windows sees"),
    implemented("level", Integer, "the highest CPUID leaf"),
    implemented("phys-bits", OneOf("host"), "the host's physical address width"),
    implemented("phys-bits guest-phys-bits", Range(32, 64), "the physical address width"),
    ignored("reported-model", Any, "it applies only to a custom model"),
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

static NUMA: Schema = strict(&[
    implemented(
        "cpus hostnodes",
        Form("a list such as 0;4-7", |text| values::numa_members(text).is_some()),
        "the node's CPUs, and the host's nodes that provide its memory",
    ),
    implemented("memory", Integer, "MiB; the nodes must add up to the VM's memory"),
    implemented("policy", OneOf("preferred bind interleave"), "required with hostnodes"),
]);

static MEMORY: Schema = strict(&[implemented("current", Integer, "MiB")]);

static DRIVE: Schema = strict(&[
    implemented(
        "file volume",
        Any,
        "a volume, STORAGE:GIB for a new one, STORAGE:cloudinit, a path of the host, or none",
    ),
    implemented("media", OneOf("disk cdrom"), "the kind of drive"),
    implemented("format", OneOf("raw qcow2"), "the format of a new volume; must match an existing one"),
    implemented("size", Any, "stored and shown"),
    implemented(
        "cache",
        OneOf("none writeback writethrough directsync unsafe"),
        "host cache and write cache",
    ),
    implemented("aio", OneOf("threads native io_uring"), "native needs direct I/O, else threads are used"),
    implemented("discard", OneOf("on ignore"), "passes discards to the volume"),
    implemented("ro", Boolean, "read-only"),
    implemented("backup", Boolean, "0 excludes the disk from backups"),
    implemented("shared", Boolean, "migration does not copy the volume"),
    implemented("snapshot", Boolean, "writes are discarded when the VM stops"),
    implemented("iothread", Boolean, "a thread for the disk's I/O; virtio and virtio-scsi-single only"),
    implemented("queues", Range(1, 1024), "the controller's queues; virtio-scsi-single only"),
    implemented("ssd", Boolean, "the VM sees a disk that does not rotate; not on virtio"),
    implemented("detect_zeroes", Boolean, "writes of zeroes are optimized; on by default"),
    implemented("replicate scsiblock", False, "off"),
    ignored("replicate", True, "there is no storage replication"),
    ignored("cyls heads secs trans", Any, "QEMU chooses the geometry"),
    implemented("werror", OneOf("enospc ignore report stop"), "the response to a failed write"),
    implemented("rerror", OneOf("ignore report stop"), "the response to a failed read"),
    implemented("serial", Form("up to 20 URL-encoded bytes", values::is_label::<20>), "the serial number"),
    implemented("model", Form("up to 40 URL-encoded bytes", values::is_label::<40>), "IDE and SATA only"),
    implemented("vendor", Form("up to 8 bytes", values::is_label::<8>), "SCSI only"),
    implemented("product", Form("up to 16 bytes", values::is_label::<16>), "SCSI only"),
    implemented("wwn", Form("0x and 16 hex digits", values::is_wwn), "the world wide name; not on virtio"),
    rejected("scsiblock", True, "SCSI commands would not be passed through"),
    implemented("import-from", Any, "with STORAGE:0, the image file or volume that fills the new volume"),
    implemented(
        "mbps mbps_rd mbps_wr mbps_max mbps_rd_max mbps_wr_max",
        Decimal,
        "limit and burst rate in MiB/s",
    ),
    implemented(
        "iops iops_rd iops_wr iops_max iops_rd_max iops_wr_max",
        Integer,
        "the same in operations per second",
    ),
    implemented("bps bps_rd bps_wr", Integer, "the limit in bytes per second"),
    implemented(
        "bps_max_length bps_rd_max_length bps_wr_max_length bps_rd_length bps_wr_length iops_max_length \
         iops_rd_max_length iops_wr_max_length iops_rd_length iops_wr_length",
        Integer,
        "the length of a burst in seconds",
    ),
]);

const MODELS: &str = "virtio e1000 e1000e rtl8139 vmxnet3 ne2k_pci e1000-82540em e1000-82544gc e1000-82545em i82551 \
                      i82557b i82559er ne2k_isa pcnet";

static NIC: Schema = strict(&[
    implemented("model", OneOf(MODELS), "the NIC model"),
    implemented(MODELS, Any, "the model with its MAC address"),
    implemented("macaddr", Any, "the MAC address"),
    implemented("bridge", Any, "the host's bridge; without one, user-mode networking"),
    implemented("firewall", Boolean, "filters the NIC's traffic"),
    implemented("tag", Range(1, 4094), "the VLAN of untagged frames"),
    implemented(
        "trunks",
        Form("VLANs such as 10;20-30", |text| values::vlans(text).is_some()),
        "the VLANs of tagged frames; needs a VLAN-aware bridge",
    ),
    implemented("link_down", Boolean, "the NIC has no carrier and passes no traffic"),
    implemented("rate", Decimal, "the limit for each direction in MiB/s; 0 is none"),
    implemented("queues", Range(0, 64), "the number of queues; virtio only"),
    implemented("mtu", OneOf("1"), "the bridge's MTU, which is the default"),
    implemented("mtu", Range(576, 65_520), "the MTU announced to the VM, at most the bridge's; virtio only"),
    ignored("host-tunnel", Any, "QEMU's default for tunnel offloads applies"),
]);

static VGA: Schema = strict(&[
    implemented(
        "type",
        OneOf("std cirrus vmware qxl virtio"),
        "the graphics adapter, with VNC on a Unix socket",
    ),
    implemented("type", OneOf("qxl2 qxl3 qxl4"), "qxl for that many monitors, of which VNC shows the first"),
    rejected("type", OneOf("virtio-gl"), "the VM would have no 3D acceleration; use 'vga: virtio'"),
    implemented("type", OneOf("none serial0 serial1 serial2 serial3"), "no graphics adapter"),
    implemented("memory", Range(4, 512), "MiB"),
    ignored("clipboard", Any, "VNC has no clipboard"),
]);

static HOST_PCI: Schema = strict(&[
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

static USB: Schema = strict(&[
    implemented(
        "host",
        Form("VENDOR:PRODUCT or BUS-PORT", |text| UsbDevice::parse(text).is_some()),
        "the host's device",
    ),
    ignored("host", OneOf("spice"), "there is no SPICE, so the VM has no port for a redirected device"),
    implemented("usb3", Boolean, "uses an xHCI controller, as current Linux and Windows VMs always do"),
    rejected("mapping", Any, "resource mappings are not read; name the device with host="),
]);

static WATCHDOG: Schema = strict(&[
    implemented("model", OneOf("i6300esb ib700"), "the device"),
    implemented("action", OneOf("reset shutdown poweroff pause debug none"), "what happens when it expires"),
]);

static RNG: Schema = strict(&[
    implemented("source", OneOf("/dev/urandom /dev/random /dev/hwrng"), "the host's source of entropy"),
    implemented("max_bytes", Integer, "bytes per period; the default is 1024, and 0 is no limit"),
    implemented("period", Range(1, 4_294_967_295), "milliseconds; the default is 1000"),
]);

static AUDIO: Schema = strict(&[
    implemented("device", OneOf("ich9-intel-hda intel-hda AC97"), "the sound card"),
    implemented("driver", OneOf("none"), "its output is discarded"),
    ignored("driver", OneOf("spice"), "there is no SPICE, so the sound card's output is discarded"),
]);

static AGENT: Schema = lenient(&[
    implemented(
        "enabled",
        Boolean,
        "a port for the guest agent, which shutdown, backup and snapshot then use",
    ),
    implemented("type", OneOf("virtio isa"), "the kind of port"),
    implemented("freeze-fs freeze-fs-on-backup guest-fsfreeze", Boolean, "0: file systems are not frozen"),
    implemented("fstrim_cloned_disks", False, "the default"),
    ignored("fstrim_cloned_disks", True, "disks are not trimmed after a migration"),
]);
