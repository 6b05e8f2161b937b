//! The keys of `qemu-server/VMID.conf`.

use super::schema::{
    Schema, Support,
    Values::{Any, Boolean, Decimal, False, Integer, Letters, OneOf, Other, Prefix, True},
    ignored, implemented, lenient, options, rejected, strict,
};

/// The configuration of a VM.
pub static VM: Schema = Schema {
    unknown: Support::Ignored,
    invalid: Support::Rejected,
    rows: &[
        // Identity and life cycle
        implemented("name", Any, "the name in lists and for QEMU"),
        implemented("description tags meta", Any, "stored and shown"),
        ignored("ostype", Prefix("w"), "the clock runs in UTC and there are no Hyper-V enlightenments"),
        implemented("ostype", Other, "stored and shown"),
        implemented("onboot", Boolean, "starts the VM after the node boots"),
        options("startup", Some("order"), &STARTUP),
        implemented("protection", Boolean, "blocks destroy and restore, but not the removal of a disk"),
        implemented("template", Boolean, "a template cannot be started"),
        implemented("lock", Any, "blocks changes"),
        implemented("migrate_speed migrate_downtime", Decimal, "limits of a live migration"),
        implemented("args", Any, "appended to QEMU's command line"),
        ignored("hookscript", Any, "the script is not run"),
        implemented("autostart freeze", False, "the default"),
        ignored("autostart", True, "use onboot"),
        ignored("freeze", True, "the VM runs at once; use 'qm start --paused'"),
        implemented("reboot", True, "the default"),
        ignored("reboot", False, "a reboot restarts the VM instead of stopping it"),
        implemented(
            "digest migrationid parent snaptime snapstate runningmachine",
            Any,
            "maintained by the daemons",
        ),
        ignored(
            "vmstate runningcpu running-nets-host-mtu",
            Any,
            "a hibernated VM boots from its disks; its saved memory is not loaded",
        ),
        ignored("vmstatestorage", Any, "a snapshot stores memory in the first disk"),
        // Firmware and machine
        implemented("bios", OneOf("seabios"), "the default"),
        rejected("bios", OneOf("ovmf"), "the VM would boot SeaBIOS instead of UEFI"),
        ignored("efidisk0", Any, "SeaBIOS does not use it; the volume is backed up and migrated with the VM"),
        rejected("tpmstate0", Any, "the VM would have no TPM"),
        implemented("arch", OneOf("x86_64"), "the default"),
        rejected("arch", Other, "the VM would get an x86-64 CPU"),
        implemented("acpi", True, "the default"),
        rejected("acpi", False, "the firmware would offer ACPI"),
        implemented("kvm", Boolean, "0, or a host without KVM, emulates the CPU"),
        options("machine", Some("type"), &MACHINE),
        options("smbios1", Some("uuid"), &SMBIOS),
        options("boot", Some("legacy"), &BOOT),
        implemented("bootdisk", Any, "the boot disk for the legacy boot order c"),
        rejected("amd-sev intel-tdx", Any, "the VM's memory would not be encrypted"),
        // CPU, memory and clock
        implemented("cores sockets", Integer, "the CPU topology"),
        ignored("smp", Any, "use sockets"),
        ignored("vcpus", Any, "all sockets and cores are online"),
        options("cpu", Some("cputype"), &CPU),
        implemented("cpulimit", OneOf("0"), "the default"),
        ignored(
            "cpulimit cpuunits affinity",
            Any,
            "the host schedules the VM without limit, weight or pinning",
        ),
        options("memory", Some("current"), &MEMORY),
        implemented("balloon shares", OneOf("0"), "no ballooning"),
        ignored("balloon shares", Any, "the VM has no balloon device and keeps all its memory"),
        implemented("numa keephugepages", False, "the default"),
        ignored("numa numa[8]", Any, "the VM has a single NUMA node"),
        ignored("hugepages keephugepages", Any, "the VM uses ordinary pages"),
        implemented("allow-ksm", True, "the default"),
        rejected("allow-ksm", False, "the host could merge the VM's memory with that of others"),
        implemented("hotplug", OneOf("0"), "no hotplug"),
        ignored("hotplug", Any, "hardware changes wait for the next start"),
        implemented("localtime tdf", False, "the clock runs in UTC, without drift correction"),
        implemented("startdate", OneOf("now"), "the default"),
        ignored(
            "localtime tdf startdate",
            Any,
            "the clock starts at the host's time in UTC, without drift correction",
        ),
        // Disks and NICs
        options("ide[4] sata[6] scsi[31] virtio[16]", Some("file"), &DRIVE),
        implemented(
            "scsihw",
            OneOf("lsi lsi53c810 megasas pvscsi virtio-scsi-pci virtio-scsi-single"),
            "one controller for all SCSI disks, also with virtio-scsi-single; scsiN and scsiN+7 cannot both be used",
        ),
        implemented("unused[256]", Any, "a detached volume"),
        rejected("cdrom", Any, "the VM would have no such drive; use 'ide2: VOLUME,media=cdrom'"),
        options("net[32]", Some("model"), &NIC),
        // Other devices
        options("vga", Some("type"), &VGA),
        implemented("serial[4]", OneOf("socket"), "a serial port on a Unix socket"),
        rejected("serial[4]", Other, "the VM would not get the host's serial port"),
        rejected("hostpci[16] usb[14] parallel[3]", Any, "the VM would not get the host's device"),
        rejected("virtiofs[10] ivshmem", Any, "the VM would not get the shared directory or memory"),
        options("agent", Some("enabled"), &AGENT),
        implemented("tablet", False, "no USB tablet"),
        implemented("vmgenid", OneOf("0"), "no generation ID"),
        rejected("watchdog", Any, "the VM would have no watchdog device to reset it when it hangs"),
        ignored("tablet vmgenid rng0 audio0", Any, "the VM runs without this optional device"),
        ignored("keyboard spice_enhancements", Any, "the display is plain VNC with the default layout"),
        ignored(
            "cicustom cipassword citype ciupgrade ciuser ipconfig[32] nameserver searchdomain sshkeys",
            Any,
            "no cloud-init data is generated; an existing cloud-init drive is attached unchanged",
        ),
    ],
};

pub(super) static STARTUP: Schema = lenient(&[
    implemented("order", Integer, "position in the start order"),
    implemented("up down", Integer, "seconds to wait after the start, and for the shutdown"),
]);

static MACHINE: Schema = strict(&[
    implemented("type", Any, "QEMU's machine type; a +pveN suffix is dropped"),
    rejected("viommu aw-bits", Any, "the VM would have no IOMMU"),
    ignored("enable-s3 enable-s4", Any, "QEMU's defaults for sleep states apply"),
]);

static SMBIOS: Schema = strict(&[
    implemented("uuid", Any, "the system UUID"),
    rejected(
        "manufacturer product version serial sku family",
        Any,
        "the firmware would report QEMU's SMBIOS strings",
    ),
    ignored("base64", Any, "it applies only to the SMBIOS strings"),
]);

static BOOT: Schema = strict(&[
    implemented("order", Any, "drives and NICs to boot from; the firmware tries the others last"),
    implemented("legacy", Letters("acdn"), "disk (c), CD-ROM (d) and network (n); the default is cd"),
    ignored("legacy", Other, "the first disk boots, then the CD-ROMs; name devices as order=scsi0;net0"),
]);

static CPU: Schema = strict(&[
    rejected("cputype", Prefix("custom-"), "custom CPU models are not read"),
    implemented("cputype", Other, "the CPU model"),
    rejected(
        "flags",
        Any,
        "the VM would get the CPU model's own flags, and could lose side-channel mitigations",
    ),
    ignored(
        "hidden hv-vendor-id level phys-bits guest-phys-bits reported-model",
        Any,
        "the VM gets the unmodified CPU model",
    ),
]);

static MEMORY: Schema = strict(&[implemented("current", Integer, "MiB")]);

static DRIVE: Schema = strict(&[
    implemented("file volume", Any, "a volume, STORAGE:GIB for a new one, or none"),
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
    implemented("snapshot iothread ssd replicate detect_zeroes scsiblock", False, "off"),
    rejected("snapshot", True, "writes would reach the volume instead of being discarded"),
    ignored("iothread", True, "QEMU's main thread handles the I/O"),
    ignored("ssd", True, "the VM sees a rotating disk"),
    ignored("replicate", True, "there is no storage replication"),
    ignored("detect_zeroes", True, "zeroes are written like other data"),
    ignored("queues", Any, "the controller has QEMU's default number of queues"),
    ignored("cyls heads secs trans", Any, "QEMU chooses the geometry"),
    implemented("werror", OneOf("enospc"), "the default"),
    implemented("rerror", OneOf("report"), "the default"),
    rejected("werror rerror", Other, "a full volume would pause the VM, and other I/O errors would reach it"),
    rejected("serial wwn model vendor product", Any, "the VM would see a disk with another identity"),
    rejected("scsiblock", True, "SCSI commands would not be passed through"),
    rejected("import-from", Any, "the new volume would be empty"),
    implemented(THROTTLES, OneOf("0"), "no limit"),
    rejected(THROTTLES, Other, "the disk would not be throttled"),
    ignored(
        "bps_max_length bps_rd_max_length bps_wr_max_length bps_rd_length bps_wr_length iops_max_length \
         iops_rd_max_length iops_wr_max_length iops_rd_length iops_wr_length",
        Any,
        "there are no bursts without a limit",
    ),
]);

const THROTTLES: &str = "bps bps_rd bps_wr mbps mbps_rd mbps_wr mbps_max mbps_rd_max mbps_wr_max iops iops_rd \
                         iops_wr iops_max iops_rd_max iops_wr_max";

const MODELS: &str = "virtio e1000 e1000e rtl8139 vmxnet3 ne2k_pci";

static NIC: Schema = strict(&[
    implemented("model", OneOf(MODELS), "the NIC model"),
    implemented(MODELS, Any, "the model with its MAC address"),
    rejected(
        "e1000-82540em e1000-82544gc e1000-82545em i82551 i82557b i82559er ne2k_isa pcnet",
        Any,
        "this NIC model is not available",
    ),
    implemented("macaddr", Any, "the MAC address"),
    implemented("bridge", Any, "the host's bridge; without one, user-mode networking"),
    implemented("firewall", Boolean, "filters the NIC's traffic"),
    rejected("tag trunks", Any, "the NIC would join the bridge's untagged network"),
    implemented("link_down", Boolean, "the NIC has no carrier and passes no traffic"),
    implemented("rate queues", OneOf("0"), "the default"),
    rejected("rate", Other, "the NIC would not be throttled"),
    ignored("queues", Other, "the NIC has one queue"),
    ignored("mtu", Any, "the MTU is not announced to the VM"),
    ignored("host-tunnel", Any, "QEMU's default for tunnel offloads applies"),
]);

static VGA: Schema = strict(&[
    implemented(
        "type",
        OneOf("std cirrus vmware qxl virtio"),
        "the graphics adapter, with VNC on a Unix socket",
    ),
    implemented("type", OneOf("none serial0"), "no graphics adapter"),
    ignored("memory clipboard", Any, "the adapter has QEMU's defaults"),
]);

static AGENT: Schema = lenient(&[
    implemented("enabled", False, "the default"),
    ignored(
        "enabled",
        True,
        "there is no guest agent: shutdown uses ACPI, and backups do not freeze file systems",
    ),
    ignored(
        "type freeze-fs freeze-fs-on-backup guest-fsfreeze fstrim_cloned_disks",
        Any,
        "there is no guest agent",
    ),
]);
