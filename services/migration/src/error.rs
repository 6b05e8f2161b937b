//! The daemon's error type and its mapping to gRPC statuses.

use std::{io, path::PathBuf};

use quorate_daemon::{status, telemetry::chain};
use quorate_types::Reason;
use tonic::{Code, Status};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed request or migration step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The error of another daemon, on this node or the peer. Its code and reason are passed on.
    #[error("{}", .0.message())]
    Upstream(Status),
    #[error("{field}: {description}")]
    InvalidField { field: &'static str, description: String },
    #[error("datacenter.cfg: {0}")]
    DatacenterConfig(String),
    #[error("guest {0} does not exist; 'pvecm guests' lists all guests of the cluster")]
    UnknownGuest(u32),
    #[error("guest {vmid} is on node '{node}'")]
    GuestElsewhere { vmid: u32, node: String },
    #[error("guest {vmid} is already on node '{node}'")]
    TargetIsSource { vmid: u32, node: String },
    #[error("guest {vmid} cannot be migrated; nothing was changed:\n  {}", obstacles.join("\n  "))]
    Preflight { vmid: u32, obstacles: Vec<String>, is_temporary: bool },
    #[error("guest {0} is already being migrated; 'qm migrations' shows the progress")]
    AlreadyRunning(u32),
    /// Cancelled during preflight.
    #[error("the migration was cancelled; guest {0} remains on the source node")]
    Cancelled(u32),
    #[error("guest {0} is not being migrated from this node")]
    UnknownMigration(u32),
    /// The migration has a record, but the restarted daemon has not resumed it yet.
    #[error("the migration of guest {0} is being recovered after a restart of migrationd; retry shortly")]
    RecoveryPending(u32),
    #[error("node '{node}' is unreachable for migration: {cause}")]
    PeerUnreachable { node: String, cause: String },
    /// The target cannot accept tunnel connections.
    #[error("{cause}")]
    Listen { node: String, cause: String },
    /// The source cannot set up its end of the tunnel.
    #[error("cannot open the migration tunnel to node '{target}': {cause}")]
    Tunnel { target: String, cause: String },
    #[error("volume '{0}' was not allocated for this migration")]
    ForeignVolume(String),
    #[error("cannot discard guest {0}: this node owns it")]
    GuestIsHere(u32),
    #[error("the migration is being rolled back")]
    RolledBack,
    #[error("the migration's lock was removed from the guest; migrate it again")]
    LockRemoved,
    #[error("the migration record no longer exists")]
    RecordDeleted,
    /// A record or a journal entry was written by a newer release.
    #[error(transparent)]
    Newer(#[from] quorate_state::Newer),
    #[error("cannot access the migration journal {}", path.display())]
    Journal { path: PathBuf, source: io::Error },
    #[error("cannot load this node's certificate from {}; is the node a cluster member?", path.display())]
    Identity { path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{0}")]
    Internal(String),
}

impl Error {
    pub(crate) fn invalid_field(field: &'static str, description: impl ToString) -> Self {
        Self::InvalidField { field, description: description.to_string() }
    }

    pub(crate) fn peer(node: &str, cause: &str) -> Self {
        Self::PeerUnreachable { node: node.to_owned(), cause: cause.to_owned() }
    }

    /// The message, followed by its causes.
    pub(crate) fn message(&self) -> String {
        chain(self)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Upstream(status)
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::Upstream(error.into_status())
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Internal(error.to_string())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        use Code::{Aborted, FailedPrecondition, NotFound, PermissionDenied, Unavailable};

        let message = error.message();
        let guest = |vmid: u32| vec![("vmid", vmid.to_string())];
        let (code, reason, metadata) = match error {
            Error::Upstream(status) => return status,
            Error::InvalidField { field, description } => return status::invalid_field(field, description),
            Error::Tunnel { .. } => return Self::failed_precondition(message),
            Error::RolledBack => return Self::cancelled(message),
            Error::RecordDeleted | Error::LockRemoved => return Self::aborted(message),
            Error::Journal { .. } | Error::Identity { .. } | Error::Internal(_) => {
                return Self::internal(message);
            }
            Error::DatacenterConfig(_) => (
                FailedPrecondition,
                Reason::DatacenterCfgInvalid,
                vec![("file", "datacenter.cfg".to_owned())],
            ),
            Error::UnknownGuest(vmid) => (NotFound, Reason::GuestUnknown, guest(vmid)),
            Error::GuestElsewhere { vmid, node } => {
                (FailedPrecondition, Reason::GuestElsewhere, vec![("vmid", vmid.to_string()), ("node", node)])
            }
            Error::TargetIsSource { vmid, .. } => (FailedPrecondition, Reason::TargetIsSource, guest(vmid)),
            Error::Preflight { vmid, obstacles, .. } => {
                let metadata = vec![("vmid", vmid.to_string()), ("obstacles", obstacles.len().to_string())];
                (FailedPrecondition, Reason::PreflightFailed, metadata)
            }
            Error::AlreadyRunning(vmid) => (FailedPrecondition, Reason::MigrationRunning, guest(vmid)),
            Error::Cancelled(vmid) => (Aborted, Reason::MigrationCancelled, guest(vmid)),
            Error::UnknownMigration(vmid) => (NotFound, Reason::MigrationUnknown, guest(vmid)),
            Error::RecoveryPending(vmid) => (Unavailable, Reason::MigrationNotTakenUp, guest(vmid)),
            Error::PeerUnreachable { node, .. } => {
                (Unavailable, Reason::PeerUnreachable, vec![("node", node)])
            }
            Error::Listen { node, .. } => (FailedPrecondition, Reason::NoEntrance, vec![("node", node)]),
            Error::ForeignVolume(volume) => {
                (PermissionDenied, Reason::VolumeForeign, vec![("volume", volume)])
            }
            Error::GuestIsHere(vmid) => (FailedPrecondition, Reason::GuestIsHere, guest(vmid)),
            Error::Newer(newer) => (FailedPrecondition, Reason::StateFormatNewer, vec![("path", newer.file)]),
        };
        status::error(code, reason, message, metadata)
    }
}

/// Whether another daemon's error has one of these reasons.
pub(crate) fn has_any_reason(status: &Status, reasons: &[Reason]) -> bool {
    status::reason_of(status).is_some_and(|reason| reasons.contains(&reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_preflight_lists_one_obstacle_per_line() {
        let obstacles = vec!["no bridge".to_owned(), "no storage".to_owned()];
        let status = Status::from(Error::Preflight { vmid: 100, obstacles, is_temporary: false });
        let info = status::reason(&status).unwrap();
        assert_eq!((status.code(), info.reason.as_str()), (Code::FailedPrecondition, "PREFLIGHT_FAILED"));
        assert_eq!(info.metadata["obstacles"], "2");
        assert_eq!(
            status.message(),
            "guest 100 cannot be migrated; nothing was changed:\n  no bridge\n  no storage"
        );
    }

    #[test]
    fn an_upstream_error_keeps_its_code_reason_and_message() {
        let error = Error::from(status::plain(Code::FailedPrecondition, Reason::NotQuorate, "no quorum"));
        assert_eq!(error.message(), "no quorum");
        let status = Status::from(error);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(status::reason_of(&status), Some(Reason::NotQuorate));
    }
}
