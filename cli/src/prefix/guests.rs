//! The documented commands and options of `qm` and `pct`.

use super::manual::{Gap, Manual};

pub(super) const MANUAL: Manual = Manual { subcommands: SUBCOMMANDS, options: OPTIONS, gaps: GAPS };

const SUBCOMMANDS: &[(&str, &str)] = &[
    (
        "qm",
        "cleanup clone cloudinit config create delsnapshot destroy disk enroll-efi-keys guest help import importovf list \
         listsnapshot migrate monitor mtunnel nbdstop pending reboot remote-migrate reset resume rollback sendkey set showcmd \
         shutdown snapshot start status stop suspend template terminal unlock vncproxy wait",
    ),
    ("qm cloudinit", "dump pending update"),
    ("qm disk", "import move rescan resize unlink"),
    ("qm guest", "cmd exec exec-status passwd"),
    (
        "pct",
        "clone config console cpusets create delsnapshot destroy df enter exec fsck fstrim help list listsnapshot migrate \
         mount move-volume pending pull push reboot remote-migrate rescan resize restore resume rollback set shutdown \
         snapshot start status stop suspend template unlock unmount",
    ),
];

const OPTIONS: &[(&str, &str)] = &[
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
    ("qm disk move", "bwlimit delete digest format storage target-digest target-disk target-vmid"),
    ("qm disk resize", "digest skiplock"),
    ("qm disk unlink", "force idlist"),
    ("qm import", VM_KEYS),
    ("qm import", "delete dryrun format live-import storage"),
    ("qm importdisk", "format target-disk"),
    ("qm importovf", "dryrun format"),
    ("qm list", "full"),
    (
        "qm migrate",
        "bwlimit force migration_network migration_type online targetstorage with-conntrack-state with-local-disks",
    ),
    ("qm move-disk", "bwlimit delete digest format storage target-digest target-disk target-vmid"),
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
    ("qm disk rescan", "dryrun vmid"),
    ("qm rescan", "dryrun vmid"),
    ("qm guest exec", "pass-stdin synchronous timeout"),
    ("qm guest passwd", "crypted"),
    ("qm reboot", "timeout"),
    ("qm sendkey", "skiplock"),
    ("qm showcmd", "pretty snapshot"),
    ("qm template", "disk"),
    ("pct config", "current snapshot"),
    ("pct create", CONTAINER_KEYS),
    ("pct create", NEW_CONTAINER),
    ("pct destroy", "destroy-unreferenced-disks force purge"),
    ("pct migrate", "bwlimit online restart target-storage timeout"),
    ("pct set", CONTAINER_KEYS),
    ("pct set", "delete digest revert"),
    ("pct shutdown", "forceStop timeout"),
    ("pct start", "debug skiplock"),
    ("pct status", "verbose"),
    ("pct stop", "overrule-shutdown skiplock"),
    ("pct restore", CONTAINER_KEYS),
    ("pct restore", NEW_CONTAINER),
    ("pct clone", "bwlimit description full hostname pool snapname storage target"),
    ("pct console", "escape"),
    ("pct delsnapshot", "force"),
    ("pct enter", "keep-env"),
    ("pct exec", "keep-env"),
    ("pct fsck", "device force"),
    ("pct fstrim", "ignore-mountpoints"),
    ("pct move-volume", "bwlimit delete digest storage target-digest target-vmid target-volume"),
    ("pct pull", "group perms user"),
    ("pct push", "group perms user"),
    ("pct reboot", "timeout"),
    ("pct rescan", "dryrun vmid"),
    ("pct resize", "digest"),
    ("pct rollback", "start"),
    ("pct snapshot", "description"),
];

const NEW_CONTAINER: &str = "bwlimit force ha-managed ignore-unpack-errors password pool restore ssh-public-keys start storage unique";

const VM_KEYS: &str = "acpi affinity agent allow-ksm amd-sev arch args audio0 autostart balloon bios boot bootdisk cdrom \
    cicustom cipassword citype ciupgrade ciuser cores cpu cpulimit cpuunits description efidisk0 freeze hookscript hostpci# \
    hotplug hugepages ide# intel-tdx ipconfig# ivshmem keephugepages keyboard kvm localtime lock machine memory \
    migrate_downtime migrate_speed name nameserver net# numa numa# onboot ostype parallel# protection reboot rng0 sata# scsi# \
    scsihw searchdomain serial# shares smbios1 smp sockets spice_enhancements sshkeys startdate startup tablet tags tdf \
    template tpmstate0 unused# usb# vcpus vga virtio# virtiofs# vmgenid vmstatestorage watchdog";

const CONTAINER_KEYS: &str = "arch cmode console cores cpulimit cpuunits debug description dev# entrypoint env features \
    hookscript hostname lock memory mp# nameserver net# onboot ostype protection rootfs searchdomain startup swap tags \
    template timezone tty unprivileged unused#";

const GAPS: &[Gap] = &[
    Gap::rejected("qm", "cleanup mtunnel nbdstop", "guestd and migrationd do this themselves"),
    Gap::rejected("qm", "vncproxy", "open the console in the web UI"),
    Gap::rejected(
        "qm",
        "enroll-efi-keys",
        "enroll the keys in the VM, or replace efidisk0 with pre-enrolled-keys=1",
    ),
    Gap::rejected("qm import", "--delete=", "remove the keys with 'qm set --delete' afterwards"),
    Gap::rejected("qm import", "--live-import", "start the VM after the import"),
    Gap::rejected("qm|pct", "remote-migrate", "pipe 'vzdump --stdout' into a restore on the other cluster"),
    Gap::rejected("qm create|pct create|pct restore", "--ha-managed", "run 'ha-manager add' afterwards"),
    Gap::ignored("qm create", "--import-working-storage=", "imports need no temporary storage"),
    Gap::rejected(
        "qm disk move|qm move-disk",
        "--target-digest= --target-disk= --target-vmid=",
        "copy the volume to the other VM with 'qm disk import', then unlink it",
    ),
    Gap::ignored("qm migrate", "--force", "local devices still prevent a migration"),
    Gap::ignored("qm migrate", "--with-conntrack-state", "the firewall's connection state is not migrated"),
    Gap::ignored("qm resume", "--nocheck", "the configuration is always read"),
    Gap::ignored("qm sendkey", "--skiplock!", "no lock prevents a key press"),
    Gap::rejected("qm showcmd", "--snapshot=", "'qm config --snapshot' shows the settings of a snapshot"),
    Gap::ignored("qm shutdown|qm stop", "--keepActive", "volumes are activated whenever they are needed"),
    Gap::rejected("qm start", "--force-cpu= --machine=", "set cpu or machine with 'qm set'"),
    Gap::rejected(
        "qm start",
        "--migration_network= --migration_type= --nets-host-mtu= --stateuri= --targetstorage= --with-conntrack-state",
        "use 'qm migrate'",
    ),
    Gap::rejected("qm start|qm stop", "--migratedfrom=", "use 'qm migrate' or 'qm migrate-cancel'"),
    Gap::ignored("qm stop|pct stop", "--overrule-shutdown!", "a stop never waits for a shutdown"),
    Gap::rejected("qm suspend", "--statestorage= --todisk", "save the memory with 'qm snapshot --vmstate 1'"),
    Gap::rejected("qm template", "--disk=", "omit it to convert all disks"),
    Gap::ignored("qm terminal", "--escape=", "Ctrl-O exits"),
    Gap::rejected("pct", "cpusets", "run 'pct exec ID -- grep Cpus_allowed_list /proc/1/status'"),
    Gap::rejected("pct", "resume suspend", "use 'pct shutdown' and 'pct start'"),
    Gap::ignored(
        "pct clone|pct create|pct move-volume|pct restore",
        "--bwlimit=",
        "the copy is not throttled",
    ),
    Gap::rejected("pct clone", "--target=", "run 'pct migrate' on the clone"),
    Gap::ignored("pct console", "--escape=", "Ctrl-A, then Q, exits"),
    Gap::ignored("pct create", "--force --restore --unique", "it applies only with --restore 1"),
    Gap::ignored("pct create|pct restore", "--ignore-unpack-errors", "an error of tar fails the command"),
    Gap::ignored(
        "pct enter|pct exec",
        "--keep-env",
        "the environment is not inherited; set variables with env(1)",
    ),
    Gap::rejected("pct migrate", "--online", "containers cannot be migrated live; use --restart"),
    Gap::rejected(
        "pct move-volume",
        "--target-digest= --target-vmid= --target-volume=",
        "copy the files to the other container, for example with 'pct mount'",
    ),
    Gap::rejected(
        "pct restore",
        "--password= --ssh-public-keys=",
        "change the credentials with 'pct exec' after the restore",
    ),
    Gap::rejected("pct restore", "--restore!", "use 'pct create' for a template"),
    Gap::ignored("pct start", "--debug", "LXC always writes a debug log to /run/quorate/guests/ID/lxc.log"),
];
