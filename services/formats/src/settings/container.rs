//! The keys of `lxc/VMID.conf`.

use super::{
    schema::{
        Schema, Support,
        Values::{Any, Boolean, Decimal, False, Form, Integer, ListOf, OneOf, Other, Range, True},
        ignored, implemented, options, rejected, strict,
    },
    vm::STARTUP,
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
        ),
        implemented("description tags", Any, "stored and shown"),
        implemented(
            "ostype",
            Any,
            "detected at creation; with unmanaged, no file of the container is written",
        ),
        implemented("onboot", Boolean, "starts the container after the node boots"),
        options("startup", Some("order"), &STARTUP),
        implemented("protection", Boolean, "blocks destroy"),
        implemented("template", Boolean, "a template cannot be started"),
        implemented("lock", Any, "blocks changes"),
        implemented(
            "digest migrationid migrationrestart parent snaptime snapstate",
            Any,
            "maintained by the daemons",
        ),
        ignored("hookscript", Any, "the script is not run"),
        implemented("arch", Any, "the personality of the container's processes"),
        implemented("unprivileged", Boolean, "maps users and groups to 100000 and above"),
        options("features", None, &FEATURES),
        implemented("memory swap", Integer, "MiB"),
        implemented("cores", Decimal, "the number of CPUs, chosen at start"),
        implemented("cpulimit", Decimal, "CPU time, in CPUs"),
        implemented("cpuunits", Integer, "CPU weight"),
        options("rootfs", Some("volume"), &ROOTFS),
        implemented("unused[256]", Any, "a detached volume"),
        options("mp[256]", Some("volume"), &MOUNT_POINT),
        rejected("dev[256]", Any, "the container would not get the host's device"),
        options("net[32]", None, &NIC),
        implemented(
            "nameserver",
            Form("IP addresses", keys::is_address_list),
            "/etc/resolv.conf; the default is the host's",
        ),
        implemented(
            "searchdomain",
            Form("DNS names", keys::is_domain_list),
            "/etc/resolv.conf; the default is the host's",
        ),
        implemented("timezone", Form("a time zone, or host", keys::is_time_zone), "/etc/localtime"),
        implemented("tty", Integer, "the number of terminals"),
        implemented("console", Boolean, "provides /dev/console"),
        implemented("cmode", OneOf("tty console shell"), "what pct console connects to"),
        implemented("entrypoint", OneOf("/sbin/init"), "the default"),
        rejected("entrypoint", Other, "the container would run /sbin/init instead"),
        ignored("env", Any, "the variables are not set; use lxc.environment lines"),
        ignored("debug", True, "LXC always writes a debug log"),
        implemented("debug", False, "the default"),
    ],
};

static FEATURES: Schema = strict(&[
    implemented("nesting", Boolean, "AppArmor allows nested containers"),
    implemented("keyctl", Boolean, "allows keyctl() in an unprivileged container"),
    implemented("fuse", Boolean, "provides /dev/fuse, and AppArmor allows FUSE mounts"),
    implemented(
        "mount",
        Form("file system types such as nfs;cifs", keys::is_file_system_list),
        "AppArmor allows these mounts",
    ),
    implemented("force_rw_sys", Boolean, "/sys is writable in an unprivileged container"),
    implemented("mknod", False, "the default"),
    ignored("mknod", True, "an unprivileged container cannot create device nodes"),
]);

static ROOTFS: Schema = strict(&[
    implemented("volume", Any, "a raw volume, or STORAGE:GIB at creation"),
    implemented("size", Any, "the size of the volume that a restore allocates"),
    implemented("ro", Boolean, "read-only"),
    implemented("shared", Boolean, "migration does not copy the volume"),
    implemented(
        "mountoptions",
        ListOf("discard lazytime noatime nodev noexec nosuid"),
        "options of the mount",
    ),
    implemented("acl", True, "the default of ext4"),
    ignored("acl", False, "ACLs stay enabled"),
    implemented("quota replicate", False, "off"),
    ignored("quota", True, "there are no user quotas inside the container"),
    ignored("replicate", True, "there is no storage replication"),
    rejected("idmap", Any, "files would have other owners"),
]);

static MOUNT_POINT: Schema = strict(&[
    implemented(
        "volume",
        Any,
        "a raw volume, STORAGE:GIB for a new one, or a directory or device of the host",
    ),
    implemented("mp", Any, "the path in the container"),
    implemented("size", Any, "the size of the volume that a restore allocates"),
    implemented("backup", Boolean, "backups include the volume; never a directory or device of the host"),
    implemented("ro", Boolean, "read-only"),
    implemented("shared", Boolean, "all nodes have it, so a migration does not copy it"),
    implemented(
        "mountoptions",
        ListOf("discard lazytime noatime nodev noexec nosuid"),
        "options of the mount",
    ),
    implemented("acl", True, "the default of ext4"),
    ignored("acl", False, "ACLs stay enabled"),
    implemented("quota replicate keepattrs", False, "off"),
    ignored("quota", True, "there are no user quotas inside the container"),
    ignored("replicate", True, "there is no storage replication"),
    ignored("keepattrs", True, "a new volume belongs to the container's root"),
    rejected("idmap", Any, "files would have other owners"),
]);

static NIC: Schema = strict(&[
    implemented("name bridge hwaddr mtu", Any, "the interface and its bridge"),
    implemented("type", OneOf("veth"), "the default"),
    implemented("ip ip6 gw gw6", Any, "written to the distribution's network configuration"),
    implemented("link_down", Boolean, "the interface is down and not attached to the bridge"),
    implemented("firewall", Boolean, "filters the NIC's traffic"),
    implemented("tag", Range(1, 4094), "the VLAN of untagged frames"),
    implemented(
        "trunks",
        Form("VLANs such as 10;20-30", |text| values::vlans(text).is_some()),
        "the VLANs of tagged frames; needs a VLAN-aware bridge",
    ),
    implemented("rate", Decimal, "the limit for each direction in MiB/s; 0 is none"),
    implemented(
        "host-managed",
        Boolean,
        "LXC sets static addresses, and no file is written; the host runs no DHCP client",
    ),
]);
