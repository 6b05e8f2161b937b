//! Why a request has failed.

use serde::{Deserialize, Serialize};

/// A failed request. The message names the object, the cause and the remedy, and contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The class of the fault.
    pub kind: ErrorKind,
    /// The text for the administrator.
    pub message: String,
}

/// The classes of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request is invalid.
    Invalid,
    /// The password opens no key of the repository.
    WrongPassword,
    /// The target has no space left.
    Full,
    /// The target does not respond, or responds with errors.
    Unreachable,
    /// The target rejects the credentials or the change, as an append-only server does with a deletion.
    Denied,
    /// Stored data is missing or fails verification.
    Damaged,
    /// The storage, the backup or the file does not exist.
    NotFound,
    /// Another process holds a conflicting lock, or ours was lost.
    Locked,
    /// The guest's disk cannot be read or written.
    Disk,
    /// The caller has cancelled the request.
    Cancelled,
    /// A program is missing or has failed, or a local file is unusable.
    Host,
}

impl ErrorKind {
    /// An error of this class.
    pub fn error(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }
}
