//! The names of Proxmox VE's commands and options, including those that Quorate lacks: they decide which prefixes are unique.
//!
//! Command aliases (`qm resize`, `ha-manager migrate`) are left out, because they match only in full. `net#` stands for `net0`,
//! `net1` and so on. Source: the synopses of the manual pages of Proxmox VE 9.

/// The subcommands of each command that has some.
pub(super) const SUBCOMMANDS: &[(&str, &str)] = &[
    (
        "pvecm",
        "add addnode apiver create delnode expected help keygen mtunnel nodes qdevice status updatecerts",
    ),
    ("pvecm qdevice", "remove setup"),
    (
        "qm",
        "cleanup clone cloudinit config create delsnapshot destroy disk enroll-efi-keys guest help import importovf list \
         listsnapshot migrate monitor mtunnel nbdstop pending reboot remote-migrate reset resume rollback sendkey set showcmd \
         shutdown snapshot start status stop suspend template terminal unlock vncproxy wait",
    ),
    ("qm cloudinit", "dump pending update"),
    ("qm disk", "import move rescan resize unlink"),
    (
        "pct",
        "clone config console cpusets create delsnapshot destroy df enter exec fsck fstrim help list listsnapshot migrate \
         mount move-volume pending pull push reboot remote-migrate rescan resize restore resume rollback set shutdown \
         snapshot start status stop suspend template unlock unmount",
    ),
    (
        "ha-manager",
        "add config crm-command groupadd groupconfig groupremove groupset help remove rules set status",
    ),
    ("ha-manager crm-command", "migrate node-maintenance relocate stop"),
    ("ha-manager crm-command node-maintenance", "disable enable"),
    ("ha-manager rules", "add config list remove set"),
    (
        "pvesm",
        "add alloc apiinfo export extractconfig free help import list path prune-backups remove scan set status",
    ),
    ("pveum", "acl group help passwd pool realm role ticket user"),
    ("pveum acl", "delete list modify"),
    ("pveum group", "add delete list modify"),
    ("pveum pool", "add delete list modify"),
    ("pveum role", "add delete list modify"),
    ("pveum user", "add delete list modify permissions tfa token"),
    ("pveum user tfa", "delete list unlock"),
    ("pveum user token", "add delete list modify permissions"),
    ("pve-firewall", "compile help localnet restart simulate start status stop"),
];

/// The options of each command that Quorate has too, in one or more lists.
pub(super) const OPTIONS: &[(&str, &str)] = &[
    ("pvecm add", "fingerprint force link# nodeid use_ssh votes"),
    ("pvecm create", "link# nodeid token-coefficient votes"),
    ("pvecm help", "extra-args verbose"),
    ("pvecm qdevice setup", "force network"),
    ("pvecm updatecerts", "force silent unmerge-known-hosts"),
    ("qm clone", "bwlimit description format full name pool snapname storage target"),
    ("qm config", "current snapshot"),
    ("qm create", VM_KEYS),
    (
        "qm create",
        "archive bwlimit force ha-managed import-working-storage live-restore pool start storage unique",
    ),
    ("qm delsnapshot", "force"),
    ("qm destroy", "destroy-unreferenced-disks purge skiplock"),
    ("qm disk import", "format target-disk"),
    ("qm disk move", "bwlimit delete digest format target-digest target-disk target-vmid"),
    ("qm disk resize", "digest skiplock"),
    ("qm disk unlink", "force idlist"),
    ("qm importdisk", "format target-disk"),
    ("qm list", "full"),
    (
        "qm migrate",
        "bwlimit force migration_network migration_type online targetstorage with-conntrack-state with-local-disks",
    ),
    ("qm move-disk", "bwlimit delete digest format target-digest target-disk target-vmid"),
    ("qm reset", "skiplock"),
    ("qm resize", "digest skiplock"),
    ("qm resume", "nocheck skiplock"),
    ("qm rollback", "start"),
    ("qm set", VM_KEYS),
    ("qm set", "delete digest force revert skiplock"),
    ("qm shutdown", "forceStop keepActive skiplock timeout"),
    ("qm snapshot", "description vmstate"),
    (
        "qm start",
        "force-cpu machine migratedfrom migration_network migration_type nets-host-mtu skiplock stateuri targetstorage \
         timeout with-conntrack-state",
    ),
    ("qm status", "verbose"),
    ("qm stop", "keepActive migratedfrom overrule-shutdown skiplock timeout"),
    ("qm suspend", "skiplock statestorage todisk"),
    ("qm terminal", "escape iface"),
    ("qm wait", "timeout"),
    ("qm unlink", "force idlist"),
    ("pct config", "current snapshot"),
    ("pct create", CONTAINER_KEYS),
    (
        "pct create",
        "bwlimit force ha-managed ignore-unpack-errors password pool restore ssh-public-keys start storage unique",
    ),
    ("pct destroy", "destroy-unreferenced-disks force purge"),
    ("pct migrate", "bwlimit online restart target-storage timeout"),
    ("pct set", CONTAINER_KEYS),
    ("pct set", "delete digest revert"),
    ("pct shutdown", "forceStop timeout"),
    ("pct start", "debug skiplock"),
    ("pct status", "verbose"),
    ("pct stop", "overrule-shutdown skiplock"),
    ("ha-manager add", "comment failback group max_relocate max_restart state type"),
    ("ha-manager config", "type"),
    ("ha-manager groupadd", "comment nodes nofailback restricted type"),
    ("ha-manager groupset", "comment delete digest nodes nofailback restricted"),
    ("ha-manager remove", "purge"),
    ("ha-manager rules add", "affinity comment disable nodes resources strict"),
    ("ha-manager rules config", "resource type"),
    ("ha-manager rules set", "affinity comment delete digest disable nodes resources strict"),
    ("ha-manager set", "comment delete digest failback group max_relocate max_restart state"),
    ("ha-manager status", "verbose"),
    ("pve-firewall simulate", "dest dport from protocol source sport to verbose"),
    ("pve-firewall start", "debug"),
    ("pvesm alloc", "format"),
    ("pvesm list", "content vmid"),
    ("pvesm status", "content enabled format storage target"),
    ("pveum acl delete", ACL_KEYS),
    ("pveum acl modify", ACL_KEYS),
    ("pveum acldel", ACL_KEYS),
    ("pveum aclmod", ACL_KEYS),
    ("pveum pool modify", "allow-move comment delete storage vms"),
    ("pveum role add", "privs"),
    ("pveum role modify", "append privs"),
    ("pveum roleadd", "privs"),
    ("pveum rolemod", "append privs"),
    ("pveum user add", USER_KEYS),
    ("pveum user add", "password"),
    ("pveum user modify", USER_KEYS),
    ("pveum user modify", "append"),
    ("pveum user token add", "comment expire privsep"),
    ("pveum user token modify", "comment expire privsep"),
    ("pveum useradd", USER_KEYS),
    ("pveum useradd", "password"),
    ("pveum usermod", USER_KEYS),
    ("pveum usermod", "append"),
    ("qmrestore", "bwlimit force ha-managed live-restore pool start storage unique"),
    (
        "vzdump",
        "all bwlimit compress dumpdir exclude exclude-path fleecing ionice job-id lockwait mailnotification mailto mode node \
         notes-template notification-mode pbs-change-detection-mode performance pigz pool protected prune-backups quiet \
         remove script stdexcludes stdout stop stopwait storage tmpdir zstd",
    ),
];

const ACL_KEYS: &str = "groups propagate roles tokens users";

const USER_KEYS: &str = "comment email enable expire firstname groups keys lastname";

const VM_KEYS: &str = "acpi affinity agent allow-ksm amd-sev arch args audio0 autostart balloon bios boot bootdisk cdrom \
    cicustom cipassword citype ciupgrade ciuser cores cpu cpulimit cpuunits description efidisk0 freeze hookscript hostpci# \
    hotplug hugepages ide# intel-tdx ipconfig# ivshmem keephugepages keyboard kvm localtime lock machine memory \
    migrate_downtime migrate_speed name nameserver net# numa numa# onboot ostype parallel# protection reboot rng0 sata# scsi# \
    scsihw searchdomain serial# shares smbios1 smp sockets spice_enhancements sshkeys startdate startup tablet tags tdf \
    template tpmstate0 unused# usb# vcpus vga virtio# virtiofs# vmgenid vmstatestorage watchdog";

const CONTAINER_KEYS: &str = "arch cmode console cores cpulimit cpuunits debug description dev# entrypoint env features \
    hookscript hostname lock memory mp# nameserver net# onboot ostype protection rootfs searchdomain startup swap tags \
    template timezone tty unprivileged unused#";
