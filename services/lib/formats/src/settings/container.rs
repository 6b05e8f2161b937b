//! The keys of `lxc/VMID.conf`.

use super::{
    parse,
    policy::{
        ALLOCATE,
        Access::{Daemon, Host, Root, User, UserText},
        Applies::{AtCreation, AtOnce, Live},
        CPUS, DISKS, NETWORK, OPTIONS, RAM,
    },
    schema::{
        Schema, Support,
        Values::{Any, Boolean, Decimal, False, Form, Integer, ListOf, OneOf, Other, Range, True},
        ignored, implemented, options, rejected, strict,
    },
    vm::HOOKSCRIPT,
    vm_options::STARTUP,
};
use crate::guest::{container::keys, values};

/// The configuration of a container. Raw `lxc.*` lines are passed to LXC, which validates them.
pub static CONTAINER: Schema = Schema {
    unknown: Support::Ignored,
    invalid: Support::Rejected,
    rows: &[
        implemented(
            "hostname",
            Form("a DNS name", keys::is_dns_name),
            "the host name, /etc/hostname and /etc/hosts",
        )
        .set_by(User, NETWORK),
        implemented("description tags", Any, "stored and shown").set_by(UserText, OPTIONS).applies(AtOnce),
        implemented(
            "ostype",
            Any,
            "detected at creation; with unmanaged, no file of the container is written",
        )
        .set_by(User, OPTIONS),
        implemented("onboot", Boolean, "starts the container after the node boots")
            .set_by(User, OPTIONS)
            .applies(AtOnce)
            .default("0"),
        options("startup", Some("order"), &STARTUP)
            .set_by(User, OPTIONS)
            .with_sys_modify()
            .applies(AtOnce)
            .parser(parse::startup),
        implemented("protection", Boolean, "blocks destroy")
            .set_by(User, OPTIONS)
            .applies(AtOnce)
            .default("0"),
        implemented("template", Boolean, "a template cannot be started")
            .set_by(User, OPTIONS)
            .applies(AtOnce)
            .default("0"),
        implemented("lock", Any, "blocks changes")
            .set_by(User, OPTIONS)
            .with_sys_modify()
            .applies(AtOnce)
            .parser(parse::lock),
        implemented(
            "digest migrationid migrationrestart parent snaptime snapstate",
            Any,
            "maintained by the daemons",
        )
        .set_by(Daemon, OPTIONS),
        HOOKSCRIPT,
        implemented("arch", Any, "the personality of the container's processes")
            .set_by(User, OPTIONS)
            .applies(AtCreation)
            .default("amd64")
            .parser(parse::architecture),
        implemented("unprivileged", Boolean, "maps users and groups to 100000 and above")
            .set_by(User, OPTIONS)
            .applies(AtCreation)
            .default("0")
            .initial("1"),
        options("features", None, &FEATURES).set_by(User, ALLOCATE),
        implemented("memory", Integer, "the memory limit")
            .set_by(User, RAM)
            .applies(Live)
            .default("512")
            .bounds(16, 4 << 20, "MiB"),
        implemented("swap", Integer, "the swap limit").set_by(User, RAM).applies(Live).default("512").bounds(
            0,
            4 << 20,
            "MiB",
        ),
        implemented("cores", Decimal, "the number of CPUs, chosen among the least used ones")
            .set_by(User, CPUS)
            .applies(Live)
            .bounds(1, 8192, "CPUs"),
        implemented("cpulimit", Decimal, "CPU time, in CPUs")
            .set_by(User, CPUS)
            .applies(Live)
            .parser(parse::cpu_limit),
        implemented("cpuunits", Integer, "CPU weight")
            .set_by(User, CPUS)
            .applies(Live)
            .bounds(1, 10_000, "shares"),
        options("rootfs", Some("volume"), &ROOTFS)
            .set_by(User, DISKS)
            .applies(AtCreation)
            .initial("local:4")
            .parser(parse::mount),
        implemented("unused[256]", Any, "a detached volume")
            .set_by(Root, DISKS)
            .applies(AtOnce)
            .parser(parse::volume),
        options("mp[256]", Some("volume"), &MOUNT_POINT).set_by(User, DISKS).parser(parse::mount),
        options("dev[256]", Some("path"), &DEVICE).set_by(Host, OPTIONS).parser(parse::device),
        options("net[32]", None, &NIC).set_by(User, NETWORK).parser(parse::interface),
        implemented(
            "nameserver",
            Form("IP addresses", keys::is_address_list),
            "/etc/resolv.conf; the default is the host's",
        )
        .set_by(UserText, NETWORK)
        .applies(AtOnce),
        implemented(
            "searchdomain",
            Form("DNS names", keys::is_domain_list),
            "/etc/resolv.conf; the default is the host's",
        )
        .set_by(UserText, NETWORK)
        .applies(AtOnce),
        implemented("timezone", Form("a time zone, or host", keys::is_time_zone), "/etc/localtime")
            .set_by(UserText, OPTIONS),
        implemented("tty", Integer, "the number of terminals").set_by(User, OPTIONS).default("2").bounds(
            0,
            6,
            "terminals",
        ),
        implemented("console", Boolean, "provides /dev/console").set_by(User, OPTIONS).default("1"),
        implemented("cmode", OneOf("tty console shell"), "what pct console connects to")
            .set_by(User, OPTIONS)
            .default("tty"),
        implemented("entrypoint", OneOf("/sbin/init"), "the default").set_by(User, OPTIONS),
        rejected("entrypoint", Other, "the container would run /sbin/init instead"),
        ignored("env", Any, "the variables are not set; use lxc.environment lines").set_by(Root, OPTIONS),
        ignored("debug", True, "LXC always writes a debug log").set_by(User, OPTIONS),
        implemented("debug", False, "the default"),
    ],
};

static FEATURES: Schema = strict(&[
    implemented("nesting", Boolean, "AppArmor allows nested containers").open(User),
    implemented("keyctl fuse force_rw_sys mknod", False, "the default").open(User),
    implemented("keyctl", True, "allows keyctl() in an unprivileged container"),
    implemented("fuse", True, "provides /dev/fuse, and AppArmor allows FUSE mounts"),
    implemented(
        "mount",
        Form("file system types such as nfs;cifs", keys::is_file_system_list),
        "AppArmor allows these mounts",
    ),
    implemented("force_rw_sys", True, "/sys is writable in an unprivileged container"),
    implemented("mknod", True, "an unprivileged container can create nodes such as /dev/null"),
]);

static ROOTFS: Schema = strict(&[
    implemented("volume", Any, "a raw volume, or STORAGE:GIB at creation").open(User),
    implemented("size", Any, "the size of the volume that a restore allocates").open(User),
    implemented("ro", Boolean, "read-only").open(User),
    implemented("shared", False, "the default").open(User),
    implemented("shared", True, "migration does not copy the volume"),
    implemented(
        "mountoptions",
        ListOf("discard lazytime noatime nodev noexec nosuid"),
        "options of the mount",
    )
    .open(User),
    implemented("acl", True, "the default of ext4").open(User),
    ignored("acl", False, "ACLs stay enabled").open(User),
    implemented("quota", False, "off").open(User),
    ignored("quota", True, "there are no user quotas inside the container").open(User),
    implemented("replicate", Boolean, "replication jobs copy the volume; on by default").open(User),
    rejected("idmap", Any, "files would have other owners"),
]);

static MOUNT_POINT: Schema = strict(&[
    implemented(
        "volume",
        Any,
        "a raw volume, STORAGE:GIB for a new one, or a directory or device of the host",
    )
    .open(User),
    implemented("mp", Any, "the path in the container").open(UserText),
    implemented("size", Any, "the size of the volume that a restore allocates").open(User),
    implemented(
        "backup",
        Boolean,
        "0 excludes the volume from backups, which never include a directory or device of the host",
    )
    .open(User),
    implemented("ro", Boolean, "read-only").open(User),
    implemented("shared", False, "the default").open(User),
    implemented("shared", True, "all nodes have it, so a migration does not copy it"),
    implemented(
        "mountoptions",
        ListOf("discard lazytime noatime nodev noexec nosuid"),
        "options of the mount",
    )
    .open(User),
    implemented("acl", True, "the default of ext4").open(User),
    ignored("acl", False, "ACLs stay enabled").open(User),
    implemented("quota keepattrs", False, "off").open(User),
    ignored("quota", True, "there are no user quotas inside the container").open(User),
    implemented("replicate", Boolean, "replication jobs copy the volume; on by default").open(User),
    ignored("keepattrs", True, "a new volume belongs to the container's root").open(User),
    rejected("idmap", Any, "files would have other owners"),
]);

static NIC: Schema = strict(&[
    implemented("name bridge hwaddr mtu", Any, "the interface and its bridge").open(User),
    implemented("type", OneOf("veth"), "the default").open(User),
    implemented("ip ip6", Any, "written to the distribution's network configuration").open(UserText),
    implemented("gw gw6", Any, "written to the distribution's network configuration").open(User),
    implemented("link_down", Boolean, "the interface is down and not attached to the bridge").open(User),
    implemented("firewall", Boolean, "filters the NIC's traffic").open(User),
    implemented("tag", Range(1, 4094), "the VLAN of untagged frames").open(User),
    implemented(
        "trunks",
        Form("VLANs such as 10;20-30", |text| values::vlans(text).is_some()),
        "the VLANs of tagged frames; needs a VLAN-aware bridge",
    )
    .open(User),
    implemented("rate", Decimal, "the limit for each direction in MiB/s; 0 is none").open(User),
    implemented(
        "host-managed",
        Boolean,
        "LXC sets static addresses, and no file is written; the host runs no DHCP client",
    )
    .open(User),
]);

static DEVICE: Schema = strict(&[
    implemented(
        "path",
        Form("a path below /dev", parse::is_device_path),
        "the host's device, and its path in the container",
    ),
    implemented(
        "mode",
        Form("000 to 0777", |text| u32::from_str_radix(text, 8).is_ok_and(|mode| mode <= 0o777)),
        "the permissions of the node; the default is 0660",
    ),
    implemented("uid gid", Integer, "its owner in the container; the default is root"),
    implemented("deny-write", Boolean, "the container cannot open it for writing"),
]);
