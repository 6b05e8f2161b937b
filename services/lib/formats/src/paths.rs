//! Paths of the shared files, relative to `/etc/pve`.

use quorate_types::{GuestKind, Vmid};

/// Storage definitions.
pub const STORAGE_CFG: &str = "storage.cfg";
/// Scheduled jobs.
pub const JOBS_CFG: &str = "jobs.cfg";
/// Replication jobs.
pub const REPLICATION_CFG: &str = "replication.cfg";
/// Cluster-wide options.
pub const DATACENTER_CFG: &str = "datacenter.cfg";
/// Users, groups and permissions.
pub const USER_CFG: &str = "user.cfg";
/// Password hashes.
pub const SHADOW_CFG: &str = "priv/shadow.cfg";
/// The users' second factors.
pub const TFA_CFG: &str = "priv/tfa.cfg";
/// The secrets of API tokens.
pub const TOKEN_CFG: &str = "priv/token.cfg";
/// Authentication realms.
pub const DOMAINS_CFG: &str = "domains.cfg";
/// Size limits of the config store.
pub const LIMITS_CFG: &str = "limits.cfg";
/// HA resources.
pub const HA_RESOURCES: &str = "ha/resources.cfg";
/// HA groups.
pub const HA_GROUPS: &str = "ha/groups.cfg";
/// HA affinity rules.
pub const HA_RULES: &str = "ha/rules.cfg";
/// The HA manager's state.
pub const HA_MANAGER_STATUS: &str = "ha/manager_status";
/// The directory of the cluster-wide locks.
pub const LOCKS: &str = "priv/lock";
/// The directory of the migration records.
pub const MIGRATIONS: &str = "migrations";
/// Written together with a custom certificate that was renewed unattended.
pub const CERTIFICATE_RENEWAL: &str = "priv/quorate/certificate-renewal";
/// The directory with one empty file per restored or dismissed conflict copy. It is replicated, so one command settles the copies
/// of all nodes that lost the same changes.
pub const RESOLVED_CONFLICTS: &str = "priv/quorate/conflicts";
/// A random text that distinguishes the saved copies of this config store from those of another.
pub const BACKUP_ID: &str = "priv/quorate/backup-id";
/// The lost cluster whose configuration `pvecm recover` has restored.
pub const RECOVERY: &str = "priv/quorate/recovery.json";
/// The directory of the guest leases.
pub const LEASES: &str = "priv/lease";
/// The directory of the records of guest operations.
pub const OPERATIONS: &str = "priv/quorate/operations";
/// The directory of the records of replication jobs.
pub const REPLICATION: &str = "priv/quorate/replication";
/// Rewritten whenever `pvesm free` begins to delete a volume. Only its version is read.
pub const DELETIONS: &str = "priv/quorate/operations/deletions";

/// Whether a path is `base` or below it.
#[must_use]
pub fn is_below(path: &str, base: &str) -> bool {
    path.strip_prefix(base).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The directory of a node's VM or container configs.
#[must_use]
pub fn guest_directory(node: &str, kind: GuestKind) -> String {
    format!("nodes/{node}/{}", kind.folder())
}

/// A guest's config.
#[must_use]
pub fn guest_config(node: &str, kind: GuestKind, vmid: Vmid) -> String {
    format!("{}/{vmid}.conf", guest_directory(node, kind))
}

/// The parsed path of a guest's config: `nodes/NODE/{qemu-server,lxc}/VMID.conf`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestPath<'a> {
    /// The node that owns the guest.
    pub node: &'a str,
    /// VM or container.
    pub kind: GuestKind,
    /// The guest.
    pub vmid: Vmid,
}

impl<'a> GuestPath<'a> {
    /// `None` for any other path.
    #[must_use]
    pub fn parse(path: &'a str) -> Option<Self> {
        let (node, rest) = path.strip_prefix("nodes/")?.split_once('/')?;
        let (directory, file) = rest.split_once('/')?;
        let kind = GuestKind::ALL.into_iter().find(|kind| kind.folder() == directory)?;
        (!node.is_empty()).then_some(Self { node, kind, vmid: Vmid::of_file(file)? })
    }
}
