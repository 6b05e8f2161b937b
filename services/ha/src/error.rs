//! The daemon's error type and its mapping to gRPC statuses.

use quorate_daemon::status;
use quorate_formats::{
    ha::{Sid, sid::SidError},
    syntax::section::SectionError,
};
use quorate_types::Reason;
use tonic::{Code, Response, Status};

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;
/// The result of a gRPC method.
pub(crate) type Reply<T> = Result<Response<T>, Status>;

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The error of another daemon. Its code and reason are passed on.
    #[error("{}", .0.message())]
    Upstream(quorate_client::Error),
    #[error("{path}: {error}; correct the file with 'pvecm cfg' or in /etc/pve, then retry")]
    MalformedConfig { path: &'static str, error: SectionError },
    #[error("{0}")]
    InvalidSetting(String),
    #[error("{error}")]
    InvalidSid { text: String, error: SidError },
    #[error("a command is required")]
    MissingCommand,
    #[error("{0} is not an HA resource; add it with 'ha-manager add {0}'")]
    UnknownResource(Sid),
    #[error("{0} is already an HA resource; change it with 'ha-manager set {0}'")]
    ResourceExists(Sid),
    #[error("HA group '{0}' does not exist; 'ha-manager groupconfig' lists the groups")]
    UnknownGroup(String),
    #[error("HA group '{0}' already exists; change it with 'ha-manager groupset {0}'")]
    GroupExists(String),
    #[error("HA rule '{0}' does not exist; 'ha-manager rules list' lists the rules")]
    UnknownRule(String),
    #[error("HA rule '{0}' already exists; change it with 'ha-manager rules set'")]
    RuleExists(String),
    #[error("HA rule '{rule}' could not be applied: {cause}")]
    RuleConflict { rule: String, cause: String },
    #[error("cannot move {sid} to node '{node}': {cause}")]
    MoveRejected { sid: Sid, node: String, cause: ha_core::manager::Rejection },
    #[error("{0} was changed by someone else; read it again, then retry")]
    Changed(&'static str),
    #[error("HA group '{group}' is used by {sid}; run 'ha-manager set {sid} --delete group' first")]
    GroupInUse { group: String, sid: Sid },
    #[error("node '{0}' is not in this cluster; 'pvecm nodes' lists the nodes")]
    UnknownNode(String),
    #[error("guest {0} does not exist; 'pvecm guests' lists all guests of the cluster")]
    UnknownVm(u32),
    #[error("HA needs a cluster, but this node is standalone; create one with 'pvecm create'")]
    NotInCluster,
}

impl Error {
    /// Whether a write was rejected for its size, or because the config store is full.
    pub(crate) fn is_lack_of_room(&self) -> bool {
        matches!(self, Self::Upstream(error) if error.status().code() == Code::ResourceExhausted)
    }

    /// Whether a well-formed transaction was rejected for the size of one file, or of all its files together.
    pub(crate) fn is_too_large(&self) -> bool {
        let Self::Upstream(error) = self else { return false };
        matches!(status::reason_of(error.status()), Some(Reason::FileTooLarge | Reason::TransactionInvalid))
    }

    /// Whether a write has timed out unsent, because the replicas are synchronizing.
    pub(crate) fn is_unsent(&self) -> bool {
        matches!(self, Self::Upstream(error) if status::reason_of(error.status()) == Some(Reason::Synchronising))
    }

    /// Whether a transaction lost against a concurrent write. It was not applied.
    pub(crate) fn is_conflict(&self) -> bool {
        use quorate_client::ErrorKind::{AlreadyExists, NotFound, VersionMismatch};
        matches!(self, Self::Upstream(error) if matches!(error.kind(), VersionMismatch | NotFound | AlreadyExists))
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::Upstream(error)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Upstream(status.into())
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        use Code::{Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound};

        let message = error.to_string();
        let (code, reason, metadata) = match error {
            Error::Upstream(error) => return error.into_status(),
            Error::MissingCommand => return status::invalid_field("command", message),
            Error::MalformedConfig { path, .. } => {
                (FailedPrecondition, Reason::HaConfigMalformed, vec![("path", path.to_owned())])
            }
            Error::InvalidSetting(_) => {
                (InvalidArgument, Reason::HaSettingInvalid, vec![("domain", "ha".to_owned())])
            }
            Error::InvalidSid { text, .. } => (InvalidArgument, Reason::SidInvalid, vec![("sid", text)]),
            Error::UnknownResource(sid) => {
                (NotFound, Reason::HaResourceUnknown, vec![("sid", sid.to_string())])
            }
            Error::ResourceExists(sid) => {
                (AlreadyExists, Reason::HaResourceExists, vec![("sid", sid.to_string())])
            }
            Error::UnknownGroup(group) => (NotFound, Reason::HaGroupUnknown, vec![("group", group)]),
            Error::GroupExists(group) => (AlreadyExists, Reason::HaGroupExists, vec![("group", group)]),
            Error::UnknownRule(rule) => (NotFound, Reason::HaRuleUnknown, vec![("rule", rule)]),
            Error::RuleExists(rule) => (AlreadyExists, Reason::HaRuleExists, vec![("rule", rule)]),
            Error::RuleConflict { rule, .. } => {
                (FailedPrecondition, Reason::HaRuleConflict, vec![("rule", rule)])
            }
            Error::MoveRejected { sid, node, .. } => {
                (FailedPrecondition, Reason::HaMoveRejected, vec![("sid", sid.to_string()), ("node", node)])
            }
            Error::Changed(path) => (Aborted, Reason::DigestMismatch, vec![("path", path.to_owned())]),
            Error::GroupInUse { group, sid } => {
                (FailedPrecondition, Reason::HaGroupInUse, vec![("group", group), ("sid", sid.to_string())])
            }
            Error::UnknownNode(node) => (NotFound, Reason::NodeUnknown, vec![("node", node)]),
            Error::UnknownVm(vmid) => (NotFound, Reason::GuestUnknown, vec![("vmid", vmid.to_string())]),
            Error::NotInCluster => (FailedPrecondition, Reason::NotInCluster, Vec::new()),
        };
        status::error(code, reason, message, metadata)
    }
}
