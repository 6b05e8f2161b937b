//! The privileges and built-in roles of Proxmox VE.

use std::{
    fmt,
    ops::{BitAnd, BitOr, Sub},
};

use crate::users::{ADMINISTRATOR, AUDITOR};

/// The role that cancels all others on its path.
pub const NO_ACCESS: &str = "NoAccess";

/// The least built-in role of an area that has a privilege.
#[derive(Clone, Copy)]
enum Tier {
    Audit,
    User,
    Admin,
    Root,
}

macro_rules! privileges {
    ($($variant:ident = $name:literal, $tier:ident: $doc:literal,)*) => {
        /// A privilege. The variants are sorted by name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Privilege {
            $(#[doc = $doc] $variant,)*
        }

        impl Privilege {
            /// All privileges.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];
        }

        const TABLE: &[(&str, Tier)] = &[$(($name, Tier::$tier),)*];
    };
}

privileges! {
    DatastoreAllocate = "Datastore.Allocate", Admin: "Delete volumes and configure the storage.",
    DatastoreAllocateSpace = "Datastore.AllocateSpace", User: "Allocate volumes.",
    DatastoreAllocateTemplate = "Datastore.AllocateTemplate", Admin: "Upload images and templates.",
    DatastoreAudit = "Datastore.Audit", Audit: "View a storage.",
    GroupAllocate = "Group.Allocate", Admin: "Create, change and delete groups.",
    MappingAudit = "Mapping.Audit", Audit: "View resource mappings.",
    MappingModify = "Mapping.Modify", Admin: "Change resource mappings.",
    MappingUse = "Mapping.Use", User: "Use resource mappings.",
    PermissionsModify = "Permissions.Modify", Root: "Change ACL entries.",
    PoolAllocate = "Pool.Allocate", Admin: "Create, change and delete pools.",
    PoolAudit = "Pool.Audit", Audit: "View a pool.",
    RealmAllocate = "Realm.Allocate", Root: "Create, change and delete realms.",
    RealmAllocateUser = "Realm.AllocateUser", Admin: "Add users to a realm.",
    SdnAllocate = "SDN.Allocate", Admin: "Configure networks.",
    SdnAudit = "SDN.Audit", Audit: "View networks.",
    SdnUse = "SDN.Use", User: "Connect a guest to a bridge.",
    SysAccessNetwork = "Sys.AccessNetwork", Root: "Make a node download from a URL.",
    SysAudit = "Sys.Audit", Audit: "View the status and configuration of nodes and the cluster.",
    SysConsole = "Sys.Console", Admin: "Configure HA.",
    SysIncoming = "Sys.Incoming", Root: "Receive guests from other clusters.",
    SysModify = "Sys.Modify", Root: "Configure nodes and the cluster.",
    SysPowerMgmt = "Sys.PowerMgmt", Root: "Manage the power state of a node.",
    SysSyslog = "Sys.Syslog", Admin: "Read logs.",
    UserModify = "User.Modify", Admin: "Create, change and delete users.",
    VmAllocate = "VM.Allocate", Admin: "Create and destroy guests.",
    VmAudit = "VM.Audit", Audit: "View a guest.",
    VmBackup = "VM.Backup", User: "Back up and restore.",
    VmClone = "VM.Clone", Admin: "Clone.",
    VmConfigCdrom = "VM.Config.CDROM", User: "Change CD-ROM media.",
    VmConfigCpu = "VM.Config.CPU", Admin: "Change CPU settings.",
    VmConfigCloudinit = "VM.Config.Cloudinit", User: "Change cloud-init settings.",
    VmConfigDisk = "VM.Config.Disk", Admin: "Change disks.",
    VmConfigHwType = "VM.Config.HWType", Admin: "Change emulated hardware.",
    VmConfigMemory = "VM.Config.Memory", Admin: "Change memory settings.",
    VmConfigNetwork = "VM.Config.Network", Admin: "Change NICs.",
    VmConfigOptions = "VM.Config.Options", Admin: "Change other settings.",
    VmConsole = "VM.Console", User: "Use the console.",
    VmGuestAgentAudit = "VM.GuestAgent.Audit", Audit: "Query the guest agent.",
    VmGuestAgentFileRead = "VM.GuestAgent.FileRead", User: "Read files through the guest agent.",
    VmGuestAgentFileSystemMgmt = "VM.GuestAgent.FileSystemMgmt", User: "Freeze, thaw and trim file systems.",
    VmGuestAgentFileWrite = "VM.GuestAgent.FileWrite", User: "Write files through the guest agent.",
    VmGuestAgentUnrestricted = "VM.GuestAgent.Unrestricted", Admin: "Send any command to the guest agent.",
    VmMigrate = "VM.Migrate", Admin: "Migrate.",
    VmPowerMgmt = "VM.PowerMgmt", User: "Start, stop, reset and suspend.",
    VmReplicate = "VM.Replicate", Admin: "Configure replication.",
    VmSnapshot = "VM.Snapshot", Admin: "Create and delete snapshots.",
    VmSnapshotRollback = "VM.Snapshot.Rollback", Admin: "Roll back to a snapshot.",
}

impl Privilege {
    /// The name in `user.cfg`, such as `VM.Audit`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        TABLE[self as usize].0
    }

    /// The privilege of this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        TABLE.binary_search_by_key(&name, |(name, _)| *name).ok().map(|index| Self::ALL[index])
    }
}

impl fmt::Display for Privilege {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A set of privileges.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Privileges(u64);

impl Privileges {
    /// No privilege.
    pub const NONE: Self = Self(0);
    /// Every privilege.
    pub const ALL: Self = Self::up_to(Tier::Root);
    /// Those of the role `PVEAuditor`.
    pub const AUDIT: Self = Self::up_to(Tier::Audit);

    const fn up_to(tier: Tier) -> Self {
        let (mut bits, mut index) = (0, 0);
        while index < TABLE.len() {
            if TABLE[index].1 as u8 <= tier as u8 {
                bits |= 1 << index;
            }
            index += 1;
        }
        Self(bits)
    }

    /// The set of these privileges.
    #[must_use]
    pub const fn of(privileges: &[Privilege]) -> Self {
        let (mut bits, mut index) = (0, 0);
        while index < privileges.len() {
            bits |= 1 << privileges[index] as u8;
            index += 1;
        }
        Self(bits)
    }

    /// Whether the set has this privilege.
    #[must_use]
    pub const fn contains(self, privilege: Privilege) -> bool {
        self.0 & (1 << privilege as u8) != 0
    }

    /// Whether the set has every privilege of `other`.
    #[must_use]
    pub const fn contains_all(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The privileges, sorted by name.
    pub fn iter(self) -> impl Iterator<Item = Privilege> {
        Privilege::ALL.iter().copied().filter(move |privilege| self.contains(*privilege))
    }

    /// The names of the privileges, sorted.
    #[must_use]
    pub fn names(self) -> Vec<String> {
        self.iter().map(|privilege| privilege.name().to_owned()).collect()
    }
}

impl fmt::Debug for Privileges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl FromIterator<Privilege> for Privileges {
    fn from_iter<I: IntoIterator<Item = Privilege>>(privileges: I) -> Self {
        privileges.into_iter().fold(Self::NONE, |set, privilege| set | Self::of(&[privilege]))
    }
}

impl BitOr for Privileges {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Privileges {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Privileges {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// The built-in roles with their privileges, sorted by name.
pub fn built_in_roles() -> impl Iterator<Item = (&'static str, Privileges)> {
    let area = |prefixes: &[&str], tier| -> Privileges {
        let is_in_area =
            |privilege: &Privilege| prefixes.iter().any(|prefix| privilege.name().starts_with(prefix));
        Privileges::up_to(tier).iter().filter(is_in_area).collect()
    };
    [
        (ADMINISTRATOR, Privileges::ALL),
        (NO_ACCESS, Privileges::NONE),
        ("PVEAdmin", Privileges::up_to(Tier::Admin) - Privileges::of(&[Privilege::MappingModify])),
        (AUDITOR, Privileges::AUDIT),
        ("PVEDatastoreAdmin", area(&["Datastore."], Tier::Admin)),
        ("PVEDatastoreUser", area(&["Datastore."], Tier::User)),
        ("PVEMappingAdmin", area(&["Mapping."], Tier::Admin)),
        ("PVEMappingUser", area(&["Mapping."], Tier::User)),
        ("PVEPoolAdmin", area(&["Pool."], Tier::Admin)),
        ("PVEPoolUser", area(&["Pool."], Tier::User)),
        ("PVESDNAdmin", area(&["SDN."], Tier::Admin)),
        ("PVESDNUser", area(&["SDN."], Tier::User)),
        ("PVESysAdmin", area(&["Sys."], Tier::Admin)),
        ("PVETemplateUser", Privileges::of(&[Privilege::VmAudit, Privilege::VmClone])),
        ("PVEUserAdmin", area(&["User.", "Group.", "Realm."], Tier::Admin)),
        ("PVEVMAdmin", area(&["VM."], Tier::Admin)),
        ("PVEVMUser", area(&["VM."], Tier::User)),
    ]
    .into_iter()
}
