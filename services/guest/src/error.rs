//! What can go wrong, and the gRPC status of each.

use std::{io, path::PathBuf, time::Duration};

use guest_core::{
    Kind, command_line::ReadError, config::ConfigError, keys::KeyError, storage::StorageError,
    vmid::VmidError, volume::VolumeError,
};
use quorate_daemon::{status, telemetry::chain};
use tonic::{Code, Status};

use crate::{archive::dump::CopyError, qmp::QmpError};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A number is no guest's.
    #[error(transparent)]
    Vmid(#[from] VmidError),
    /// No node has the guest.
    #[error("there is no guest {0} in this cluster; `qm list` and `pvecm guests` show those that there are")]
    Unknown(u32),
    /// Another node has the guest.
    #[error("guest {vmid} belongs to node '{node}': run the command there, or move the guest first")]
    Elsewhere {
        /// The guest.
        vmid: u32,
        /// The owner.
        node: String,
    },
    /// The guest is of the other kind.
    #[error("guest {vmid} is a {is}: {}", other_command(*is, *vmid))]
    OtherKind {
        /// The guest.
        vmid: u32,
        /// What it is.
        is: Kind,
    },
    /// The number is taken.
    #[error("guest {vmid} already exists on node '{node}'; choose another number")]
    Exists {
        /// The guest.
        vmid: u32,
        /// The owner.
        node: String,
    },
    /// The configuration is locked.
    #[error(
        "guest {vmid} is locked ({lock}): wait until that ends; if nothing does it any more: 'qm unlock {vmid}', or 'pct unlock {vmid}' for a container"
    )]
    Locked {
        /// The guest.
        vmid: u32,
        /// The lock.
        lock: String,
    },
    /// The guest has a process.
    #[error("guest {0} runs; shut it down first")]
    Running(u32),
    /// The guest has no process.
    #[error("guest {0} does not run; start it first")]
    Stopped(u32),
    /// The guest may not be removed.
    #[error("guest {0} is protected; to remove it nevertheless set its key 'protection' to 0")]
    Protected(u32),
    /// Another node may run the guest.
    #[error(
        "guest {vmid} may still run on node '{node}', which has its lease: start that node, it gives the lease back if \
         the guest does not run there; if it is certainly off, start the guest with --node-is-off {node}"
    )]
    LeaseHeld {
        /// The guest.
        vmid: u32,
        /// Who has the lease.
        node: String,
    },
    /// Who has the lease is there.
    #[error(
        "node '{node}' is not off, it is in the ring: it gives back the lease of guest {vmid} as soon as the guest does not run there"
    )]
    NodePresent {
        /// The guest.
        vmid: u32,
        /// The node.
        node: String,
    },
    /// High availability decides about the guest.
    #[error(
        "guest {0} is under high availability, which decides where it runs and whether: say what is wanted with 'ha-manager set \
         vm:{0} --state ...', or 'ha-manager migrate vm:{0} NODE'"
    )]
    HaManaged(u32),
    /// This node may not run guests under high availability now.
    #[error(
        "guest {0} is under high availability, and this node has no lease to run it: 'ha-manager status' shows why"
    )]
    HaNoLease(u32),
    /// A guest has no guard.
    #[error("the guard of guest {vmid} does not stand: {reason}")]
    Guard {
        /// The guest.
        vmid: u32,
        /// Why.
        reason: String,
    },
    /// Who has the guest is there, and ends its migration itself.
    #[error("node '{node}' is in the ring: it ends the migration of guest {vmid} itself")]
    OwnerPresent {
        /// The guest.
        vmid: u32,
        /// The node.
        node: String,
    },
    /// A configuration cannot be read.
    #[error("the configuration of guest {vmid} cannot be used: {source}")]
    Config {
        /// The guest.
        vmid: u32,
        /// Why.
        source: ConfigError,
    },
    /// A configuration cannot be run.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A key cannot be set.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A web session asks for something that is reserved for root.
    #[error("{0}; only root can do this, with 'qm', 'pct' or 'vzdump' on a node")]
    OperatorOnly(guest_core::session::Denied),
    /// The configuration is not the one that the caller saw.
    #[error("the configuration of guest {0} was changed by somebody else: read it again")]
    Digest(u32),
    /// A text is no volume.
    #[error(transparent)]
    VolumeName(#[from] VolumeError),
    /// `storage.cfg` makes no sense.
    #[error("storage.cfg: {0}")]
    StorageConfig(#[from] StorageError),
    /// There is no such storage.
    #[error("there is no storage '{0}' in storage.cfg")]
    StorageUnknown(String),
    /// The storage cannot be used here.
    #[error("the storage '{name}' cannot be used on this node: {reason}")]
    StorageUnusable {
        /// Its name.
        name: String,
        /// Why.
        reason: String,
    },
    /// There is no such volume.
    #[error("there is no volume '{0}' on this node")]
    VolumeUnknown(String),
    /// There is such a volume.
    #[error("there is a volume '{0}' already")]
    VolumeExists(String),
    /// A guest uses the volume.
    #[error("the volume '{0}' is in use by a guest that runs")]
    VolumeInUse(String),
    /// Another guest or image needs the volume.
    #[error("the volume '{volume}' {reason}")]
    VolumeReferenced {
        /// Its name.
        volume: String,
        /// Who needs it, and the remedy.
        reason: String,
    },
    /// A template's image would be opened for writing.
    #[error(
        "the volume '{0}' is a template's base image and is never written to; use a clone of the template"
    )]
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
    /// Opening an image could reach a file outside its storage.
    #[error(
        "'{volume}' is not opened: {reason}; if you trust it, replace it with a standalone copy (qemu-img convert)"
    )]
    ImageUnsafe {
        /// The volume or file.
        volume: String,
        /// Why.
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
    #[error("guest {0} is a template: it does not run and its disks do not change; use a clone of it")]
    Template(u32),
    /// A volume cannot be made or read.
    #[error("the volume '{volume}': {reason}")]
    VolumeFailed {
        /// Its name.
        volume: String,
        /// Why.
        reason: String,
    },
    /// A field of the request.
    #[error("{field}: {reason}")]
    Field {
        /// Its name.
        field: &'static str,
        /// Why.
        reason: String,
    },
    /// LXC did not start.
    #[error("LXC did not start guest {vmid}: {reason}")]
    Lxc {
        /// The guest.
        vmid: u32,
        /// LXC's words, or the operating system's.
        reason: String,
    },
    /// A container is still ending.
    #[error("guest {0} is still shutting down")]
    Ending(u32),
    /// The file system of a container that has ended is still in use.
    #[error("the file system of guest {0} is still mounted by another process of this node")]
    StillMounted(u32),
    /// A line of a configuration, mostly a container's, cannot be used.
    #[error("the configuration of guest {vmid} cannot be used: {key}: {reason}")]
    Container {
        /// The guest.
        vmid: u32,
        /// The key.
        key: String,
        /// Why.
        reason: String,
    },
    /// QEMU did not start.
    #[error("QEMU did not start guest {vmid}: {reason}")]
    Qemu {
        /// The guest.
        vmid: u32,
        /// QEMU's words, or the operating system's.
        reason: String,
    },
    /// QEMU's control socket.
    #[error("QEMU of guest {vmid}")]
    Qmp {
        /// The guest.
        vmid: u32,
        /// Why.
        source: QmpError,
    },
    /// QEMU refused a command of the operator's.
    #[error("{0}")]
    MonitorRefused(String),
    /// The guest did not switch itself off.
    #[error("guest {vmid} did not switch itself off within {} s; to end it at once: qm stop {vmid}", within.as_secs())]
    ShutdownTimeout {
        /// The guest.
        vmid: u32,
        /// The time it was given.
        within: Duration,
    },
    /// The migration is another one.
    #[error("guest {vmid} takes part in another migration, or in none: {reason}")]
    Migration {
        /// The guest.
        vmid: u32,
        /// What was found.
        reason: String,
    },
    /// Something works on the guest already.
    #[error("something works on guest {0} already: wait for it to end")]
    TaskRunning(u32),
    /// Nothing works on the guest.
    #[error("nothing works on guest {0} that could be taken back")]
    TaskUnknown(u32),
    /// Somebody took it back.
    #[error("it was taken back; guest {0} is as it was")]
    Cancelled(u32),
    /// Disks cannot be read or written.
    #[error("the disks of guest {vmid} were not copied")]
    Copy {
        /// The guest.
        vmid: u32,
        /// Why.
        source: CopyError,
    },
    /// An archive cannot be used.
    #[error("{} cannot be restored, nothing was changed", path.display())]
    Archive {
        /// The archive.
        path: PathBuf,
        /// Why.
        source: CopyError,
    },
    /// A disk cannot keep a snapshot.
    #[error("guest {vmid} can have no snapshots: {}", no_snapshots(disks))]
    SnapshotImpossible {
        /// The guest.
        vmid: u32,
        /// The disks that cannot.
        disks: Vec<String>,
    },
    /// There is such a snapshot.
    #[error("guest {vmid} has a snapshot '{name}' already")]
    SnapshotExists {
        /// The guest.
        vmid: u32,
        /// Its name.
        name: String,
    },
    /// There is no such snapshot.
    #[error("guest {vmid} has no snapshot '{name}'; 'qm listsnapshot {vmid}' shows those that it has")]
    SnapshotUnknown {
        /// The guest.
        vmid: u32,
        /// Its name.
        name: String,
    },
    /// Somebody else reads the serial port.
    #[error("the serial port of guest {0} is in use by another console")]
    ConsoleInUse(u32),
    /// A file of this node.
    #[error("cannot use {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// The tree: what configd said.
    #[error("{}", .0.message())]
    Tree(Box<Status>),
}

impl Error {
    /// For `map_err`: what the operating system says of a file.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    /// For `map_err`: what QEMU's control socket says.
    pub(crate) fn qmp(vmid: guest_core::Vmid) -> impl Fn(QmpError) -> Self {
        move |source| Self::Qmp { vmid: vmid.get(), source }
    }

    /// For `map_err`: why disks were not copied.
    pub(crate) fn copy(vmid: guest_core::Vmid) -> impl Fn(CopyError) -> Self {
        move |source| match source {
            CopyError::Cancelled => Self::Cancelled(vmid.get()),
            source => Self::Copy { vmid: vmid.get(), source },
        }
    }

    /// A refusal with a reason and what it is about.
    fn words(&self) -> (Code, &'static str, Vec<(&'static str, String)>) {
        use Code::{
            Aborted, AlreadyExists, DeadlineExceeded, FailedPrecondition, Internal, InvalidArgument,
            NotFound, PermissionDenied, ResourceExhausted,
        };
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::Vmid(_) => (InvalidArgument, "VMID_INVALID", vec![]),
            Self::Unknown(id) => (NotFound, "GUEST_UNKNOWN", vec![vmid(id)]),
            Self::Elsewhere { vmid: id, node } => {
                (FailedPrecondition, "GUEST_ELSEWHERE", vec![vmid(id), ("node", node.clone())])
            }
            Self::OtherKind { vmid: id, .. } => (FailedPrecondition, "GUEST_TYPE", vec![vmid(id)]),
            Self::Exists { vmid: id, node } => {
                (AlreadyExists, "GUEST_EXISTS", vec![vmid(id), ("node", node.clone())])
            }
            Self::Locked { vmid: id, lock } => {
                (FailedPrecondition, "GUEST_LOCKED", vec![vmid(id), ("lock", lock.clone())])
            }
            Self::Running(id) => (FailedPrecondition, "GUEST_RUNNING", vec![vmid(id)]),
            Self::Stopped(id) => (FailedPrecondition, "GUEST_STOPPED", vec![vmid(id)]),
            Self::Protected(id) => (FailedPrecondition, "GUEST_PROTECTED", vec![vmid(id)]),
            Self::LeaseHeld { vmid: id, node } => {
                (FailedPrecondition, "LEASE_HELD", vec![vmid(id), ("node", node.clone())])
            }
            Self::NodePresent { vmid: id, node } | Self::OwnerPresent { vmid: id, node } => {
                (FailedPrecondition, "NODE_PRESENT", vec![vmid(id), ("node", node.clone())])
            }
            Self::HaManaged(id) => (FailedPrecondition, "HA_MANAGED", vec![vmid(id)]),
            Self::HaNoLease(id) => (FailedPrecondition, "HA_NO_LEASE", vec![vmid(id)]),
            Self::Guard { vmid: id, .. } => (FailedPrecondition, "HA_GUARD_FAILED", vec![vmid(id)]),
            Self::Config { vmid: id, .. } => (FailedPrecondition, "CONFIG_MALFORMED", vec![vmid(id)]),
            Self::Read(_) => (FailedPrecondition, "CONFIG_MALFORMED", vec![]),
            Self::Key(why) => (InvalidArgument, "KEY_INVALID", vec![("key", why.key.clone())]),
            Self::OperatorOnly(why) => (PermissionDenied, "OPERATOR_ONLY", vec![("key", why.key.clone())]),
            Self::Digest(id) => (Aborted, "DIGEST_MISMATCH", vec![vmid(id)]),
            Self::VolumeName(_) => (InvalidArgument, "VOLUME_INVALID", vec![]),
            Self::StorageConfig(_) => (FailedPrecondition, "STORAGE_CONFIG_MALFORMED", vec![]),
            Self::StorageUnknown(name) => (NotFound, "STORAGE_UNKNOWN", vec![("storage", name.clone())]),
            Self::StorageUnusable { name, .. } => {
                (FailedPrecondition, "STORAGE_UNUSABLE", vec![("storage", name.clone())])
            }
            Self::VolumeUnknown(volume) => (NotFound, "VOLUME_UNKNOWN", vec![("volume", volume.clone())]),
            Self::VolumeExists(volume) => (AlreadyExists, "VOLUME_EXISTS", vec![("volume", volume.clone())]),
            Self::VolumeInUse(volume) => {
                (FailedPrecondition, "VOLUME_IN_USE", vec![("volume", volume.clone())])
            }
            Self::VolumeReferenced { volume, .. } => {
                (FailedPrecondition, "VOLUME_REFERENCED", vec![("volume", volume.clone())])
            }
            Self::VolumeReadOnly(volume) => {
                (FailedPrecondition, "VOLUME_READ_ONLY", vec![("volume", volume.clone())])
            }
            Self::VolumeUnsupported { key, volume, .. } => (
                FailedPrecondition,
                "VOLUME_UNSUPPORTED",
                vec![("key", key.clone()), ("volume", volume.clone())],
            ),
            Self::ImageUnsafe { volume, .. } => {
                (FailedPrecondition, "IMAGE_UNSAFE", vec![("volume", volume.clone())])
            }
            Self::VolumesLeft { vmid: id, .. } => (FailedPrecondition, "VOLUMES_LEFT", vec![vmid(id)]),
            Self::Template(id) => (FailedPrecondition, "GUEST_IS_TEMPLATE", vec![vmid(id)]),
            Self::VolumeFailed { volume, .. } => {
                (FailedPrecondition, "VOLUME_FAILED", vec![("volume", volume.clone())])
            }
            Self::Field { field, .. } => {
                (InvalidArgument, "FIELD_INVALID", vec![("field", (*field).to_owned())])
            }
            Self::Lxc { vmid: id, .. } => (FailedPrecondition, "LXC_FAILED", vec![vmid(id)]),
            Self::Ending(id) => (FailedPrecondition, "GUEST_ENDING", vec![vmid(id)]),
            Self::StillMounted(id) => (FailedPrecondition, "ROOT_MOUNTED", vec![vmid(id)]),
            Self::Container { vmid: id, key, .. } => {
                (FailedPrecondition, "CONFIG_MALFORMED", vec![vmid(id), ("key", key.clone())])
            }
            Self::Qemu { vmid: id, .. } => (FailedPrecondition, "QEMU_FAILED", vec![vmid(id)]),
            Self::Qmp { vmid: id, .. } => (FailedPrecondition, "QMP_FAILED", vec![vmid(id)]),
            Self::MonitorRefused(_) => (InvalidArgument, "MONITOR_REFUSED", vec![]),
            Self::ShutdownTimeout { vmid: id, .. } => (DeadlineExceeded, "SHUTDOWN_TIMEOUT", vec![vmid(id)]),
            Self::Migration { vmid: id, .. } => (Aborted, "MIGRATION_MISMATCH", vec![vmid(id)]),
            Self::ConsoleInUse(id) => (ResourceExhausted, "CONSOLE_IN_USE", vec![vmid(id)]),
            Self::TaskRunning(id) => (FailedPrecondition, "TASK_RUNNING", vec![vmid(id)]),
            Self::TaskUnknown(id) => (NotFound, "TASK_UNKNOWN", vec![vmid(id)]),
            Self::Cancelled(id) => (Aborted, "TASK_CANCELLED", vec![vmid(id)]),
            Self::Copy { vmid: id, source } => match source.is_full() {
                true => (ResourceExhausted, "STORAGE_FULL", vec![vmid(id)]),
                false => (FailedPrecondition, "COPY_FAILED", vec![vmid(id)]),
            },
            Self::Archive { path, .. } => {
                (InvalidArgument, "ARCHIVE_UNUSABLE", vec![("path", path.display().to_string())])
            }
            Self::SnapshotImpossible { vmid: id, disks } => {
                (FailedPrecondition, "SNAPSHOT_IMPOSSIBLE", vec![vmid(id), ("disks", disks.join(","))])
            }
            Self::SnapshotExists { vmid: id, .. } => (AlreadyExists, "SNAPSHOT_EXISTS", vec![vmid(id)]),
            Self::SnapshotUnknown { vmid: id, .. } => (NotFound, "SNAPSHOT_UNKNOWN", vec![vmid(id)]),
            Self::File { path, .. } => (Internal, "FILE_FAILED", vec![("path", path.display().to_string())]),
            Self::Tree(status) => (status.code(), "TREE", vec![]),
        }
    }
}

/// The command of a guest, and those that only the other kind knows.
fn other_command(is: Kind, vmid: u32) -> String {
    match is {
        Kind::Machine => format!("its command is 'qm', such as 'qm status {vmid}'"),
        Kind::Container => {
            format!("its command is 'pct', such as 'pct status {vmid}'; it cannot do all that machines can")
        }
    }
}

fn no_snapshots(disks: &[String]) -> String {
    match disks {
        [] => "it has no disk that could keep the memory".to_owned(),
        disks => format!("only qcow2 keeps them, {} is another format", disks.join(", ")),
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Tree(Box::new(status))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::Tree(status) => *status,
            Error::File { ref source, ref path } if source.kind() == io::ErrorKind::StorageFull => {
                status::error(
                    Code::ResourceExhausted,
                    "STORAGE_FULL",
                    chain(&error),
                    [("path", path.display())],
                )
            }
            error => {
                let (code, reason, metadata) = error.words();
                status::error(code, reason, chain(&error), metadata)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_carries_its_reason_and_what_it_is_about() {
        let refused = Status::from(Error::LeaseHeld { vmid: 100, node: "hp3".into() });
        let reason = status::reason(&refused).unwrap();
        assert_eq!((refused.code(), reason.reason.as_str()), (Code::FailedPrecondition, "LEASE_HELD"));
        assert_eq!((&*reason.metadata["vmid"], &*reason.metadata["node"]), ("100", "hp3"));
        assert!(refused.message().contains("--node-is-off hp3"));
    }

    #[test]
    fn a_full_disk_is_told_apart() {
        let full = Error::File { path: "/x".into(), source: io::ErrorKind::StorageFull.into() };
        assert_eq!(status::reason(&Status::from(full)).unwrap().reason, "STORAGE_FULL");
    }

    #[test]
    fn what_configd_says_is_passed_on() {
        let said = status::error(Code::FailedPrecondition, "NOT_QUORATE", "1 of 2", [("votes", 1)]);
        let passed = Status::from(Error::from(said));
        assert_eq!(status::reason(&passed).unwrap().reason, "NOT_QUORATE");
    }
}
