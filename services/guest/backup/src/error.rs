//! The error of a copy.

use std::io;

use guestd_volumes::block::nbd::NbdError;

/// Why a backup, restore or clone of disks failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The task was cancelled.
    #[error("the task was cancelled")]
    Cancelled,
    /// A disk cannot be read or written.
    #[error("{0}")]
    Disk(String, #[source] NbdError),
    /// The archive cannot be written or read.
    #[error("archive I/O failed")]
    Archive(#[source] io::Error),
    /// The input is not a valid archive.
    #[error(transparent)]
    Damaged(#[from] guest_core::archive::ArchiveError),
    /// The backup worker has failed.
    #[error(transparent)]
    Repository(quorate_backup::Error),
}

impl CopyError {
    /// Whether a guest's disk has failed, and not the backup.
    pub fn is_of_disk(&self) -> bool {
        match self {
            Self::Repository(error) => error.kind == quorate_backup::ErrorKind::Disk,
            error => matches!(error, Self::Disk(..)),
        }
    }

    /// Whether the storage is out of space.
    pub fn is_full(&self) -> bool {
        const NO_SPACE: i32 = nix::libc::ENOSPC;
        match self {
            Self::Archive(error) => error.kind() == io::ErrorKind::StorageFull,
            Self::Disk(_, NbdError::Failed(errno)) => *errno == NO_SPACE,
            Self::Repository(error) => error.kind == quorate_backup::ErrorKind::Full,
            _ => false,
        }
    }
}
