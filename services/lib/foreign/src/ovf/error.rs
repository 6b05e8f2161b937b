//! The error of the readers of OVF packages.

/// An invalid or unsupported descriptor, archive or manifest. The message has the cause and, if there is one, the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PackageError(pub(crate) String);
