//! The errors of guestd's operations, and their gRPC statuses. Those that its crates share are a [`RegistryError`].

use std::{io, path::PathBuf};

use guestd_qemu::qmp::QmpError;
use guestd_registry::error::{Class, KeyError};
use quorate_formats::guest::config::ConfigError;
use quorate_types::{Reason, Vmid};
use tonic::Code;

pub(crate) use guestd_backup::CopyError;
pub(crate) use guestd_registry::error::{
    ContainerError, Error as RegistryError, HostError, VmError, VolumeError,
};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A cause that any part of guestd can have. It has this form even if it has passed through fencing or replication.
    #[error(transparent)]
    Registry(RegistryError),
    /// Fencing rules the request out.
    #[error(transparent)]
    Fencing(Box<guestd_fencing::Error>),
    /// A replication job, its record or a replica rules the request out, or has failed.
    #[error(transparent)]
    Replication(Box<guestd_replication::Error>),
    /// The VMID is in use.
    #[error("guest {vmid} already exists on node '{node}'; choose another VMID")]
    GuestExists {
        /// The guest.
        vmid: u32,
        /// The owner.
        node: String,
    },
    /// A restore is to replace a guest of another node.
    #[error(
        "guest {vmid} already exists on node '{node}', and only that node can replace it; run the restore there, or add '--at {node}'"
    )]
    ReplacesElsewhere {
        /// The guest.
        vmid: u32,
        /// The owner.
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
    /// A rollback would start a guest that HA does not want to run on this node.
    #[error(
        "this rollback would start guest {0}, which is managed by HA and not started on this node: run \
         'ha-manager set {0} --state started' (or '--state ignored'), wait until 'ha-manager status' shows that, and retry"
    )]
    HaNotStarted(u32),
    /// Fencing has suspended the VM.
    #[error(
        "guest {0} is suspended by fencing, and continues when this node's HA lease does: see 'ha-manager status'"
    )]
    Suspended(u32),
    /// A migration's source is online, so the target may not abort the migration.
    #[error("node '{node}' is online and finishes or aborts the migration of guest {vmid} itself")]
    OwnerOnline {
        /// The guest.
        vmid: u32,
        /// The node.
        node: String,
    },
    /// `jobs.cfg` cannot be parsed.
    #[error("jobs.cfg: {0}; no job runs until this is corrected")]
    JobConfig(quorate_formats::syntax::section::SectionError),
    /// `jobs.cfg` changed since it was read.
    #[error("jobs.cfg was changed by someone else; read it again, then retry")]
    JobsChanged,
    /// The ID of a new job is in use.
    #[error("job '{0}' already exists; change it, or choose another ID")]
    JobExists(String),
    /// There is no such job.
    #[error("{0} job '{1}' does not exist; 'pvesm jobs' lists the jobs")]
    JobUnknown(quorate_formats::jobs::Kind, String),
    /// A job could not run as it is requested.
    #[error("{kind} job '{id}' is invalid: {reason}")]
    JobInvalid {
        /// Its kind.
        kind: quorate_formats::jobs::Kind,
        /// Its ID.
        id: String,
        /// The cause.
        reason: String,
    },
    /// A backup of a one-time job failed. Clients of the REST API compare this text.
    #[error("job errors")]
    JobErrors,
    /// The hook script of a backup failed.
    #[error("the hook script {} failed in phase {phase}: {reason}", script.display())]
    HookFailed {
        /// Its path.
        script: PathBuf,
        /// The phase.
        phase: &'static str,
        /// The cause.
        reason: String,
    },
    /// An archive could not be sent or received.
    #[error("the archive stream failed: {0}")]
    StreamFailed(String),
    /// A guest was destroyed, but not all of its volumes were deleted.
    #[error("guest {vmid} was removed, but some of its volumes were not deleted: {}", reasons.join("; "))]
    VolumesLeft {
        /// The guest.
        vmid: u32,
        /// One for each volume.
        reasons: Vec<String>,
    },
    /// A container is still shutting down.
    #[error("guest {0} is still shutting down")]
    ShuttingDown(u32),
    /// The request does not match the guest's current migration.
    #[error("migration mismatch for guest {vmid}: {reason}")]
    MigrationMismatch {
        /// The guest.
        vmid: u32,
        /// What was found.
        reason: String,
    },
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
    /// The guest's firewall rules are not known to be in the kernel.
    #[error("guest {vmid} is not started, because its firewall cannot be installed: {reason}")]
    FirewallNotInstalled {
        /// The guest.
        vmid: u32,
        /// The cause and the remedy.
        reason: String,
    },
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let error = RegistryError::file(path);
        move |source| error(source).into()
    }

    /// A field of the request is invalid.
    pub(crate) fn invalid(field: &'static str, reason: impl Into<String>) -> Self {
        RegistryError::InvalidField { field, reason: reason.into() }.into()
    }

    /// A failure of this guest whose message is written where it occurs.
    pub(crate) fn of_guest(vmid: Vmid, code: Code, reason: Reason, message: String) -> Self {
        quorate_daemon::status::error(code, reason, message, [("vmid", vmid.to_string())]).into()
    }

    /// For `map_err`: names the key in an error about its volume or its storage.
    pub(crate) fn about_key<E: Into<Self>>(key: &str) -> impl Fn(E) -> Self {
        move |error| match error.into() {
            Self::Registry(error) => RegistryError::about_key(key)(error).into(),
            error => error,
        }
    }

    /// For `map_err`: a setting of this guest that cannot be used.
    pub(crate) fn setting(vmid: Vmid) -> impl Fn(KeyError) -> Self {
        move |error| HostError::setting(vmid)(error).into()
    }

    /// For `map_err`: a configuration of this guest that cannot be parsed.
    pub(crate) fn syntax(vmid: Vmid) -> impl Fn(ConfigError) -> Self {
        move |source| RegistryError::syntax(vmid)(source).into()
    }

    /// For `map_err`: why a key of a container cannot take effect.
    pub(crate) fn container(vmid: Vmid, key: &str) -> impl Fn(String) -> Self {
        move |reason| ContainerError::container(vmid, key)(reason).into()
    }

    /// For `map_err`: a QMP error of this VM.
    pub(crate) fn qmp(vmid: Vmid) -> impl Fn(QmpError) -> Self {
        move |source| VmError::qmp(vmid)(source).into()
    }

    /// For `map_err`: a failed copy of this VM's disks.
    pub(crate) fn copy(vmid: Vmid) -> impl Fn(CopyError) -> Self {
        move |source| match source {
            CopyError::Cancelled => RegistryError::Cancelled(vmid.get()).into(),
            source => Self::Copy { vmid: vmid.get(), source },
        }
    }

    /// Whether the error depends on another daemon or on the cluster's state, so that a later attempt may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            Self::Registry(error) => error.is_retryable(),
            Self::Fencing(error) => error.is_retryable(),
            error => matches!(error, Self::FirewallNotInstalled { .. }),
        }
    }

    /// The reason that a client gets.
    pub(crate) fn reason(&self) -> Reason {
        self.classify().1
    }

    fn classify(&self) -> Class {
        use Code::{
            Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted,
        };
        let vmid = |vmid: &u32| ("vmid", vmid.to_string());
        match self {
            Self::Registry(error) => error.classify(),
            Self::Fencing(error) => error.classify(),
            Self::Replication(error) => error.classify(),
            Self::GuestExists { vmid: id, node } | Self::ReplacesElsewhere { vmid: id, node } => {
                (AlreadyExists, Reason::GuestExists, vec![vmid(id), ("node", node.clone())])
            }
            Self::LeaseHolderOnline { vmid: id, node } | Self::OwnerOnline { vmid: id, node } => {
                (FailedPrecondition, Reason::NodePresent, vec![vmid(id), ("node", node.clone())])
            }
            Self::HaManaged(id) | Self::HaNotStarted(id) => {
                (FailedPrecondition, Reason::HaManaged, vec![vmid(id)])
            }
            Self::Suspended(id) => (FailedPrecondition, Reason::HaNoLease, vec![vmid(id)]),
            Self::JobConfig(_) => (FailedPrecondition, Reason::JobConfigMalformed, vec![]),
            Self::JobsChanged => (Aborted, Reason::DigestMismatch, vec![]),
            Self::JobExists(id) => (AlreadyExists, Reason::JobExists, vec![("job", id.clone())]),
            Self::JobUnknown(_, id) => (NotFound, Reason::JobUnknown, vec![("job", id.clone())]),
            Self::JobInvalid { id, .. } => (InvalidArgument, Reason::JobInvalid, vec![("job", id.clone())]),
            Self::HookFailed { phase, .. } => {
                (Aborted, Reason::HookFailed, vec![("phase", (*phase).to_owned())])
            }
            Self::StreamFailed(_) => (Aborted, Reason::TransferFailed, vec![]),
            Self::JobErrors => (Aborted, Reason::JobErrors, vec![]),
            Self::VolumesLeft { vmid: id, .. } => (FailedPrecondition, Reason::VolumesLeft, vec![vmid(id)]),
            Self::ShuttingDown(id) => (FailedPrecondition, Reason::GuestEnding, vec![vmid(id)]),
            Self::MigrationMismatch { vmid: id, .. } => (Aborted, Reason::MigrationMismatch, vec![vmid(id)]),
            Self::ConsoleMissing { vmid: id, .. } => {
                (FailedPrecondition, Reason::ConsoleMissing, vec![vmid(id)])
            }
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
            Self::FirewallNotInstalled { vmid: id, .. } => {
                (FailedPrecondition, Reason::FirewallNotInstalled, vec![vmid(id)])
            }
        }
    }
}

fn snapshot_obstacle(disks: &[String]) -> String {
    match disks {
        [] => "it has no disk to store the memory state".to_owned(),
        disks => format!("snapshots need LVM-thin, ZFS, RBD or qcow2 disks; not qcow2: {}", disks.join(", ")),
    }
}

guestd_registry::wrap_errors!(Error);

impl From<guestd_fencing::Error> for Error {
    fn from(error: guestd_fencing::Error) -> Self {
        match error {
            guestd_fencing::Error::Registry(error) => Self::Registry(error),
            error => Self::Fencing(Box::new(error)),
        }
    }
}

impl From<guestd_replication::Error> for Error {
    fn from(error: guestd_replication::Error) -> Self {
        match error {
            guestd_replication::Error::Registry(error) => Self::Registry(error),
            guestd_replication::Error::Fencing(error) => Self::Fencing(error),
            error => Self::Replication(Box::new(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::status;
    use tonic::Status;

    use super::*;

    #[test]
    fn an_error_of_configd_is_the_same_after_passing_through_fencing_and_replication() {
        let cause = || status::error(Code::FailedPrecondition, Reason::NotQuorate, "1 of 2", [("votes", 1)]);
        let fencing = || guestd_fencing::Error::from(cause());
        for error in [Error::from(fencing()), guestd_replication::Error::from(fencing()).into()] {
            assert!(error.is_retryable() && matches!(error, Error::Registry(RegistryError::ConfigStore(_))));
            assert_eq!(status::reason(&Status::from(error)).unwrap().reason, "NOT_QUORATE");
        }
    }
}
