//! Operation errors. They are deterministic: every replica returns the same one.

use super::LimitsError;
use crate::path::ConfigPath;

/// The reason an operation was rejected. The tree is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// A path or one of its ancestors does not exist. (`ENOENT`)
    #[error("'{path}' does not exist")]
    NotFound {
        /// The missing path.
        path: ConfigPath,
    },
    /// The path already exists. (`EEXIST`)
    #[error("'{path}' already exists")]
    AlreadyExists {
        /// The existing path.
        path: ConfigPath,
    },
    /// Expected a directory, found a file. (`ENOTDIR`)
    #[error("'{path}' is not a directory")]
    NotADirectory {
        /// The file.
        path: ConfigPath,
    },
    /// Expected a file, found a directory. (`EISDIR`)
    #[error("'{path}' is a directory")]
    IsADirectory {
        /// The directory.
        path: ConfigPath,
    },
    /// A non-empty directory cannot be removed, renamed or replaced. (`ENOTEMPTY`)
    #[error("the directory '{path}' is not empty")]
    NotEmpty {
        /// The directory.
        path: ConfigPath,
    },
    /// A directory cannot be moved into its own subtree. (`EINVAL`)
    #[error("cannot move the directory '{path}' into itself")]
    IntoItself {
        /// The directory.
        path: ConfigPath,
    },
    /// The root directory cannot be modified. (`EACCES`)
    #[error("the root directory cannot be changed")]
    IsRoot,
    /// The caller's precondition failed. Read the entry again, then retry. (`ABORTED`)
    #[error("'{path}' changed since it was read: it is at version {version}; read it again")]
    Changed {
        /// The entry.
        path: ConfigPath,
        /// The version of its last change.
        version: u64,
    },
    /// The file would exceed the size limit. (`EFBIG`)
    #[error("the file '{path}' would have {size} bytes, at most {max} are allowed")]
    FileTooLarge {
        /// The file.
        path: ConfigPath,
        /// Its size after the operation.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The total size of all files would exceed the limit. (`ENOSPC`)
    #[error("the config store would hold {size} bytes, at most {max} are allowed")]
    TreeFull {
        /// The total size after the operation.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The entry limit is reached. (`ENOSPC`)
    #[error("the config store has reached its limit of {max} entries")]
    TooManyEntries {
        /// The maximum number of entries.
        max: usize,
    },
    /// The new content of `limits.cfg` is invalid. (`EPERM`)
    #[error("invalid limits.cfg")]
    Limits(#[source] LimitsError),
    /// The VMID belongs to another guest. (`EEXIST`)
    #[error("VMID {vmid} is in use by '{path}'")]
    GuestExists {
        /// The VMID.
        vmid: u32,
        /// The configuration that uses it.
        path: ConfigPath,
    },
    /// Only its holder may refresh a lock directory; its mtime cannot decrease, and it cannot be renamed.
    /// (`EACCES`)
    #[error("the lock '{path}' is held by node {holder} since {mtime}")]
    LockHeld {
        /// The lock.
        path: ConfigPath,
        /// Node id of the holder; 0 stand-alone.
        holder: u32,
        /// When the holder acquired or refreshed it, by the holder's clock in whole UTC seconds.
        mtime: u32,
    },
    /// One operation was rejected, which aborts the whole transaction.
    #[error("operation {index} of the transaction, on '{path}', was rejected")]
    InTransaction {
        /// Zero-based index of the operation.
        index: usize,
        /// Its path.
        path: ConfigPath,
        /// The operation's error.
        #[source]
        source: Box<OperationError>,
    },
}

impl OperationError {
    /// The underlying error, unwrapped from [`OperationError::InTransaction`].
    #[must_use]
    pub fn cause(&self) -> &Self {
        match self {
            Self::InTransaction { source, .. } => source.cause(),
            cause => cause,
        }
    }
}
