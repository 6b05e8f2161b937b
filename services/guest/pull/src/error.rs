//! The errors of a pull.

use std::fmt::Display;

use guestd_registry::{Error as GuestError, error::Class};
use quorate_daemon::status::reason_of;
use quorate_types::Reason;
use tonic::Code;

/// The result of a step of a pull.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a step failed. The variant decides whether a pull repeats it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// ssh has failed. The step is repeated.
    #[error("the connection to {host} failed: {cause}")]
    Unreachable {
        /// The source.
        host: String,
        /// The message of ssh.
        cause: String,
    },
    /// A command on the source has failed, perhaps because its daemons are restarting. The step is repeated for a short time.
    #[error("on {host}: {cause}")]
    Source {
        /// The source.
        host: String,
        /// What has failed.
        cause: String,
    },
    /// Repeating the step would not help.
    #[error("{message}")]
    Rejected {
        /// The reason.
        reason: Reason,
        /// The object, the cause and the remedy.
        message: String,
    },
    /// The guest, its volumes or the config store cannot be used here.
    #[error(transparent)]
    Registry(GuestError),
}

guestd_registry::wrap_errors!(Error);

impl Error {
    /// An obstacle. `message` names the object, the cause and the remedy.
    pub fn blocked(message: impl Display) -> Self {
        Self::Rejected { reason: Reason::PullBlocked, message: message.to_string() }
    }

    /// An invalid field of a request.
    pub fn invalid(field: &'static str, reason: impl Into<String>) -> Self {
        GuestError::InvalidField { field, reason: reason.into() }.into()
    }

    /// The gRPC code, the reason and the metadata.
    pub fn classify(&self) -> Class {
        let (code, reason) = match self {
            Self::Unreachable { .. } => (Code::FailedPrecondition, Reason::PullSourceUnreachable),
            Self::Source { .. } => (Code::FailedPrecondition, Reason::PullSourceFailed),
            Self::Rejected { reason: Reason::PullUnknown, .. } => (Code::NotFound, Reason::PullUnknown),
            Self::Rejected { reason, .. } => (Code::FailedPrecondition, *reason),
            Self::Registry(GuestError::ConfigStore(status)) => {
                (status.code(), reason_of(status).unwrap_or(Reason::Unknown))
            }
            Self::Registry(error) => return error.classify(),
        };
        (code, reason, Vec::new())
    }
}
