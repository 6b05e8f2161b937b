//! The operations of the worker, each with its result.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Backup, BackupRef, Error, Target};

/// A request with a typed result.
pub trait Operation: Into<AnyOperation> {
    /// The result of a success.
    type Output: Serialize + DeserializeOwned;
}

macro_rules! operations {
    ($($name:ident -> $output:ty,)*) => {
        /// Any [`Operation`].
        #[derive(Debug, Clone, Serialize, Deserialize)]
        pub enum AnyOperation {
            $(#[doc = concat!("[`", stringify!($name), "`]")] $name(Box<$name>),)*
        }
        $(
            impl From<$name> for AnyOperation {
                fn from(operation: $name) -> Self {
                    Self::$name(Box::new(operation))
                }
            }
            impl Operation for $name {
                type Output = $output;
            }
        )*
    };
}

operations! {
    Connect -> Space,
    List -> Listing,
    Save -> Saved,
    Restore -> (),
    RestoreTree -> (),
    ReadTexts -> BTreeMap<String, String>,
    Browse -> Vec<Entry>,
    Dump -> (),
    Serve -> (),
    Relabel -> Backup,
    Forget -> (),
    Check -> (),
    CopyTo -> (),
}

/// Verifies the address, the login and the password. Every other operation needs a storage that has been created.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Connect {
    /// Creates the storage unless it exists.
    pub create: bool,
}

/// The capacity of a directory's file system. A server does not report one, so both are zero.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Space {
    /// Its size in bytes.
    pub total: u64,
    /// Its free bytes.
    pub available: u64,
}

/// Lists backups.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct List {
    /// Selects the repositories whose names begin with this.
    pub prefix: String,
}

/// The result of [`List`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Listing {
    /// The selected repositories, including empty ones.
    pub repositories: Vec<String>,
    /// Their backups, by repository and then by time.
    pub backups: Vec<Backup>,
    /// The repositories and snapshots that cannot be read. They do not hide the others.
    pub faults: Vec<Error>,
}

/// Makes a backup, and first the repository if it is new.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Save {
    /// The guest's repository.
    pub repository: String,
    /// The time of the backup, in seconds since the Unix epoch.
    pub time: i64,
    /// Metadata for listings; at most 64 KiB.
    pub labels: BTreeMap<String, String>,
    /// Files at the top of the backup, such as the configuration, by name.
    pub attachments: BTreeMap<String, Attachment>,
    /// The disk images, which are read in this order, with one connection each.
    pub disks: Vec<DiskSource>,
    /// A container's files, which become `/rootfs`.
    pub tree: Option<TreeSource>,
    /// Limits reading, in bytes per second.
    pub rate: Option<u64>,
}

/// The content of a file in [`Save::attachments`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Attachment {
    /// This text.
    Text(String),
    /// The content of this local file.
    File(PathBuf),
}

/// An NBD export on a Unix socket. The worker connects once, when the disk's turn has come.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Export {
    /// The socket.
    pub socket: PathBuf,
    /// The export's name.
    pub name: String,
}

/// A disk to back up.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskSource {
    /// Its name in the backup.
    pub name: String,
    /// Its volume ID.
    pub volume: String,
    /// Its size, which the export must have at least.
    pub bytes: u64,
    /// Its unchanging content.
    pub export: Export,
    /// The token of the bitmap that records from this backup on. No two disks may share one.
    pub token: Option<String>,
    /// The writes since an earlier backup.
    pub changes: Changes,
}

/// The caller's knowledge of the writes to a disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Changes {
    /// There is no usable bitmap, for this reason, which is logged.
    Unknown(String),
    /// A bitmap has recorded all writes. The parent is the disk with this token and the same size, whatever its volume.
    Ranges {
        /// The [`DiskSource::token`] of the backup since which it has recorded.
        since: String,
        /// The offsets and lengths of the writes. The last may exceed the disk.
        ranges: Vec<(u64, u64)>,
    },
}

/// A directory to back up with stock restic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TreeSource {
    /// The directory. Mount points below it are included.
    pub directory: PathBuf,
    /// Patterns of restic's `--exclude`. One that begins with `/` is relative to the directory.
    pub excludes: Vec<String>,
    /// The command that restic's command line is appended to, such as `lxc-usernsexec -m … --`. It must keep the
    /// environment, the working directory and the network namespace. restic needs no access to the storage.
    pub wrapper: Vec<String>,
}

/// The result of [`Save`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Saved {
    /// The backup, which is durable.
    pub backup: Backup,
    /// The bytes by which the repository has grown.
    pub stored_bytes: u64,
    /// One report for each disk.
    pub disks: Vec<DiskReport>,
    /// The first damaged or missing file that the backup has found in the repository. Earlier backups may need it.
    pub damage: Option<String>,
}

/// How a disk was read.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DiskReport {
    /// The disk.
    pub name: String,
    /// The bytes that were read from the export.
    pub read_bytes: u64,
    /// Why the whole disk was read; `None` for an increment.
    pub full_read: Option<String>,
    /// The bitmap had missed a write. This backup is correct, but earlier ones may not be, which deserves a finding.
    pub bitmap_was_wrong: bool,
}

/// Writes some or all disks of a backup, and flushes them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Restore {
    /// The backup.
    pub backup: BackupRef,
    /// The disks, which are written in this order.
    pub disks: Vec<DiskTarget>,
    /// Limits writing, in bytes per second.
    pub rate: Option<u64>,
}

/// A volume to restore into.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskTarget {
    /// The disk's name in the backup.
    pub name: String,
    /// A writable export of at least the disk's size.
    pub export: Export,
    /// The export reads as zeros, so zeros are not written. Otherwise all of it is overwritten.
    pub is_zeroed: bool,
}

/// Restores a container's files with stock restic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestoreTree {
    /// The backup.
    pub backup: BackupRef,
    /// The existing directory that receives the content of `/rootfs`.
    pub directory: PathBuf,
    /// As [`TreeSource::excludes`].
    pub excludes: Vec<String>,
    /// As [`TreeSource::wrapper`].
    pub wrapper: Vec<String>,
    /// Limits the download, in bytes per second.
    pub rate: Option<u64>,
}

/// Returns attachments of at most 4 MiB as text. Those that the backup lacks are missing from the result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadTexts {
    /// The backup.
    pub backup: BackupRef,
    /// The attachments.
    pub names: Vec<String>,
}

/// Lists a directory of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Browse {
    /// The backup.
    pub backup: BackupRef,
    /// The directory, such as `/rootfs/etc`. Symbolic links are not followed.
    pub path: String,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its name.
    pub name: String,
    /// restic's word for its type: `file`, `dir`, `symlink`, `dev`, `chardev`, `fifo` or `socket`.
    pub kind: String,
    /// The size of a file.
    pub bytes: u64,
    /// Its last modification, in seconds since the Unix epoch.
    pub modified: i64,
}

/// Writes out a file, a disk image or an attachment, or a directory as a tar archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dump {
    /// The backup.
    pub backup: BackupRef,
    /// The path in the backup.
    pub path: String,
    /// A FIFO, or a file that is created or truncated.
    pub output: PathBuf,
}

/// Serves each disk of a backup as a read-only NBD export of its name, to any number of connections.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Serve {
    /// The backup.
    pub backup: BackupRef,
    /// The Unix socket to create, in a directory that only the clients can enter.
    pub socket: PathBuf,
    /// With this, the server outlives its caller, and ends after so many seconds without a connection.
    pub idle_seconds: Option<u64>,
}

/// Changes labels. This also works on an append-only server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Relabel {
    /// The backup.
    pub backup: BackupRef,
    /// The new values; `None` removes a label.
    pub labels: BTreeMap<String, Option<String>>,
}

/// The label that, with any value but the empty one, makes [`Forget`] reject a backup.
pub const PROTECTED: &str = "protected";

/// Removes backups with stock restic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Forget {
    /// The repository.
    pub repository: String,
    /// The [`BackupRef::id`] of each backup. There may be none.
    pub ids: Vec<String>,
    /// Also frees the space that no backup uses.
    pub prune: bool,
}

/// The repository that lists the others. It is in no [`Listing`], but can be checked.
pub const CATALOG: &str = "catalog";

/// Verifies a repository with stock restic. A fault is an error of the kind `Damaged`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Check {
    /// The repository.
    pub repository: String,
    /// Also reads all data back.
    pub read_data: bool,
}

/// Copies backups to the repository of the same name in another storage, with stock restic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CopyTo {
    /// The repository.
    pub repository: String,
    /// The [`BackupRef::id`] of each backup, or `None` for all. Those that are there already are skipped.
    pub ids: Option<Vec<String>>,
    /// The other storage.
    pub destination: Target,
}
