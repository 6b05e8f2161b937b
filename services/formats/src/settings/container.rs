//! The keys of `lxc/VMID.conf`.

use super::{
    schema::{
        Schema, Support,
        Values::{Any, Boolean, Decimal, False, Integer, ListOf, OneOf, Other, True},
        ignored, implemented, options, rejected, strict,
    },
    vm::STARTUP,
};

/// The configuration of a container. Raw `lxc.*` lines are passed to LXC, which validates them.
pub static CONTAINER: Schema = Schema {
    unknown: Support::Ignored,
    invalid: Support::Rejected,
    rows: &[
        implemented("hostname", Any, "the host name at start; /etc/hostname is not written"),
        implemented("description tags ostype", Any, "stored and shown"),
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
        implemented("cores cpulimit", Decimal, "CPU time; the smaller one applies"),
        implemented("cpuunits", Integer, "CPU weight"),
        options("rootfs", Some("volume"), &ROOTFS),
        implemented("unused[256]", Any, "a detached volume"),
        rejected("mp[256]", Any, "mount points are not mounted, so their data would go to the root volume"),
        rejected("dev[256]", Any, "the container would not get the host's device"),
        options("net[32]", None, &NIC),
        ignored("nameserver searchdomain", Any, "/etc/resolv.conf is not written"),
        ignored("timezone", Any, "/etc/localtime is not written"),
        implemented("tty", Integer, "the number of terminals"),
        implemented("console", True, "the default"),
        implemented("cmode", OneOf("tty"), "the default"),
        ignored("console cmode", Other, "LXC's default console is used"),
        implemented("entrypoint", OneOf("/sbin/init"), "the default"),
        rejected("entrypoint", Other, "the container would run /sbin/init instead"),
        ignored("env", Any, "the variables are not set; use lxc.environment lines"),
        ignored("debug", True, "LXC always writes a debug log"),
        implemented("debug", False, "the default"),
    ],
};

static FEATURES: Schema = strict(&[
    implemented("nesting", Boolean, "AppArmor allows nested containers"),
    implemented("keyctl", True, "keyctl() is always allowed"),
    ignored("keyctl", False, "keyctl() is always allowed"),
    implemented("fuse mknod force_rw_sys", False, "the default"),
    ignored("fuse mknod force_rw_sys mount", Any, "the container does not get this privilege"),
]);

static ROOTFS: Schema = strict(&[
    implemented("volume", Any, "a raw volume, or STORAGE:GIB at creation"),
    implemented("size", Any, "stored and shown"),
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

static NIC: Schema = strict(&[
    implemented("name bridge hwaddr mtu", Any, "the interface and its bridge"),
    implemented("type", OneOf("veth"), "the default"),
    ignored(
        "ip ip6",
        OneOf("dhcp"),
        "no network configuration is written; the container must run a DHCP client itself",
    ),
    implemented(
        "ip ip6 gw gw6",
        Other,
        "LXC sets static addresses; auto and manual are left to the container",
    ),
    implemented("link_down", Boolean, "the interface is down and not attached to the bridge"),
    implemented("firewall", Boolean, "filters the NIC's traffic"),
    rejected("tag trunks", Any, "the NIC would join the bridge's untagged network"),
    rejected("rate", Any, "the NIC would not be throttled"),
    ignored("host-managed", Any, "LXC always sets static addresses, and the host runs no DHCP client"),
]);
