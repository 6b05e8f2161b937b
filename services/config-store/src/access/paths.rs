//! The paths that a web session may write. All others are reserved for root, including those that a later version adds: certificates,
//! gateway addresses, `domains.cfg`, `limits.cfg`, `jobs.cfg`, `vzdump.cron`, `ha/fence.cfg`, `mapping/`, the daemons' state.

use config_store_core::{COROSYNC_CONF, ConfigPath, GuestConfig, GuestKind as IndexedKind};
use quorate_types::{GuestKind, Vmid};

/// A file that a session may write, by the validation that its content needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writable {
    /// A guest's configuration.
    Guest(GuestKind, Vmid),
    /// `storage.cfg`.
    Storage,
    /// `datacenter.cfg`.
    Datacenter,
    /// `corosync.conf`.
    Corosync,
    /// A file whose format has no way to name a host path, device or program.
    Plain,
    /// Something below `notes`, which no daemon reads.
    Note,
}

impl Writable {
    /// `None` if the path is not on the allow-list.
    pub(super) fn of(path: &ConfigPath) -> Option<Self> {
        if let Some(guest) = GuestConfig::of(path) {
            let kind = match guest.kind {
                IndexedKind::Qemu => GuestKind::Vm,
                IndexedKind::Lxc => GuestKind::Container,
                IndexedKind::Openvz => return None,
            };
            return Some(Self::Guest(kind, Vmid::try_from(guest.vmid).ok()?));
        }
        let is_guest_rules =
            |name: &str| name.strip_suffix(".fw").is_some_and(|id| id.parse::<Vmid>().is_ok());
        match path.names().collect::<Vec<_>>()[..] {
            ["storage.cfg"] => Some(Self::Storage),
            ["datacenter.cfg"] => Some(Self::Datacenter),
            [COROSYNC_CONF] => Some(Self::Corosync),
            ["user.cfg"]
            | ["ha", "resources.cfg" | "groups.cfg" | "rules.cfg"]
            | ["firewall", "cluster.fw"]
            | ["nodes", _, "host.fw"] => Some(Self::Plain),
            ["firewall", name] if is_guest_rules(name) => Some(Self::Plain),
            ["notes", ..] => Some(Self::Note),
            _ => None,
        }
    }

    /// Whether content that is allowed in a new file may replace any other. Not so where dropping root's settings changes a host
    /// path (`local` returns to its default) or the ring.
    pub(super) fn is_safe_over_anything(self) -> bool {
        !matches!(self, Self::Storage | Self::Corosync)
    }
}

/// Whether a session may create and remove this directory: those that hold writable files.
pub(super) fn is_writable_directory(path: &ConfigPath) -> bool {
    matches!(
        path.names().collect::<Vec<_>>()[..],
        ["firewall" | "ha" | "nodes"] | ["nodes", _] | ["nodes", _, "qemu-server" | "lxc"] | ["notes", ..]
    )
}
