//! Errors of the status service, and their mapping to gRPC.

use config_store_core::status::StatusError;
use quorate_daemon::status;
use quorate_types::Reason;
use tonic::{Code, Status};

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum QueryError {
    /// The status store rejected the request.
    #[error(transparent)]
    Store(#[from] StatusError),
    /// No such node is in corosync.conf.
    #[error("there is no node '{node}'")]
    NodeUnknown {
        /// The requested node.
        node: String,
    },
    /// The node has no such key.
    #[error("node '{node}' has not published the key '{key}'")]
    KeyUnknown {
        /// The node.
        node: String,
        /// The key.
        key: String,
    },
    /// The VMID is out of range.
    #[error("invalid VMID {vmid}: expected 100 or higher, or 0 for all guests")]
    VmidInvalid {
        /// The requested VMID.
        vmid: u32,
    },
    /// There is no such guest.
    #[error("there is no guest {vmid}")]
    GuestUnknown {
        /// The requested VMID.
        vmid: u32,
    },
    /// A property name is invalid, or the number of names is out of range.
    #[error("invalid property name '{name}': expected 1 to 255 names, each starting with a lowercase letter")]
    PropertyInvalid {
        /// The first invalid name; empty if their number is wrong.
        name: String,
    },
    /// The token's ID or secret is empty or contains whitespace.
    #[error("invalid API token: the ID and the secret must be non-empty and contain no whitespace")]
    TokenInvalid,
    /// The token is not in priv/token.cfg.
    #[error("unknown API token")]
    TokenUnknown,
    /// There is no such generated file.
    #[error("there is no generated file '{name}'")]
    FileUnknown {
        /// The requested name.
        name: String,
    },
}

impl QueryError {
    /// The gRPC code, the stable reason code, and pmxcfs's errno.
    fn kind(&self) -> (Code, Reason, &'static str) {
        use Code::{InvalidArgument, NotFound, ResourceExhausted};
        match self {
            Self::Store(error) => match error {
                StatusError::KeyInvalid { .. } => (InvalidArgument, Reason::KeyInvalid, "EINVAL"),
                StatusError::MetricsInvalid { .. } => (InvalidArgument, Reason::FiguresInvalid, "EINVAL"),
                StatusError::ValueTooLarge { .. } | StatusError::MetricsTooLarge { .. } => {
                    (ResourceExhausted, Reason::ValueTooLarge, "EFBIG")
                }
                StatusError::Full => (ResourceExhausted, Reason::StatusFull, "ENOSPC"),
                StatusError::LogFieldInvalid { .. } | StatusError::PriorityInvalid(_) => {
                    (InvalidArgument, Reason::LogEntryInvalid, "EINVAL")
                }
            },
            Self::NodeUnknown { .. } => (NotFound, Reason::NodeUnknown, "ENOENT"),
            Self::KeyUnknown { .. } => (NotFound, Reason::KeyUnknown, "ENOENT"),
            Self::VmidInvalid { .. } => (InvalidArgument, Reason::VmidInvalid, "EINVAL"),
            Self::GuestUnknown { .. } => (NotFound, Reason::GuestUnknown, "ENOENT"),
            Self::PropertyInvalid { .. } => (InvalidArgument, Reason::PropertyInvalid, "EINVAL"),
            Self::TokenInvalid => (InvalidArgument, Reason::TokenInvalid, "EINVAL"),
            Self::TokenUnknown => (NotFound, Reason::TokenUnknown, "ENOENT"),
            Self::FileUnknown { .. } => (NotFound, Reason::FileUnknown, "ENOENT"),
        }
    }
}

impl From<QueryError> for Status {
    fn from(error: QueryError) -> Self {
        let (code, reason, errno) = error.kind();
        status::error(code, reason, error.to_string(), [("errno", errno)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_carries_the_errno_of_pmxcfs() {
        let too_large = StatusError::ValueTooLarge { key: "k".into(), size: 40_000 };
        for (error, code, errno) in [
            (QueryError::from(too_large), Code::ResourceExhausted, "EFBIG"),
            (StatusError::KeyInvalid { length: 300 }.into(), Code::InvalidArgument, "EINVAL"),
            (QueryError::VmidInvalid { vmid: 7 }, Code::InvalidArgument, "EINVAL"),
            (QueryError::KeyUnknown { node: "n".into(), key: "k".into() }, Code::NotFound, "ENOENT"),
        ] {
            let status = Status::from(error);
            let reason = status::reason(&status).expect("every error has a reason");
            assert_eq!(
                (status.code(), reason.metadata.get("errno").map(String::as_str)),
                (code, Some(errno))
            );
        }
    }
}
