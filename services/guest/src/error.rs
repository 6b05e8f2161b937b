//! The errors of guestd, and their gRPC statuses.

use std::{io, path::PathBuf, time::Duration};

use quorate_daemon::{status, telemetry::chain};
use quorate_formats::{
    guest::{ReadError, config::ConfigError, keys::KeyError, volume::VolumeError},
    storage::StorageError,
};
use quorate_types::{GuestKind, Reason, Vmid, VmidError};
use tonic::{Code, Status};

use crate::{backup::vma_writer::CopyError, qemu::qmp::QmpError};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A VMID is out of range.
    #[error(transparent)]
    Vmid(#[from] VmidError),
    /// The guest does not exist in the cluster.
    #[error("guest {0} does not exist in this cluster; 'qm list' and 'pvecm guests' list the guests")]
    GuestUnknown(u32),
    /// Another node owns the guest.
    #[error("guest {vmid} belongs to node '{node}': run the command there, or migrate the guest first")]
    OnOtherNode {
        /// The guest.
        vmid: u32,
        /// The owner.
        node: String,
    },
    /// A VM command was used on a container, or the reverse.
    #[error("guest {vmid} is a {is}: {}", command_hint(*is, *vmid))]
    WrongGuestType {
        /// The guest.
        vmid: u32,
        /// Its actual type.
        is: GuestKind,
    },
    /// The VMID is in use.
    #[error("guest {vmid} already exists on node '{node}'; choose another VMID")]
    GuestExists {
        /// The guest.
        vmid: u32,
        /// The owner.
        node: String,
    },
    /// The configuration is locked.
    #[error("guest {vmid} is locked ({lock}): wait for that operation to finish; {}", lock_remedy(*.vmid, .lock))]
    Locked {
        /// The guest.
        vmid: u32,
        /// The lock.
        lock: String,
    },
    /// The guest is running.
    #[error("guest {0} is running; shut it down first")]
    Running(u32),
    /// The guest is not running.
    #[error("guest {0} is not running; start it first")]
    NotRunning(u32),
    /// The guest may not be removed.
    #[error("guest {0} is protected; to remove it, first set 'protection' to 0")]
    Protected(u32),
    /// Another node may run the guest.
    #[error(
        "guest {vmid} may still be running on node '{node}', which holds its lease: start that node, which \
         releases the lease if the guest is not running there; if the node is definitely powered off, start \
         the guest with --node-is-off {node}"
    )]
    LeaseHeld {
        /// The guest.
        vmid: u32,
        /// The lease holder.
        node: String,
    },
    /// `--node-is-off` names a lease holder that is online.
    #[error(
        "node '{node}' is online: it releases the lease of guest {vmid} as soon as the guest is not running there"
    )]
    LeaseHolderOnline {
        /// The guest.
        vmid: u32,
        /// The node.
        node: String,
    },
    /// Only the HA agent may do this to the guest.
    #[error(
        "guest {0} is managed by HA, which controls its state and node: use 'ha-manager set {0} --state \
         ...' or 'ha-manager migrate {0} NODE'"
    )]
    HaManaged(u32),
    /// This node holds no valid HA lease.
    #[error("guest {0} is managed by HA, and this node holds no HA lease to run it: see 'ha-manager status'")]
    HaNoLease(u32),
    /// The HA guard could not be started.
    #[error("cannot start the HA guard of guest {vmid}: {reason}")]
    GuardFailed {
        /// The guest.
        vmid: u32,
        /// The cause.
        reason: String,
    },
    /// A migration's source is online, so the target may not abort the migration.
    #[error("node '{node}' is online and finishes or aborts the migration of guest {vmid} itself")]
    OwnerOnline {
        /// The guest.
        vmid: u32,
        /// The node.
        node: String,
    },
    /// A configuration cannot be parsed.
    #[error("the configuration of guest {vmid} cannot be used: {source}")]
    ConfigSyntax {
        /// The guest.
        vmid: u32,
        /// The cause.
        source: ConfigError,
    },
    /// No QEMU command line can be built from a configuration.
    #[error("{0}")]
    CommandLine(ReadError),
    /// A key cannot be set.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A web session asks for something that is reserved for root.
    #[error("{0}; only root can do this, with 'qm', 'pct', 'pvesm' or 'vzdump' on a node")]
    OperatorOnly(quorate_formats::guest::session::Denied),
    /// The configuration is not the one that the caller saw.
    #[error(
        "the configuration of guest {0} was modified concurrently (digest mismatch): read it again and retry"
    )]
    DigestMismatch(u32),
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
    /// `jobs.cfg` cannot be parsed.
    #[error("jobs.cfg: {0}; no backup job runs until this is corrected")]
    JobConfig(quorate_formats::syntax::section::SectionError),
    /// `jobs.cfg` changed since it was read.
    #[error("jobs.cfg was changed by someone else; read it again, then retry")]
    JobsChanged,
    /// The ID of a new job is in use.
    #[error("backup job '{0}' already exists; change it, or choose another ID")]
    JobExists(String),
    /// There is no such job.
    #[error("backup job '{0}' does not exist; 'pvesm jobs' lists the jobs")]
    JobUnknown(String),
    /// A job could not run as it is requested.
    #[error("backup job '{id}' is invalid: {reason}")]
    JobInvalid {
        /// Its ID.
        id: String,
        /// The cause.
        reason: String,
    },
    /// A backup of a one-time job failed. Clients of the REST API compare this text.
    #[error("job errors")]
    JobErrors,
    /// A server did not describe the file at a URL.
    #[error("cannot query the URL: {0}")]
    UrlFailed(String),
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
        crate::content::journal::TRANSFERS_MAX
    )]
    TooManyTransfers,
    /// There is no such storage.
    #[error("storage '{0}' does not exist in storage.cfg")]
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
    /// A guest was destroyed, but not all of its volumes were deleted.
    #[error("guest {vmid} was removed, but some of its volumes were not deleted: {}", reasons.join("; "))]
    VolumesLeft {
        /// The guest.
        vmid: u32,
        /// One for each volume.
        reasons: Vec<String>,
    },
    /// The guest is a template.
    #[error("guest {0} is a template: it cannot be started and its disks are read-only; use a clone of it")]
    Template(u32),
    /// A volume cannot be created or read.
    #[error("volume '{volume}': {reason}")]
    VolumeFailed {
        /// Its name.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// A field of the request is invalid.
    #[error("{field}: {reason}")]
    InvalidField {
        /// Its name.
        field: &'static str,
        /// The cause.
        reason: String,
    },
    /// An LXC command failed.
    #[error("LXC failed for guest {vmid}: {reason}")]
    Lxc {
        /// The guest.
        vmid: u32,
        /// The error output of LXC, or the OS error.
        reason: String,
    },
    /// The node cannot provide or apply a setting of a container.
    #[error("container {vmid}: {key}: {reason}")]
    Container {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// The cause, and the remedy.
        reason: String,
    },
    /// A container is still shutting down.
    #[error("guest {0} is still shutting down")]
    ShuttingDown(u32),
    /// The file system of a container that has ended is still in use.
    #[error("the file system of guest {0} is still mounted by another process of this node")]
    StillMounted(u32),
    /// Multiple mount protection has rejected a volume.
    #[error("guest {vmid} cannot start until its disk is released: another node has {key} mounted")]
    MountedElsewhere {
        /// The guest.
        vmid: u32,
        /// The volume's key.
        key: String,
    },
    /// A configuration has an invalid or rejected setting.
    #[error("the configuration of guest {vmid} cannot be used: {key}: {reason}")]
    InvalidSetting {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// The cause.
        reason: String,
    },
    /// QEMU failed to start, or a snapshot job failed.
    #[error("QEMU failed for guest {vmid}: {reason}")]
    Qemu {
        /// The guest.
        vmid: u32,
        /// The error output of QEMU, or the OS error.
        reason: String,
    },
    /// The node cannot provide what a setting of a VM needs.
    #[error("guest {vmid} cannot start on this node: {key}: {reason}")]
    HostLacks {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// What is missing, and the remedy.
        reason: String,
    },
    /// The volume or the storage of a key cannot be used. The status has the code and the reason of `error`.
    #[error("{key}: {}", chain(error.as_ref()))]
    AboutKey {
        /// The key.
        key: String,
        /// The cause.
        error: Box<Error>,
    },
    /// The guest agent is missing, silent, or has rejected a command.
    #[error("guest agent of VM {vmid}: {reason}")]
    Agent {
        /// The guest.
        vmid: u32,
        /// The cause.
        reason: String,
    },
    /// A QMP command failed.
    #[error("QMP error for guest {vmid}")]
    Qmp {
        /// The guest.
        vmid: u32,
        /// The cause.
        source: QmpError,
    },
    /// QEMU rejected a `qm monitor` command.
    #[error("{0}")]
    MonitorRejected(String),
    /// The guest did not shut down in time.
    #[error("shutdown of guest {vmid} timed out after {} s; to stop it immediately: qm stop {vmid}", timeout.as_secs())]
    ShutdownTimeout {
        /// The guest.
        vmid: u32,
        /// The timeout.
        timeout: Duration,
    },
    /// The request does not match the guest's current migration.
    #[error("migration mismatch for guest {vmid}: {reason}")]
    MigrationMismatch {
        /// The guest.
        vmid: u32,
        /// What was found.
        reason: String,
    },
    /// The guest already has a task.
    #[error("a task is already running for guest {0}; wait for it to finish")]
    TaskRunning(u32),
    /// The guest has no task.
    #[error("guest {0} has no running task to cancel")]
    TaskUnknown(u32),
    /// The task was cancelled.
    #[error("the task was cancelled; guest {0} is unchanged")]
    Cancelled(u32),
    /// Disks cannot be read or written.
    #[error("cannot copy the disks of guest {vmid}")]
    Copy {
        /// The guest.
        vmid: u32,
        /// The cause.
        source: CopyError,
    },
    /// An archive cannot be used.
    #[error("{} cannot be restored, nothing was changed", path.display())]
    Archive {
        /// The archive.
        path: PathBuf,
        /// The cause.
        source: CopyError,
    },
    /// A disk cannot keep a snapshot.
    #[error("cannot snapshot guest {vmid}: {}", snapshot_obstacle(disks))]
    SnapshotImpossible {
        /// The guest.
        vmid: u32,
        /// The disks that cannot.
        disks: Vec<String>,
    },
    /// The snapshot already exists.
    #[error("snapshot '{name}' of guest {vmid} already exists")]
    SnapshotExists {
        /// The guest.
        vmid: u32,
        /// Its name.
        name: String,
    },
    /// There is no such snapshot.
    #[error("guest {vmid} has no snapshot '{name}'; 'qm listsnapshot {vmid}' lists its snapshots")]
    SnapshotUnknown {
        /// The guest.
        vmid: u32,
        /// Its name.
        name: String,
    },
    /// Another console is attached to the serial port.
    #[error("the serial port of guest {0} is in use by another console")]
    ConsoleInUse(u32),
    /// The guest has as many open consoles as it may.
    #[error("guest {0} already has {max} open consoles; close one", max = crate::console::OPEN_MAX)]
    TooManyConsoles(u32),
    /// The running guest lacks a console.
    #[error("guest {vmid} has no {console}; {remedy}")]
    ConsoleMissing {
        /// The guest.
        vmid: u32,
        /// The name of the console.
        console: &'static str,
        /// How to get one.
        remedy: &'static str,
    },
    /// I/O on a local file failed.
    #[error("cannot access {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The guest's firewall rules are not known to be in the kernel.
    #[error("guest {vmid} is not started, because its firewall cannot be installed: {reason}")]
    FirewallNotInstalled {
        /// The guest.
        vmid: u32,
        /// The cause and the remedy.
        reason: String,
    },
    /// The state that an operation needs is changing or not available yet.
    #[error("{0}")]
    Unavailable(String),
    /// A call to configd or another daemon failed. Its status is passed on unchanged.
    #[error("{}", .0.message())]
    ConfigStore(Box<Status>),
}

/// Not a source: its message already has the cause, which a chain would repeat.
impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::CommandLine(error)
    }
}

/// What to do about a config lock that its operation has left behind.
fn lock_remedy(vmid: u32, lock: &str) -> String {
    if lock == crate::snapshot::native::ROLLBACK_LOCK {
        return "if it has failed, the disks may be partly reverted; repeat the rollback".to_owned();
    }
    format!("if the lock is stale, run 'qm unlock {vmid}', or 'pct unlock {vmid}' for a container")
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    /// For `map_err`: a setting of this guest that cannot be used.
    pub(crate) fn setting(vmid: Vmid) -> impl Fn(KeyError) -> Self {
        move |KeyError { key, reason }| Self::InvalidSetting { vmid: vmid.get(), key, reason }
    }

    /// For `map_err`: why this node cannot provide what a key needs.
    pub(crate) fn host_lacks(vmid: Vmid, key: &str) -> impl Fn(String) -> Self {
        move |reason| Self::HostLacks { vmid: vmid.get(), key: key.to_owned(), reason }
    }

    /// For `map_err`: names the key in an error about its volume or its storage.
    pub(crate) fn about_key(key: &str) -> impl Fn(Self) -> Self {
        move |error| match error {
            Self::File { .. }
            | Self::ImageUnsafe { .. }
            | Self::InvalidField { .. }
            | Self::Qemu { .. }
            | Self::StorageFull { .. }
            | Self::StorageHung { .. }
            | Self::StorageUnknown(_)
            | Self::StorageUnusable { .. }
            | Self::VolumeExists(_)
            | Self::VolumeFailed { .. }
            | Self::VolumeInUse(_)
            | Self::VolumeReadOnly(_)
            | Self::VolumeUnknown(_) => Self::AboutKey { key: key.to_owned(), error: Box::new(error) },
            other => other,
        }
    }

    /// For `map_err`: why a key of a container cannot take effect.
    pub(crate) fn container(vmid: Vmid, key: &str) -> impl Fn(String) -> Self {
        move |reason| Self::Container { vmid: vmid.get(), key: key.to_owned(), reason }
    }

    /// For `map_err`: a QMP error of this VM.
    pub(crate) fn qmp(vmid: Vmid) -> impl Fn(QmpError) -> Self {
        move |source| Self::Qmp { vmid: vmid.get(), source }
    }

    /// For `map_err`: a failed copy of this VM's disks.
    pub(crate) fn copy(vmid: Vmid) -> impl Fn(CopyError) -> Self {
        move |source| match source {
            CopyError::Cancelled => Self::Cancelled(vmid.get()),
            source => Self::Copy { vmid: vmid.get(), source },
        }
    }

    /// Whether the error depends on another daemon or on the cluster's state, so that a later attempt may succeed.
    pub(crate) const fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::ConfigStore(_)
                | Self::FirewallNotInstalled { .. }
                | Self::ImageLocked { .. }
                | Self::Unavailable(_)
        )
    }

    /// The gRPC code, the reason and the metadata.
    fn classify(&self) -> (Code, Reason, Vec<(&'static str, String)>) {
        use Code::{
            Aborted, AlreadyExists, DeadlineExceeded, FailedPrecondition, Internal, InvalidArgument,
            NotFound, PermissionDenied, ResourceExhausted,
        };
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::Vmid(_) => (InvalidArgument, Reason::VmidInvalid, vec![]),
            Self::GuestUnknown(id) => (NotFound, Reason::GuestUnknown, vec![vmid(id)]),
            Self::OnOtherNode { vmid: id, node } => {
                (FailedPrecondition, Reason::GuestElsewhere, vec![vmid(id), ("node", node.clone())])
            }
            Self::WrongGuestType { vmid: id, .. } => (FailedPrecondition, Reason::GuestType, vec![vmid(id)]),
            Self::GuestExists { vmid: id, node } => {
                (AlreadyExists, Reason::GuestExists, vec![vmid(id), ("node", node.clone())])
            }
            Self::Locked { vmid: id, lock } => {
                (FailedPrecondition, Reason::GuestLocked, vec![vmid(id), ("lock", lock.clone())])
            }
            Self::Running(id) => (FailedPrecondition, Reason::GuestRunning, vec![vmid(id)]),
            Self::NotRunning(id) => (FailedPrecondition, Reason::GuestStopped, vec![vmid(id)]),
            Self::Protected(id) => (FailedPrecondition, Reason::GuestProtected, vec![vmid(id)]),
            Self::LeaseHeld { vmid: id, node } => {
                (FailedPrecondition, Reason::LeaseHeld, vec![vmid(id), ("node", node.clone())])
            }
            Self::LeaseHolderOnline { vmid: id, node } | Self::OwnerOnline { vmid: id, node } => {
                (FailedPrecondition, Reason::NodePresent, vec![vmid(id), ("node", node.clone())])
            }
            Self::HaManaged(id) => (FailedPrecondition, Reason::HaManaged, vec![vmid(id)]),
            Self::HaNoLease(id) => (FailedPrecondition, Reason::HaNoLease, vec![vmid(id)]),
            Self::GuardFailed { vmid: id, .. } => (FailedPrecondition, Reason::HaGuardFailed, vec![vmid(id)]),
            Self::ConfigSyntax { vmid: id, .. } => {
                (FailedPrecondition, Reason::ConfigMalformed, vec![vmid(id)])
            }
            Self::CommandLine(_) => (FailedPrecondition, Reason::ConfigMalformed, vec![]),
            Self::Key(error) => (InvalidArgument, Reason::KeyInvalid, vec![("key", error.key.clone())]),
            Self::OperatorOnly(error) => {
                (PermissionDenied, Reason::OperatorOnly, vec![("key", error.key.clone())])
            }
            Self::DigestMismatch(id) => (Aborted, Reason::DigestMismatch, vec![vmid(id)]),
            Self::VolumeName(_) => (InvalidArgument, Reason::VolumeInvalid, vec![]),
            Self::StorageConfig(_) => (FailedPrecondition, Reason::StorageConfigMalformed, vec![]),
            Self::StorageConfigChanged => (Aborted, Reason::DigestMismatch, vec![]),
            Self::StorageExists(name) => {
                (AlreadyExists, Reason::StorageExists, vec![("storage", name.clone())])
            }
            Self::StorageInvalid { name, .. } => {
                (InvalidArgument, Reason::StorageInvalid, vec![("storage", name.clone())])
            }
            Self::JobConfig(_) => (FailedPrecondition, Reason::JobConfigMalformed, vec![]),
            Self::JobsChanged => (Aborted, Reason::DigestMismatch, vec![]),
            Self::JobExists(id) => (AlreadyExists, Reason::JobExists, vec![("job", id.clone())]),
            Self::JobUnknown(id) => (NotFound, Reason::JobUnknown, vec![("job", id.clone())]),
            Self::JobInvalid { id, .. } => (InvalidArgument, Reason::JobInvalid, vec![("job", id.clone())]),
            Self::JobErrors => (Aborted, Reason::JobErrors, vec![]),
            Self::UrlFailed(_) => (FailedPrecondition, Reason::TransferFailed, vec![]),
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
            Self::VolumeInUse(volume) => {
                (FailedPrecondition, Reason::VolumeInUse, vec![("volume", volume.clone())])
            }
            Self::VolumeReferenced { volume, .. } => {
                (FailedPrecondition, Reason::VolumeReferenced, vec![("volume", volume.clone())])
            }
            Self::VolumeReadOnly(volume) => {
                (FailedPrecondition, Reason::VolumeReadOnly, vec![("volume", volume.clone())])
            }
            Self::VolumeUnsupported { key, volume, .. } => (
                FailedPrecondition,
                Reason::VolumeUnsupported,
                vec![("key", key.clone()), ("volume", volume.clone())],
            ),
            Self::ImageLocked { vmid: id, .. } | Self::MountedElsewhere { vmid: id, .. } => {
                (FailedPrecondition, Reason::ImageLocked, vec![vmid(id)])
            }
            Self::ImageUnsafe { volume, .. } => {
                (FailedPrecondition, Reason::ImageUnsafe, vec![("volume", volume.clone())])
            }
            Self::VolumesLeft { vmid: id, .. } => (FailedPrecondition, Reason::VolumesLeft, vec![vmid(id)]),
            Self::Template(id) => (FailedPrecondition, Reason::GuestIsTemplate, vec![vmid(id)]),
            Self::VolumeFailed { volume, .. } => {
                (FailedPrecondition, Reason::VolumeFailed, vec![("volume", volume.clone())])
            }
            Self::InvalidField { field, .. } => {
                (InvalidArgument, Reason::FieldInvalid, vec![("field", (*field).to_owned())])
            }
            Self::Lxc { vmid: id, .. } => (FailedPrecondition, Reason::LxcFailed, vec![vmid(id)]),
            Self::Container { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::LxcFailed, vec![vmid(id), ("key", key.clone())])
            }
            Self::ShuttingDown(id) => (FailedPrecondition, Reason::GuestEnding, vec![vmid(id)]),
            Self::StillMounted(id) => (FailedPrecondition, Reason::RootMounted, vec![vmid(id)]),
            Self::InvalidSetting { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::ConfigMalformed, vec![vmid(id), ("key", key.clone())])
            }
            Self::Qemu { vmid: id, .. } => (FailedPrecondition, Reason::QemuFailed, vec![vmid(id)]),
            Self::HostLacks { vmid: id, key, .. } => {
                (FailedPrecondition, Reason::QemuFailed, vec![vmid(id), ("key", key.clone())])
            }
            Self::AboutKey { key, error } => {
                let (code, reason, mut metadata) = error.classify();
                metadata.push(("key", key.clone()));
                (code, reason, metadata)
            }
            Self::Agent { vmid: id, .. } => (FailedPrecondition, Reason::AgentFailed, vec![vmid(id)]),
            Self::Qmp { vmid: id, .. } => (FailedPrecondition, Reason::QmpFailed, vec![vmid(id)]),
            Self::MonitorRejected(_) => (InvalidArgument, Reason::MonitorRefused, vec![]),
            Self::ShutdownTimeout { vmid: id, .. } => {
                (DeadlineExceeded, Reason::ShutdownTimeout, vec![vmid(id)])
            }
            Self::MigrationMismatch { vmid: id, .. } => (Aborted, Reason::MigrationMismatch, vec![vmid(id)]),
            Self::ConsoleInUse(id) | Self::TooManyConsoles(id) => {
                (ResourceExhausted, Reason::ConsoleInUse, vec![vmid(id)])
            }
            Self::ConsoleMissing { vmid: id, .. } => {
                (FailedPrecondition, Reason::ConsoleMissing, vec![vmid(id)])
            }
            Self::TaskRunning(id) => (FailedPrecondition, Reason::TaskRunning, vec![vmid(id)]),
            Self::TaskUnknown(id) => (NotFound, Reason::TaskUnknown, vec![vmid(id)]),
            Self::Cancelled(id) => (Aborted, Reason::TaskCancelled, vec![vmid(id)]),
            Self::Copy { vmid: id, source } => match source.is_full() {
                true => (ResourceExhausted, Reason::StorageFull, vec![vmid(id)]),
                false => (FailedPrecondition, Reason::CopyFailed, vec![vmid(id)]),
            },
            Self::Archive { path, .. } => {
                (InvalidArgument, Reason::ArchiveUnusable, vec![("path", path.display().to_string())])
            }
            Self::SnapshotImpossible { vmid: id, disks } => {
                (FailedPrecondition, Reason::SnapshotImpossible, vec![vmid(id), ("disks", disks.join(","))])
            }
            Self::SnapshotExists { vmid: id, .. } => (AlreadyExists, Reason::SnapshotExists, vec![vmid(id)]),
            Self::SnapshotUnknown { vmid: id, .. } => (NotFound, Reason::SnapshotUnknown, vec![vmid(id)]),
            Self::File { path, source } if source.kind() == io::ErrorKind::StorageFull => {
                (ResourceExhausted, Reason::StorageFull, vec![("path", path.display().to_string())])
            }
            Self::File { path, .. } => {
                (Internal, Reason::FileFailed, vec![("path", path.display().to_string())])
            }
            Self::FirewallNotInstalled { vmid: id, .. } => {
                (FailedPrecondition, Reason::FirewallNotInstalled, vec![vmid(id)])
            }
            // The statuses of these two are built without a reason of guestd.
            Self::Unavailable(_) => (Code::Unavailable, Reason::Tree, vec![]),
            Self::ConfigStore(status) => (status.code(), Reason::Tree, vec![]),
        }
    }
}

/// Names the command for this type of guest.
fn command_hint(is: GuestKind, vmid: u32) -> String {
    match is {
        GuestKind::Vm => format!("use 'qm', for example 'qm status {vmid}'"),
        GuestKind::Container => {
            format!(
                "use 'pct', for example 'pct status {vmid}'; containers do not support every VM operation"
            )
        }
    }
}

fn snapshot_obstacle(disks: &[String]) -> String {
    match disks {
        [] => "it has no disk to store the memory state".to_owned(),
        disks => format!("snapshots need LVM-thin, ZFS, RBD or qcow2 disks; not qcow2: {}", disks.join(", ")),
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
            Storage::File { path, source } => Self::File { path, source },
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::ConfigStore(status) => *status,
            Error::Unavailable(message) => Self::unavailable(message),
            error => {
                let (code, reason, metadata) = error.classify();
                status::error(code, reason, chain(&error), metadata)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_carries_the_reason_and_metadata() {
        let rejected = Status::from(Error::LeaseHeld { vmid: 100, node: "hp3".into() });
        let reason = status::reason(&rejected).unwrap();
        assert_eq!((rejected.code(), reason.reason.as_str()), (Code::FailedPrecondition, "LEASE_HELD"));
        assert_eq!((&*reason.metadata["vmid"], &*reason.metadata["node"]), ("100", "hp3"));
        assert!(rejected.message().contains("--node-is-off hp3"));
    }

    #[test]
    fn a_full_disk_has_its_own_reason() {
        let full = Error::File { path: "/x".into(), source: io::ErrorKind::StorageFull.into() };
        assert_eq!(status::reason(&Status::from(full)).unwrap().reason, "STORAGE_FULL");
    }

    #[test]
    fn the_status_of_configd_is_passed_on() {
        let original = status::error(Code::FailedPrecondition, Reason::NotQuorate, "1 of 2", [("votes", 1)]);
        let passed = Status::from(Error::from(original));
        assert_eq!(status::reason(&passed).unwrap().reason, "NOT_QUORATE");
    }
}
