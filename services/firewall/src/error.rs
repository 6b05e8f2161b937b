//! filterd's errors and their gRPC statuses.

use std::io;

use firewall_core::edit::EditError;
use quorate_daemon::{status, telemetry::chain};
use quorate_types::Reason;
use tonic::{Code, Status};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The daemon is shutting down.
    #[error("filterd on this node is shutting down; the rules stay active")]
    Stopping,
    /// The rules may be out of date.
    #[error("filterd cannot read the firewall files from the config store")]
    Stale,
    /// The marker file of a stopped firewall cannot be created or removed.
    #[error("cannot update run/quorate/firewall-stopped; nothing was changed")]
    Mark(#[source] io::Error),
    /// The kernel's rules cannot be changed.
    #[error("{0}")]
    Failed(String),
    /// An edit was rejected.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// A field of the request.
    #[error("{field}: {reason}")]
    Field {
        /// Its name.
        field: &'static str,
        /// Why.
        reason: String,
    },
}

impl Error {
    /// The request's path is no firewall file.
    pub(crate) fn path() -> Self {
        let reason = "expected firewall/cluster.fw, nodes/NODE/host.fw or firewall/VMID.fw".to_owned();
        Self::Field { field: "path", reason }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let (code, reason) = match &error {
            Error::Field { field, reason } => return status::invalid_field(*field, reason),
            Error::Edit(EditError::Invalid { field, text }) => {
                let field = field.iter().map(|field| ("field", field));
                return status::error(Code::InvalidArgument, Reason::FirewallEditInvalid, text, field);
            }
            Error::Edit(EditError::Missing(_)) => (Code::NotFound, Reason::NotFound),
            Error::Edit(EditError::Exists(_)) => (Code::AlreadyExists, Reason::AlreadyExists),
            Error::Edit(EditError::NotEmpty(_)) => (Code::FailedPrecondition, Reason::NotEmpty),
            Error::Edit(EditError::InUse { .. }) => (Code::FailedPrecondition, Reason::FirewallNameInUse),
            Error::Edit(EditError::Changed) => (Code::Aborted, Reason::DigestMismatch),
            Error::Stopping => (Code::Unavailable, Reason::Stopping),
            Error::Stale => (Code::Unavailable, Reason::FirewallStale),
            Error::Mark(_) => (Code::Internal, Reason::FileFailed),
            Error::Failed(_) => (Code::FailedPrecondition, Reason::FirewallFailed),
        };
        status::plain(code, reason, chain(&error))
    }
}
