//! What can go wrong in a call, and the gRPC status of each.

use std::io;

use quorate_daemon::{status, telemetry::chain};
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The daemon ends.
    #[error("filterd of this node is stopping; the rules stay")]
    Stopping,
    /// The rules may be out of date.
    #[error("filterd cannot read the firewall files from the config store")]
    Stale,
    /// Whether the firewall is stopped cannot be remembered.
    #[error("cannot remember in run/quorate whether the firewall is stopped; nothing was changed")]
    Mark(#[source] io::Error),
    /// The kernel's rules cannot be changed.
    #[error("{0}")]
    Failed(String),
    /// A field of the request.
    #[error("{field}: {reason}")]
    Field {
        /// Its name.
        field: &'static str,
        /// Why.
        reason: String,
    },
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let none: [(&str, &str); 0] = [];
        match &error {
            Error::Field { field, reason } => status::invalid_field(*field, reason),
            Error::Stopping => status::error(Code::Unavailable, "STOPPING", chain(&error), none),
            Error::Stale => status::error(Code::Unavailable, "FIREWALL_STALE", chain(&error), none),
            Error::Mark(_) => status::error(Code::Internal, "FILE_FAILED", chain(&error), none),
            Error::Failed(_) => {
                status::error(Code::FailedPrecondition, "FIREWALL_FAILED", chain(&error), none)
            }
        }
    }
}
