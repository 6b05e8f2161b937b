//! The errors of storage operations.

use std::{fmt::Display, io, path::PathBuf};

/// Why a storage operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The storage is offline, misconfigured or at a limit.
    #[error("storage '{storage}' cannot be used: {reason}")]
    Unusable {
        /// Its name.
        storage: String,
        /// The cause.
        reason: String,
    },
    /// The volume or file does not exist.
    #[error("'{0}' does not exist")]
    Missing(String),
    /// The volume already exists.
    #[error("'{0}' already exists")]
    Exists(String),
    /// The volume or file is damaged, or a tool failed on it.
    #[error("'{volume}': {reason}")]
    Failed {
        /// The volume or file.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// Opening the volume or file could reach a file outside its storage.
    #[error("unsafe image '{volume}': {reason}")]
    Unsafe {
        /// The volume or file.
        volume: String,
        /// The cause.
        reason: String,
    },
    /// I/O on a file failed.
    #[error("cannot access {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

impl Error {
    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }

    /// [`Self::Failed`].
    pub(crate) fn failed(volume: impl Display, reason: impl Display) -> Self {
        Self::Failed { volume: volume.to_string(), reason: reason.to_string() }
    }
}
