//! configd's errors, and their mapping to gRPC status.

use std::{io, path::PathBuf};

use config_store_core::{ConfigPath, OperationError, PathError, RequestError, TransactionError, WireError};
use quorate_daemon::{status, telemetry::chain};
use quorate_types::Reason;
use tonic::{Code, Status};

use crate::rocks::StoreError;

/// An error of configd.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store cannot be used.
    #[error("the config store's database cannot be used")]
    Store(#[from] StoreError),
    /// corosync.conf cannot be read.
    #[error("cannot read {path}")]
    ReadConf {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The saved copy of a discarded HA renewal cannot be read.
    #[error("cannot read {path}; remove it once this node runs no HA guest")]
    ReadDiscardedRenewal {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// corosync.conf is not valid.
    #[error("{path} is invalid")]
    Conf {
        /// The file.
        path: PathBuf,
        /// All validation errors.
        #[source]
        source: corosync_conf::ConfErrors,
    },
    /// An operation on the directory of a store failed.
    #[error("cannot create, archive or replace the config store at {path}")]
    StoreDirectory {
        /// The archive's path.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The store's thread cannot be started.
    #[error("cannot start the store's thread")]
    Thread(#[source] io::Error),
    /// The driver has ended.
    #[error("the replica has stopped")]
    Stopped,
    /// A path is not valid.
    #[error("invalid path '{path}'")]
    Path {
        /// The rejected input.
        path: String,
        /// Why it is invalid.
        #[source]
        source: PathError,
    },
    /// The mount has a link or a generated file there.
    #[error(
        "'{path}' would be hidden by a link or generated file of /etc/pve, nothing was changed; a node's files are below nodes/NODE"
    )]
    Shadowed {
        /// The target of the write.
        path: ConfigPath,
    },
    /// A browser session requests keys or passwords.
    #[error(
        "'{path}' is private: web sessions of any role cannot read or write it; use 'pvecm cfg' on a node"
    )]
    Private {
        /// The requested path.
        path: ConfigPath,
    },
    /// A browser session attempts a write that only a node's operator may make.
    #[error(
        "'{path}' was not changed: {what}; only root can do this, with 'qm', 'pct' or 'pvecm cfg' on a node"
    )]
    OperatorOnly {
        /// The target of the write.
        path: ConfigPath,
        /// Why it is forbidden.
        what: String,
    },
    /// There is no such entry, or it is of the wrong kind.
    #[error(transparent)]
    Entry(OperationError),
    /// The new corosync.conf failed validation.
    #[error("corosync.conf was rejected, nothing was changed")]
    ConfRejected(#[source] crate::conf_guard::ConfRejection),
    /// This node's ring could not run with it.
    #[error("corosync.conf was rejected, nothing was changed: {0}")]
    ConfNotRunnable(String),
    /// The write would add an invalid line to a firewall file.
    #[error("{0}; nothing was changed")]
    FirewallRejected(String),
    /// A request id has the wrong length.
    #[error("invalid request ID: expected 16 bytes, got {0}")]
    RequestId(usize),
    /// A modification time that the tree cannot hold, in seconds since 1970.
    #[error("invalid modification time {0}: expected a time between 1970 and 2106; nothing was changed")]
    Time(i64),
    /// The operations do not form a valid transaction.
    #[error("invalid transaction, nothing was changed")]
    Transaction(#[source] TransactionError),
    /// An operation of a transaction is not valid.
    #[error("operation {index} of the transaction is invalid, nothing was changed: {problem}")]
    TransactionOperation {
        /// Its zero-based index.
        index: usize,
        /// Why it is invalid.
        problem: String,
    },
    /// This node has no history for the path.
    #[error("no version of '{path}' is kept on this node")]
    NoHistory {
        /// The path.
        path: ConfigPath,
    },
    /// A past version's content is not stored on this node.
    #[error(
        "the content of '{path}' at version {version} is not kept on this node; another node may have it, see 'pvecm cfg history'"
    )]
    VersionNotKept {
        /// The path.
        path: ConfigPath,
        /// The version.
        version: u64,
    },
    /// There is no such conflict copy.
    #[error("there is no conflict copy {number} on this node")]
    NoConflict {
        /// Its number.
        number: u64,
    },
    /// The store is new or was discarded, and has not synchronized with the others yet.
    #[error(
        "this node's config store is empty and has not synchronized from the cluster yet; wait until 'pvecm cfg status' shows it in sync, or use another node"
    )]
    Blank,
    /// The page token was not issued by this service.
    #[error("invalid page token: it was not issued by this service")]
    PageToken,
    /// A learner's request cannot be decoded.
    #[error("invalid snapshot request: it is not from a configd of a compatible release")]
    SnapshotRequest(#[source] WireError),
    /// A write failed, or its outcome is unknown.
    #[error("{context}")]
    Request {
        /// The explanation for the caller, with vote counts and node names.
        context: String,
        /// The replica's error.
        error: Box<RequestError>,
        /// The same details in machine-readable form.
        metadata: Vec<(&'static str, String)>,
    },
    /// A watch cannot resume that far back.
    #[error(
        "changes before version {oldest} are no longer kept: read the files again, then watch from the version of that response"
    )]
    Compacted {
        /// The oldest version from which a watch may resume.
        oldest: u64,
    },
    /// A watcher did not read its changes for too long.
    #[error("changes were not read fast enough; resume from the last version")]
    SlowReader,
}

impl Error {
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Request { error, .. } if **error == RequestError::OutcomeUnknown)
    }

    /// The reason that clients see and may rely on.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Store(_) | Self::Thread(_) | Self::ReadDiscardedRenewal { .. } => Reason::StoreFailed,
            Self::ReadConf { .. } | Self::Conf { .. } => Reason::ConfigInvalid,
            Self::ConfRejected(_) | Self::ConfNotRunnable(_) => Reason::ConfigurationInvalid,
            Self::FirewallRejected(_) => Reason::FirewallEditInvalid,
            Self::StoreDirectory { .. } => Reason::TreeNotSetAside,
            Self::Stopped => Reason::Stopped,
            Self::Path { .. } | Self::Shadowed { .. } => Reason::PathInvalid,
            Self::Private { .. } => Reason::Private,
            Self::OperatorOnly { .. } => Reason::OperatorOnly,
            Self::Entry(error) => operation_reason(error),
            Self::RequestId(_) => Reason::RequestIdInvalid,
            Self::Time(_) => Reason::TimeInvalid,
            Self::Transaction(_) | Self::TransactionOperation { .. } => Reason::TransactionInvalid,
            Self::NoHistory { .. } => Reason::HistoryNotFound,
            Self::VersionNotKept { .. } => Reason::VersionNotKept,
            Self::NoConflict { .. } => Reason::ConflictNotFound,
            Self::Blank => Reason::NotSynchronised,
            Self::SnapshotRequest(_) => Reason::ReplicationRequestInvalid,
            Self::PageToken => Reason::PageTokenInvalid,
            Self::Request { error, .. } => request_reason(error),
            Self::Compacted { .. } => Reason::Compacted,
            Self::SlowReader => Reason::SlowReader,
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::Store(_)
            | Self::Thread(_)
            | Self::StoreDirectory { .. }
            | Self::ReadDiscardedRenewal { .. } => Code::Internal,
            Self::ReadConf { .. } | Self::Conf { .. } | Self::ConfRejected(_) | Self::ConfNotRunnable(_) => {
                Code::FailedPrecondition
            }
            Self::FirewallRejected(_) => Code::InvalidArgument,
            Self::Stopped | Self::Blank => Code::Unavailable,
            Self::Private { .. } | Self::OperatorOnly { .. } => Code::PermissionDenied,
            Self::Path { .. }
            | Self::Shadowed { .. }
            | Self::RequestId(_)
            | Self::Time(_)
            | Self::Transaction(_)
            | Self::TransactionOperation { .. }
            | Self::SnapshotRequest(_)
            | Self::PageToken => Code::InvalidArgument,
            Self::Entry(error) => operation_code(error),
            Self::Request { error, .. } => request_code(error),
            Self::NoHistory { .. } | Self::NoConflict { .. } => Code::NotFound,
            Self::Compacted { .. } | Self::VersionNotKept { .. } => Code::OutOfRange,
            Self::SlowReader => Code::ResourceExhausted,
        }
    }

    fn metadata(&self) -> Vec<(&'static str, String)> {
        match self {
            Self::Request { metadata, .. } => metadata.clone(),
            Self::Time(seconds) => vec![("seconds", seconds.to_string())],
            Self::Compacted { oldest } => vec![("oldest_version", oldest.to_string())],
            Self::Entry(OperationError::InTransaction { index, path, .. }) => {
                vec![("index", index.to_string()), ("path", path.to_string())]
            }
            Self::TransactionOperation { index, .. } => vec![("index", index.to_string())],
            _ => Vec::new(),
        }
    }
}

fn operation_reason(error: &OperationError) -> Reason {
    match error {
        OperationError::NotFound { .. } => Reason::NotFound,
        OperationError::AlreadyExists { .. } => Reason::AlreadyExists,
        OperationError::NotADirectory { .. } => Reason::NotADirectory,
        OperationError::IsADirectory { .. } => Reason::IsADirectory,
        OperationError::NotEmpty { .. } => Reason::NotEmpty,
        OperationError::IntoItself { .. } => Reason::IntoItself,
        OperationError::IsRoot => Reason::IsRoot,
        OperationError::Changed { .. } => Reason::VersionMismatch,
        OperationError::FileTooLarge { .. } => Reason::FileTooLarge,
        OperationError::TreeFull { .. } => Reason::TreeFull,
        OperationError::TooManyEntries { .. } => Reason::TooManyEntries,
        OperationError::Limits(_) => Reason::LimitsInvalid,
        OperationError::GuestExists { .. } => Reason::GuestExists,
        OperationError::LockHeld { .. } => Reason::LockHeld,
        OperationError::InTransaction { source, .. } => operation_reason(source),
    }
}

fn operation_code(error: &OperationError) -> Code {
    match error {
        OperationError::NotFound { .. } => Code::NotFound,
        OperationError::AlreadyExists { .. } | OperationError::GuestExists { .. } => Code::AlreadyExists,
        OperationError::NotADirectory { .. }
        | OperationError::IsADirectory { .. }
        | OperationError::NotEmpty { .. } => Code::FailedPrecondition,
        OperationError::IntoItself { .. } | OperationError::IsRoot => Code::InvalidArgument,
        OperationError::Changed { .. } | OperationError::LockHeld { .. } => Code::Aborted,
        OperationError::FileTooLarge { .. }
        | OperationError::TreeFull { .. }
        | OperationError::TooManyEntries { .. } => Code::ResourceExhausted,
        OperationError::Limits(_) => Code::InvalidArgument,
        OperationError::InTransaction { source, .. } => operation_code(source),
    }
}

fn request_reason(error: &RequestError) -> Reason {
    match error {
        RequestError::NotQuorate(_) => Reason::NotQuorate,
        RequestError::Rejected(error) => operation_reason(error),
        RequestError::OutcomeUnknown => Reason::OutcomeUnknown,
        RequestError::DeadlineExceeded => Reason::Synchronising,
        RequestError::Overloaded => Reason::Overloaded,
        RequestError::StoreFailed => Reason::StoreFailed,
    }
}

fn request_code(error: &RequestError) -> Code {
    match error {
        RequestError::NotQuorate(_) => Code::FailedPrecondition,
        RequestError::Rejected(error) => operation_code(error),
        RequestError::OutcomeUnknown => Code::Unknown,
        RequestError::DeadlineExceeded => Code::DeadlineExceeded,
        RequestError::Overloaded => Code::ResourceExhausted,
        RequestError::StoreFailed => Code::Internal,
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        status::error(error.code(), error.reason(), chain(&error), error.metadata())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_quorate_is_a_failed_precondition_with_its_numbers() {
        let error = Error::Request {
            context: "votes present 1 of 3, 2 needed".to_owned(),
            error: Box::new(RequestError::NotQuorate(config_store_core::Shortfall::default())),
            metadata: vec![("votes_present", "1".to_owned())],
        };
        let status = Status::from(error);
        let reason = status::reason(&status).expect("every error has a reason");
        assert_eq!((status.code(), reason.reason.as_str()), (Code::FailedPrecondition, "NOT_QUORATE"));
        assert_eq!(reason.metadata.get("votes_present").map(String::as_str), Some("1"));
    }

    #[test]
    fn a_rejected_transaction_reports_the_reason_and_index_of_the_failed_operation() {
        let path: config_store_core::ConfigPath = "a".parse().expect("a path");
        let source = Box::new(OperationError::Changed { path: path.clone(), version: 7 });
        let status = Status::from(Error::Entry(OperationError::InTransaction { index: 3, path, source }));
        let reason = status::reason(&status).expect("reason");
        assert_eq!((status.code(), reason.reason.as_str()), (Code::Aborted, "VERSION_MISMATCH"));
        assert_eq!(reason.metadata.get("index").map(String::as_str), Some("3"));
        assert!(status.message().contains("operation 3 of the transaction, on 'a'"), "{}", status.message());
        assert!(status.message().contains("version 7"), "{}", status.message());
    }

    #[test]
    fn a_changed_file_maps_to_aborted_with_version_mismatch() {
        let path = "a".parse().expect("a path");
        let status = Status::from(Error::Entry(OperationError::Changed { path, version: 7 }));
        assert_eq!(status.code(), Code::Aborted);
        assert_eq!(status::reason(&status).expect("reason").reason, "VERSION_MISMATCH");
    }
}
