//! The errors of storage operations.

use std::{fmt::Display, io, path::PathBuf, time::Duration};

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
    /// The storage has too little free space.
    #[error("storage '{storage}' is full: {reason}")]
    Full {
        /// Its name.
        storage: String,
        /// What is exhausted, and the remedy.
        reason: String,
    },
    /// A tool was killed at its deadline. Its change may or may not have been made.
    #[error("storage '{storage}' does not respond: {program} did not finish within {} s", deadline.as_secs())]
    TimedOut {
        /// Its name.
        storage: String,
        /// The tool.
        program: &'static str,
        /// The time that it had.
        deadline: Duration,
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
    /// An OVA or an OVF descriptor is invalid, damaged or unsupported.
    #[error("cannot import '{package}': {reason}")]
    Package {
        /// Its file.
        package: String,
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

    /// [`Self::Unusable`].
    pub(crate) fn unusable(storage: &str, reason: impl Display) -> Self {
        Self::Unusable { storage: storage.to_owned(), reason: reason.to_string() }
    }

    /// [`Self::Failed`].
    pub(crate) fn failed(volume: impl Display, reason: impl Display) -> Self {
        Self::Failed { volume: volume.to_string(), reason: reason.to_string() }
    }
}
