//! Failures of calls, classified for the caller.

use std::fmt;

use quorate_daemon::status;
use quorate_types::Reason;
use tonic::{Code, Status};

/// A failed call. It keeps the server's status, so converting it back passes on the code, reason and metadata.
#[derive(Debug, Clone)]
pub struct Error {
    kind: ErrorKind,
    status: Status,
}

/// The failures that callers handle differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The entry does not have the expected version.
    VersionMismatch,
    /// The entry or its parent directory does not exist.
    NotFound,
    /// The path already exists.
    AlreadyExists,
    /// The directory is not empty.
    NotEmpty,
    /// A file was expected.
    IsADirectory,
    /// A directory was expected.
    NotADirectory,
    /// The node has no quorum; nothing was written.
    NotQuorate,
    /// The write may or may not have been committed.
    OutcomeUnknown,
    /// The version from which a watch was to resume is no longer available.
    Compacted,
    /// The daemon cannot be reached.
    Unavailable,
    /// Any other failure; see [`Error::status`].
    Other,
}

impl Error {
    /// The class of the failure.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether a write was rejected because the store differs from what the caller had read. Read again and retry, with [`crate::Contention`].
    ///
    /// A compare-and-swap that loses against a creation or a deletion does not get [`ErrorKind::VersionMismatch`].
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        use ErrorKind::{AlreadyExists, IsADirectory, NotEmpty, NotFound, VersionMismatch};
        matches!(self.kind, VersionMismatch | NotFound | AlreadyExists | NotEmpty | IsADirectory)
    }

    /// The server's message.
    #[must_use]
    pub fn message(&self) -> &str {
        self.status.message()
    }

    /// The server's status.
    #[must_use]
    pub fn status(&self) -> &Status {
        &self.status
    }

    /// The server's status, to pass on to a client.
    #[must_use]
    pub fn into_status(self) -> Status {
        self.status
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let kind = match (status::reason_of(&status), status.code()) {
            (Some(Reason::VersionMismatch), _) => ErrorKind::VersionMismatch,
            (Some(Reason::AlreadyExists), _) => ErrorKind::AlreadyExists,
            (Some(Reason::NotEmpty), _) => ErrorKind::NotEmpty,
            (Some(Reason::IsADirectory), _) => ErrorKind::IsADirectory,
            (Some(Reason::NotADirectory), _) => ErrorKind::NotADirectory,
            (Some(Reason::NotQuorate), _) => ErrorKind::NotQuorate,
            (Some(Reason::OutcomeUnknown), _) => ErrorKind::OutcomeUnknown,
            (Some(Reason::Compacted), _) => ErrorKind::Compacted,
            (_, Code::NotFound) => ErrorKind::NotFound,
            (_, Code::Unavailable) => ErrorKind::Unavailable,
            _ => ErrorKind::Other,
        };
        Self { kind, status }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        error.status
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}
