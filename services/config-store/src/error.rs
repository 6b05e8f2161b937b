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
    /// The write would add an invalid line to `user.cfg`, `datacenter.cfg` or a firewall file.
    #[error("{0}; nothing was changed")]
    InvalidLine(quorate_formats::invalid_lines::InvalidLine),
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

    /// The gRPC code, and the reason that clients see and may rely on.
    fn classify(&self) -> (Code, Reason) {
        use Code::{FailedPrecondition, Internal, InvalidArgument, NotFound, OutOfRange, Unavailable};
        match self {
            Self::Store(_) | Self::Thread(_) | Self::ReadDiscardedRenewal { .. } => {
                (Internal, Reason::StoreFailed)
            }
            Self::ReadConf { .. } | Self::Conf { .. } => (FailedPrecondition, Reason::ConfigInvalid),
            Self::ConfRejected(_) | Self::ConfNotRunnable(_) => {
                (FailedPrecondition, Reason::ConfigurationInvalid)
            }
            Self::InvalidLine(line) => (InvalidArgument, line.reason),
            Self::StoreDirectory { .. } => (Internal, Reason::TreeNotSetAside),
            Self::Stopped => (Unavailable, Reason::Stopped),
            Self::Path { .. } | Self::Shadowed { .. } => (InvalidArgument, Reason::PathInvalid),
            Self::Private { .. } => (Code::PermissionDenied, Reason::Private),
            Self::OperatorOnly { .. } => (Code::PermissionDenied, Reason::OperatorOnly),
            Self::Entry(error) => classify_operation(error),
            Self::RequestId(_) => (InvalidArgument, Reason::RequestIdInvalid),
            Self::Time(_) => (InvalidArgument, Reason::TimeInvalid),
            Self::Transaction(_) | Self::TransactionOperation { .. } => {
                (InvalidArgument, Reason::TransactionInvalid)
            }
            Self::NoHistory { .. } => (NotFound, Reason::HistoryNotFound),
            Self::VersionNotKept { .. } => (OutOfRange, Reason::VersionNotKept),
            Self::NoConflict { .. } => (NotFound, Reason::ConflictNotFound),
            Self::Blank => (Unavailable, Reason::NotSynchronised),
            Self::SnapshotRequest(_) => (InvalidArgument, Reason::ReplicationRequestInvalid),
            Self::PageToken => (InvalidArgument, Reason::PageTokenInvalid),
            Self::Request { error, .. } => classify_request(error),
            Self::Compacted { .. } => (OutOfRange, Reason::Compacted),
            Self::SlowReader => (Code::ResourceExhausted, Reason::SlowReader),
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

fn classify_operation(error: &OperationError) -> (Code, Reason) {
    match error {
        OperationError::NotFound { .. } => (Code::NotFound, Reason::NotFound),
        OperationError::AlreadyExists { .. } => (Code::AlreadyExists, Reason::AlreadyExists),
        OperationError::NotADirectory { .. } => (Code::FailedPrecondition, Reason::NotADirectory),
        OperationError::IsADirectory { .. } => (Code::FailedPrecondition, Reason::IsADirectory),
        OperationError::NotEmpty { .. } => (Code::FailedPrecondition, Reason::NotEmpty),
        OperationError::IntoItself { .. } => (Code::InvalidArgument, Reason::IntoItself),
        OperationError::IsRoot => (Code::InvalidArgument, Reason::IsRoot),
        OperationError::Changed { .. } => (Code::Aborted, Reason::VersionMismatch),
        OperationError::FileTooLarge { .. } => (Code::ResourceExhausted, Reason::FileTooLarge),
        OperationError::TreeFull { .. } => (Code::ResourceExhausted, Reason::TreeFull),
        OperationError::TooManyEntries { .. } => (Code::ResourceExhausted, Reason::TooManyEntries),
        OperationError::Limits(_) => (Code::InvalidArgument, Reason::LimitsInvalid),
        OperationError::GuestExists { .. } => (Code::AlreadyExists, Reason::GuestExists),
        OperationError::LockHeld { .. } => (Code::Aborted, Reason::LockHeld),
        OperationError::InTransaction { source, .. } => classify_operation(source),
    }
}

fn classify_request(error: &RequestError) -> (Code, Reason) {
    match error {
        RequestError::NotQuorate(_) => (Code::FailedPrecondition, Reason::NotQuorate),
        RequestError::Rejected(error) => classify_operation(error),
        RequestError::OutcomeUnknown => (Code::Unknown, Reason::OutcomeUnknown),
        RequestError::DeadlineExceeded => (Code::DeadlineExceeded, Reason::Synchronising),
        RequestError::Overloaded => (Code::ResourceExhausted, Reason::Overloaded),
        RequestError::StoreFailed => (Code::Internal, Reason::StoreFailed),
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let (code, reason) = error.classify();
        status::error(code, reason, chain(&error), error.metadata())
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
