//! The types of storage, what each can do, and how each keeps a late write from a volume after a takeover.
//!
//! No `match` in this file has a wildcard arm, so a new type does not compile until it has stated every property.

use std::collections::BTreeMap;

use quorate_types::GuestKind;

use self::StorageKind::{
    Btrfs, CephFs, Cifs, Directory, GlusterFs, Lvm, LvmThin, Nfs, Rbd, Restic, Unknown, ZfsPool,
};
use crate::syntax::property::boolean;

/// The type of a storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageKind {
    /// A directory with image files.
    Directory,
    /// A btrfs file system, which is used as a directory.
    Btrfs,
    /// An NFS share.
    Nfs,
    /// An SMB share.
    Cifs,
    /// A CephFS that the administrator mounts.
    CephFs,
    /// A GlusterFS volume that the administrator mounts.
    GlusterFs,
    /// Logical volumes in a volume group, which may be shared.
    Lvm,
    /// Thin volumes in an LVM thin pool.
    LvmThin,
    /// Zvols and file systems in a local ZFS pool.
    ZfsPool,
    /// Images in a Ceph pool.
    Rbd,
    /// Encrypted restic repositories, one for each guest. It holds only backups.
    Restic,
    /// Any type that is not supported. Such a storage is offline.
    Unknown,
}

/// What a type of storage can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// It is a directory: volumes are raw or qcow2 files, and it can hold ISO images, templates, backups and snippets.
    /// Other storages hold only raw disks and other volumes of guests, or only backups.
    pub has_files: bool,
    /// How it takes snapshots.
    pub snapshots: Snapshots,
    /// It has base images and linked clones.
    pub has_linked_clones: bool,
    /// A container's volume is a [subvolume](crate::guest::volume::Format::Subvol), not a raw image.
    pub has_subvolumes: bool,
}

/// How a type of storage takes snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snapshots {
    /// It has none.
    None,
    /// Inside qcow2 images. While a VM runs, only its QEMU may create and delete them.
    Qcow2,
    /// The storage creates and deletes them, also while a guest uses the volume.
    Native,
}

/// The reach of the file locks on a mounted file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Locks {
    /// All users of the file system share one kernel, and so its locks and its cache.
    OneKernel,
    /// All hosts see each other's locks.
    Shared,
    /// NFS before version 4.
    Nfs3,
    /// NFS whose mount options keep the locks on the client.
    NfsLocal,
    /// NFS whose client takes a lost lock again and continues to write.
    NfsRecovered,
    /// Any other file system, by its type.
    Unreliable(String),
}

/// What keeps the writes of a guest's old node from a volume after another node has taken the guest over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protection {
    /// No other host sees the volume. After a takeover, the guest runs on a replica, which these writes do not reach.
    Local,
    /// The new node cannot open the image while the old one holds its lock.
    Lock,
    /// The new node has the storage reject the old node's client.
    Blocklist,
    /// With `image-locking 0`, the administrator has accepted a second writer to a VM's disk.
    Waived,
    /// Only a watchdog's reset stops the writes. The cause is the predicate of a sentence about the volume.
    None(String),
}

impl Protection {
    /// Why the volume has no protection, if it has none.
    #[must_use]
    pub fn risk(self) -> Option<String> {
        match self {
            Self::None(cause) => Some(cause),
            Self::Local | Self::Lock | Self::Blocklist | Self::Waived => None,
        }
    }
}

impl StorageKind {
    /// The supported types, by their names in `storage.cfg`.
    pub const NAMES: [(&str, Self); 11] = [
        ("dir", Directory),
        ("btrfs", Btrfs),
        ("nfs", Nfs),
        ("cifs", Cifs),
        ("cephfs", CephFs),
        ("glusterfs", GlusterFs),
        ("lvm", Lvm),
        ("lvmthin", LvmThin),
        ("zfspool", ZfsPool),
        ("rbd", Rbd),
        ("restic", Restic),
    ];

    /// The type of this name, in any case.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self::NAMES
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map_or(Unknown, |(_, kind)| *kind)
    }

    /// Whether a node can use a storage of this type.
    #[must_use]
    pub fn is_supported(self) -> bool {
        self != Unknown
    }

    /// The protection of a guest's volume on a storage with these `settings`.
    ///
    /// `observed` describes the file system that holds the image. Without it, the result is the best that the settings allow, and
    /// the guest's node may still find a risk.
    #[must_use]
    pub fn protection(
        self,
        settings: &BTreeMap<String, String>,
        guest: GuestKind,
        observed: Option<Locks>,
    ) -> Protection {
        let (is_vm, none) = (guest == GuestKind::Vm, |cause: &str| Protection::None(cause.to_owned()));
        let configured = match self {
            Directory | Btrfs | CephFs => Locks::Shared,
            Nfs => nfs_locks(settings.get("options").map_or("", String::as_str)),
            Cifs => Locks::Unreliable("cifs".to_owned()),
            GlusterFs => Locks::Unreliable("fuse.glusterfs".to_owned()),
            Rbd => return Protection::Blocklist,
            ZfsPool => return Protection::Local,
            // A container has replicas only on ZFS.
            LvmThin if is_vm => return Protection::Local,
            Lvm if is_vm && !locks_images(settings) => return Protection::Waived,
            // The lock of a block device stays in one kernel.
            Lvm | LvmThin | Restic | Unknown => return none("is on a storage without locks between hosts"),
        };
        match (locks_images(settings), observed.unwrap_or(configured)) {
            (false, _) if is_vm => Protection::Waived,
            // The host writes a container's cache back even after its kill, so a second writer cannot be accepted.
            (false, _) => none("is on a storage with 'image-locking 0'"),
            (true, Locks::OneKernel) => Protection::Local,
            (true, Locks::Shared) => Protection::Lock,
            (true, Locks::Nfs3) => none("is on NFS 3, which accepts writes after the loss of a lock"),
            (true, Locks::NfsLocal) => none("is on NFS with local locks"),
            (true, Locks::NfsRecovered) => {
                none("is on NFS, and the kernel has nfs.recover_lost_locks enabled")
            }
            (true, Locks::Unreliable(name)) => {
                none(&format!("is on a file system without reliable locks between hosts ({name})"))
            }
        }
    }

    /// What it can do. A type that is not supported counts as a directory.
    #[must_use]
    pub fn capabilities(self) -> Capabilities {
        let (has_files, snapshots, has_linked_clones, has_subvolumes) = match self {
            Directory | Btrfs | Nfs | Cifs | CephFs | GlusterFs | Unknown => {
                (true, Snapshots::Qcow2, true, false)
            }
            Lvm | Restic => (false, Snapshots::None, false, false),
            LvmThin | Rbd => (false, Snapshots::Native, true, false),
            ZfsPool => (false, Snapshots::Native, true, true),
        };
        Capabilities { has_files, snapshots, has_linked_clones, has_subvolumes }
    }

    /// Whether all nodes see the same volumes; `None` if the setting `shared` decides.
    pub(super) fn is_shared(self) -> Option<bool> {
        match self {
            Nfs | Cifs | CephFs | GlusterFs | Rbd => Some(true),
            // Only one host at a time can use a thin pool or a ZFS pool.
            LvmThin | ZfsPool => Some(false),
            Directory | Btrfs | Lvm | Restic | Unknown => None,
        }
    }

    /// The default of the setting `content`.
    pub(super) fn default_content(self) -> &'static str {
        match self {
            Lvm | Rbd => "images",
            Restic => "backup",
            LvmThin | ZfsPool => "images,rootdir",
            Directory | Btrfs | Nfs | Cifs | CephFs | GlusterFs | Unknown => {
                "images,rootdir,vztmpl,iso,backup,snippets"
            }
        }
    }

    /// The file system types that the kernel reports for its network share; empty if it is not a share.
    #[must_use]
    pub fn share_file_systems(self) -> &'static [&'static str] {
        match self {
            Nfs => &["nfs", "nfs4"],
            Cifs => &["cifs", "smb3"],
            CephFs => &["ceph", "fuse.ceph-fuse"],
            GlusterFs => &["fuse.glusterfs"],
            Directory | Btrfs | Lvm | LvmThin | ZfsPool | Rbd | Restic | Unknown => &[],
        }
    }

    /// Whether a volume gets all its space when it is created, and must be zeroed before use.
    #[must_use]
    pub fn is_thick(self) -> bool {
        match self {
            Lvm => true,
            Directory | Btrfs | Nfs | Cifs | CephFs | GlusterFs | LvmThin | ZfsPool | Rbd | Restic
            | Unknown => false,
        }
    }

    /// Whether a guest's writes fail when it is full. Thick LVM has allocated their space, and RBD blocks them instead.
    #[must_use]
    pub fn fails_writes_when_full(self) -> bool {
        match self {
            Lvm | Rbd | Restic => false,
            Directory | Btrfs | Nfs | Cifs | CephFs | GlusterFs | LvmThin | ZfsPool | Unknown => true,
        }
    }

    /// Whether the file system in a raw volume must be frozen for a native snapshot. LVM freezes it by itself.
    #[must_use]
    pub fn needs_freeze(self) -> bool {
        match self {
            ZfsPool | Rbd => true,
            Directory | Btrfs | Nfs | Cifs | CephFs | GlusterFs | Lvm | LvmThin | Restic | Unknown => false,
        }
    }

    /// Whether its volumes have an identity, which a synchronous replica needs.
    #[must_use]
    pub fn can_hold_replicas(self) -> bool {
        match self {
            Directory | Lvm | LvmThin | ZfsPool => true,
            Btrfs | Nfs | Cifs | CephFs | GlusterFs | Rbd | Restic | Unknown => false,
        }
    }
}

/// Whether `image-locking` is on. An invalid value counts as on, and makes the storage unusable.
pub(super) fn locks_images(settings: &BTreeMap<String, String>) -> bool {
    settings.get("image-locking").and_then(|value| boolean(value)) != Some(false)
}

/// The locks that an NFS mount with these options will have: see nfs(5).
fn nfs_locks(options: &str) -> Locks {
    let has = |wanted: &[&str]| options.split(',').any(|option| wanted.contains(&option.trim()));
    if has(&["vers=3", "nfsvers=3"]) {
        Locks::Nfs3
    } else if has(&["nolock", "local_lock=all", "local_lock=posix"]) {
        Locks::NfsLocal
    } else {
        Locks::Shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_has_a_protection_for_each_kind_of_guest() {
        let unreliable = || Some(Locks::Unreliable("ocfs2".to_owned()));
        // The name of a protection, or a part of the cause for which there is none.
        let table = [
            ("dir", "", None, "Lock", "Lock"),
            ("dir", "", Some(Locks::OneKernel), "Local", "Local"),
            ("dir", "", unreliable(), "(ocfs2)", "(ocfs2)"),
            ("dir", "image-locking 0", unreliable(), "Waived", "'image-locking 0'"),
            ("dir", "image-locking never", None, "Lock", "Lock"),
            ("btrfs", "", Some(Locks::OneKernel), "Local", "Local"),
            ("nfs", "", None, "Lock", "Lock"),
            ("nfs", "options local_lock=flock", None, "Lock", "Lock"),
            ("nfs", "options soft,vers=3", None, "NFS 3", "NFS 3"),
            ("nfs", "options hard, nolock", None, "local locks", "local locks"),
            ("nfs", "options nolock", Some(Locks::Shared), "Lock", "Lock"),
            ("nfs", "", Some(Locks::Nfs3), "NFS 3", "NFS 3"),
            ("nfs", "", Some(Locks::NfsRecovered), "recover_lost_locks", "recover_lost_locks"),
            ("cifs", "", None, "(cifs)", "(cifs)"),
            ("cifs", "image-locking 0", None, "Waived", "'image-locking 0'"),
            ("cephfs", "", None, "Lock", "Lock"),
            ("glusterfs", "", None, "glusterfs", "glusterfs"),
            ("lvm", "shared 1", None, "without locks", "without locks"),
            ("lvm", "image-locking 0", None, "Waived", "without locks"),
            ("lvmthin", "", None, "Local", "without locks"),
            ("zfspool", "", None, "Local", "Local"),
            ("rbd", "image-locking 0", None, "Blocklist", "Blocklist"),
            ("restic", "", None, "without locks", "without locks"),
            ("iscsi", "", Some(Locks::Shared), "without locks", "without locks"),
            ("iscsi", "image-locking 0", None, "without locks", "without locks"),
        ];
        assert!(StorageKind::NAMES.iter().all(|(name, _)| table.iter().any(|row| row.0 == *name)));
        for (name, setting, observed, of_vm, of_container) in table {
            let settings = setting
                .split_once(' ')
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into_iter()
                .collect();
            for (guest, expected) in [(GuestKind::Vm, of_vm), (GuestKind::Container, of_container)] {
                let found = StorageKind::of(name).protection(&settings, guest, observed.clone());
                let is_expected = match &found {
                    Protection::None(cause) => cause.contains(expected),
                    protected => format!("{protected:?}") == expected,
                };
                assert!(is_expected, "{name} with '{setting}', {guest:?}: {found:?}");
            }
        }
    }
}
