//! The errors of replication, and the constructors of its common rejections.

use std::{fmt::Display, io, path::PathBuf};

use guestd_registry::{Error as GuestError, error::Class};
use quorate_daemon::telemetry::chain;
use quorate_types::{Reason, Vmid};
use tonic::Code;

/// The result of a step of replication.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A job, its record or a replica rules the request out, or has failed.
    #[error("{message}")]
    Rejected {
        /// The gRPC code.
        code: Code,
        /// The reason.
        reason: Reason,
        /// The object, the cause and the remedy.
        message: String,
    },
    /// HA rules the request out. It never holds an error of the registry.
    #[error(transparent)]
    Fencing(Box<guestd_fencing::Error>),
    /// The guest, its volumes, its process or the config store cannot be used.
    #[error(transparent)]
    Registry(GuestError),
}

guestd_registry::wrap_errors!(Error);

impl From<guestd_fencing::Error> for Error {
    fn from(error: guestd_fencing::Error) -> Self {
        match error {
            guestd_fencing::Error::Registry(error) => Self::Registry(error),
            error => Self::Fencing(Box::new(error)),
        }
    }
}

impl Error {
    pub(crate) fn new(code: Code, reason: Reason, message: impl Display) -> Self {
        Self::Rejected { code, reason, message: message.to_string() }
    }

    /// For `map_err`: an I/O error on this path.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let error = GuestError::file(path);
        move |source| Self::Registry(error(source))
    }

    /// Whether replication itself has rejected the request, for one of these reasons.
    pub(crate) fn is_rejection(&self, reasons: &[Reason]) -> bool {
        matches!(self, Self::Rejected { reason, .. } if reasons.contains(reason))
    }

    /// Whether the error depends on another daemon or on the cluster's state, so that a later attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected { .. } => false,
            Self::Fencing(error) => error.is_retryable(),
            Self::Registry(error) => error.is_retryable(),
        }
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> Class {
        match self {
            Self::Rejected { code, reason, .. } => (*code, *reason, Vec::new()),
            Self::Fencing(error) => error.classify(),
            Self::Registry(error) => error.classify(),
        }
    }
}

/// A failed precondition of a guest. `cause` includes the remedy.
pub(crate) fn rejected(vmid: Vmid, reason: Reason, cause: impl Display) -> Error {
    Error::new(Code::FailedPrecondition, reason, format!("guest {vmid}: {cause}"))
}

/// A failed step of the guest's replication.
pub(crate) fn failed(vmid: Vmid, cause: impl Display) -> Error {
    rejected(vmid, Reason::ReplicationFailed, cause)
}

/// A request that does not match the roles which the config store gives to the nodes.
pub(crate) fn wrong_role(vmid: Vmid, cause: impl Display) -> Error {
    rejected(vmid, Reason::ReplicationRoleMismatch, cause)
}

/// An invalid field of a request.
pub(crate) fn invalid_field(field: &'static str, reason: impl Into<String>) -> Error {
    GuestError::InvalidField { field, reason: reason.into() }.into()
}

/// Logs the failure of a step that the guest's operation can do without.
pub(crate) fn warn(vmid: Vmid, error: &Error, message: &str) {
    tracing::warn!(vmid = vmid.get(), error = chain(error), "{message}");
}
