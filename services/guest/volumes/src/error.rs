//! The errors of storages and volumes, and their gRPC statuses.

use std::{io, path::PathBuf};

use quorate_daemon::{status, telemetry::chain};
use quorate_formats::{guest::volume::VolumeError, storage::StorageError};
use quorate_types::Reason;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A volume ID is invalid.
    #[error(transparent)]
    VolumeName(#[from] VolumeError),
    /// `storage.cfg` is invalid.
    #[error("storage.cfg: {0}")]
    StorageConfig(#[from] StorageError),
    /// `storage.cfg` is not the one that the caller saw.
    #[error("storage.cfg was modified concurrently: read it again and retry")]
    StorageConfigChanged,
    /// The name of a new storage is in use.
    #[error("storage '{0}' already exists; change it with 'pvesm set', or choose another name")]
    StorageExists(String),
    /// A definition of a storage is rejected.
    #[error("storage '{name}': {reason}")]
    StorageInvalid {
        /// Its name.
        name: String,
        /// The cause.
        reason: String,
    },
    /// A server did not describe the file at a URL.
    #[error("cannot query the URL: {0}")]
    UrlFailed(String),
    /// A server of the catalog did not deliver a list of builds or checksums.
    #[error("cannot use {location}: {reason}")]
    CatalogFailed {
        /// The list's host and path.
        location: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// The content type, name or ID of a file is invalid.
    #[error(transparent)]
    Content(#[from] quorate_formats::content::ContentError),
    /// An upload or download did not complete.
    #[error("'{volume}' was not stored: {reason}")]
    TransferFailed {
        /// The file.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// The data of an upload or download is not the expected one.
    #[error("'{volume}' was not stored: its {algorithm} checksum is {found}, but {expected} was expected")]
    ChecksumMismatch {
        /// The file.
        volume: String,
        /// The hash function.
        algorithm: &'static str,
        /// The checksum of the request.
        expected: String,
        /// The checksum of the data.
        found: String,
    },
    /// The limit of concurrent uploads and downloads is reached.
    #[error(
        "this node already runs {} uploads and downloads; retry when one has finished",
        crate::content::TRANSFERS_MAX
    )]
    TooManyTransfers,
    /// There is no such storage.
    #[error("storage '{0}' does not exist in storage.cfg; 'pvesm status' lists the storages")]
    StorageUnknown(String),
    /// The storage cannot be used here.
    #[error("storage '{name}' cannot be used on this node: {reason}")]
    StorageUnusable {
        /// Its name.
        name: String,
        /// The cause.
        reason: String,
    },
    /// The storage has too little free space.
    #[error("storage '{name}' is full: {reason}")]
    StorageFull {
        /// Its name.
        name: String,
        /// What is exhausted, and the remedy.
        reason: String,
    },
    /// The storage has not responded within its deadline.
    #[error("storage '{name}' does not respond on this node: {reason}")]
    StorageHung {
        /// Its name.
        name: String,
        /// The cause.
        reason: String,
    },
    /// There is no such volume.
    #[error("volume '{0}' does not exist on this node")]
    VolumeUnknown(String),
    /// The volume already exists.
    #[error("volume '{0}' already exists")]
    VolumeExists(String),
    /// A tool of an earlier guestd still works on one of the guest's volumes.
    #[error(
        "a storage tool of an interrupted task is still running for guest {0}; see guestd's log, \
         and wait for the tool to exit"
    )]
    ToolRunning(u32),
    /// A guest uses the volume.
    #[error("volume '{0}' is in use by a running guest")]
    VolumeInUse(String),
    /// Another guest or image needs the volume.
    #[error("volume '{volume}' {reason}")]
    VolumeReferenced {
        /// Its name.
        volume: String,
        /// Who needs it, and the remedy.
        reason: String,
    },
    /// A replication job keeps the volume as its replica.
    #[error(
        "volume '{volume}' is the replica of a disk of guest {vmid}; delete its job with 'pvesr delete' instead"
    )]
    VolumeIsReplica {
        /// Its name.
        volume: String,
        /// The replicated guest.
        vmid: u32,
    },
    /// A template's image would be opened for writing.
    #[error("volume '{0}' is a template's base image and is read-only; use a clone of the template")]
    VolumeReadOnly(String),
    /// A command cannot handle one of a guest's volumes.
    #[error("{key} ({volume}): {reason}")]
    VolumeUnsupported {
        /// The key of its line.
        key: String,
        /// The volume as the line spells it.
        volume: String,
        /// The cause, and the remedy.
        reason: String,
    },
    /// Another process or host holds an image.
    #[error(
        "guest {vmid} cannot start until its disk is released: {reason}; an NFS server releases the disks of a \
         failed node when that node's NFS lease ends, typically after 90 s"
    )]
    ImageLocked {
        /// The guest.
        vmid: u32,
        /// The image and the symptom.
        reason: String,
    },
    /// Opening an image could reach a file outside its storage.
    #[error(
        "unsafe image '{volume}': {reason}; if you trust it, replace it with a standalone copy (qemu-img convert)"
    )]
    ImageUnsafe {
        /// The volume or file.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// An OVA or an OVF descriptor is invalid, damaged or unsupported.
    #[error("cannot import '{package}': {reason}")]
    PackageInvalid {
        /// Its file.
        package: String,
        /// The cause.
        reason: String,
    },
    /// A volume cannot be created or read.
    #[error("volume '{volume}': {reason}")]
    VolumeFailed {
        /// Its name.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// A web session asks for something that is reserved for root.
    #[error("{0}; only root can do this, with 'qm', 'pct', 'pvesm' or 'vzdump' on a node")]
    OperatorOnly(quorate_formats::guest::session::Denied),
    /// A field of the request is invalid.
    #[error("{field}: {reason}")]
    InvalidField {
        /// Its name.
        field: &'static str,
        /// The cause.
        reason: String,
    },
    /// I/O on a local file failed.
    #[error("cannot access {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A call to configd or another daemon failed. Its status is passed on unchanged.
    #[error("{}", .0.message())]
    ConfigStore(Box<Status>),
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    /// Whether the message should begin with the key whose volume or storage has failed.
    pub const fn concerns_key(&self) -> bool {
        matches!(
            self,
            Self::File { .. }
                | Self::ImageUnsafe { .. }
                | Self::InvalidField { .. }
                | Self::StorageFull { .. }
                | Self::StorageHung { .. }
                | Self::StorageUnknown(_)
                | Self::StorageUnusable { .. }
                | Self::VolumeExists(_)
                | Self::VolumeFailed { .. }
                | Self::VolumeInUse(_)
                | Self::VolumeReadOnly(_)
                | Self::VolumeUnknown(_)
        )
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> (Code, Reason, Vec<(&'static str, String)>) {
        use Code::{
            Aborted, AlreadyExists, FailedPrecondition, Internal, InvalidArgument, NotFound,
            PermissionDenied, ResourceExhausted,
        };
        match self {
            Self::OperatorOnly(error) => {
                (PermissionDenied, Reason::OperatorOnly, vec![("key", error.key.clone())])
            }
            Self::VolumeName(_) => (InvalidArgument, Reason::VolumeInvalid, vec![]),
            Self::StorageConfig(_) => (FailedPrecondition, Reason::StorageConfigMalformed, vec![]),
            Self::StorageConfigChanged => (Aborted, Reason::DigestMismatch, vec![]),
            Self::StorageExists(name) => {
                (AlreadyExists, Reason::StorageExists, vec![("storage", name.clone())])
            }
            Self::StorageInvalid { name, .. } => {
                (InvalidArgument, Reason::StorageInvalid, vec![("storage", name.clone())])
            }
            Self::UrlFailed(_) | Self::CatalogFailed { .. } => {
                (FailedPrecondition, Reason::TransferFailed, vec![])
            }
            Self::Content(_) => (InvalidArgument, Reason::VolumeInvalid, vec![]),
            Self::TransferFailed { volume, .. } => {
                (FailedPrecondition, Reason::TransferFailed, vec![("volume", volume.clone())])
            }
            Self::ChecksumMismatch { volume, .. } => {
                (FailedPrecondition, Reason::ChecksumMismatch, vec![("volume", volume.clone())])
            }
            Self::TooManyTransfers => (ResourceExhausted, Reason::TooManyTransfers, vec![]),
            Self::StorageUnknown(name) => (NotFound, Reason::StorageUnknown, vec![("storage", name.clone())]),
            Self::StorageFull { name, .. } => {
                (ResourceExhausted, Reason::StorageFull, vec![("storage", name.clone())])
            }
            Self::StorageHung { name, .. } => {
                (FailedPrecondition, Reason::StorageNotResponding, vec![("storage", name.clone())])
            }
            Self::StorageUnusable { name, .. } => {
                (FailedPrecondition, Reason::StorageUnusable, vec![("storage", name.clone())])
            }
            Self::VolumeUnknown(volume) => {
                (NotFound, Reason::VolumeUnknown, vec![("volume", volume.clone())])
            }
            Self::VolumeExists(volume) => {
                (AlreadyExists, Reason::VolumeExists, vec![("volume", volume.clone())])
            }
            Self::ToolRunning(vmid) => {
                (FailedPrecondition, Reason::TaskRunning, vec![("vmid", vmid.to_string())])
            }
            Self::VolumeInUse(volume) => {
                (FailedPrecondition, Reason::VolumeInUse, vec![("volume", volume.clone())])
            }
            Self::VolumeReferenced { volume, .. } => {
                (FailedPrecondition, Reason::VolumeReferenced, vec![("volume", volume.clone())])
            }
            Self::VolumeIsReplica { volume, .. } => {
                (FailedPrecondition, Reason::VolumeIsReplica, vec![("volume", volume.clone())])
            }
            Self::VolumeReadOnly(volume) => {
                (FailedPrecondition, Reason::VolumeReadOnly, vec![("volume", volume.clone())])
            }
            Self::VolumeUnsupported { key, volume, .. } => (
                FailedPrecondition,
                Reason::VolumeUnsupported,
                vec![("key", key.clone()), ("volume", volume.clone())],
            ),
            Self::ImageLocked { vmid, .. } => {
                (FailedPrecondition, Reason::ImageLocked, vec![("vmid", vmid.to_string())])
            }
            Self::ImageUnsafe { volume, .. } => {
                (FailedPrecondition, Reason::ImageUnsafe, vec![("volume", volume.clone())])
            }
            Self::PackageInvalid { package, .. } => {
                (FailedPrecondition, Reason::DescriptorInvalid, vec![("volume", package.clone())])
            }
            Self::VolumeFailed { volume, .. } => {
                (FailedPrecondition, Reason::VolumeFailed, vec![("volume", volume.clone())])
            }
            Self::InvalidField { field, .. } => {
                (InvalidArgument, Reason::FieldInvalid, vec![("field", (*field).to_owned())])
            }
            Self::File { path, source } if source.kind() == io::ErrorKind::StorageFull => {
                (ResourceExhausted, Reason::StorageFull, vec![("path", path.display().to_string())])
            }
            Self::File { path, .. } => {
                (Internal, Reason::FileFailed, vec![("path", path.display().to_string())])
            }
            Self::ConfigStore(status) => (status.code(), Reason::Tree, vec![]),
        }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::ConfigStore(Box::new(status))
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        error.into_status().into()
    }
}

impl From<quorate_storage::Error> for Error {
    fn from(error: quorate_storage::Error) -> Self {
        use quorate_storage::Error as Storage;
        match error {
            Storage::Unusable { storage, reason } => Self::StorageUnusable { name: storage, reason },
            Storage::Full { storage, reason } => Self::StorageFull { name: storage, reason },
            Storage::TimedOut { storage, program, deadline } => {
                let reason = format!("{program} did not finish within {} s", deadline.as_secs());
                Self::StorageHung { name: storage, reason }
            }
            Storage::Missing(volume) => Self::VolumeUnknown(volume),
            Storage::Exists(volume) => Self::VolumeExists(volume),
            Storage::Failed { volume, reason } => Self::VolumeFailed { volume, reason },
            Storage::Unsafe { volume, reason } => Self::ImageUnsafe { volume, reason },
            Storage::Package { package, reason } => Self::PackageInvalid { package, reason },
            Storage::File { path, source } => Self::File { path, source },
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        if let Error::ConfigStore(status) = error {
            return *status;
        }
        let (code, reason, metadata) = error.classify();
        status::error(code, reason, chain(&error), metadata)
    }
}
