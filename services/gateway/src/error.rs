//! The error type of gatewayd, and its mapping to a gRPC status.

use quorate_daemon::status;
use quorate_pki::token::{RecordError, TokenId};
use quorate_types::{NodeName, Reason};
use tonic::{Code, Status};

use crate::{
    auth::{accounts::Denial, sessions::SESSIONS},
    proxy::limits::{ANONYMOUS_REQUEST_MAX, ANONYMOUS_REQUEST_TIMEOUT, REJECTION_MAX},
};

/// A call that the gateway rejects or cannot complete.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it and its fields")]
pub enum Error {
    #[error("{method} requires {needed}; the call has no certificate, token or session")]
    Unauthenticated { method: String, needed: &'static str },
    #[error("{method} requires {needed}; the caller is {caller}")]
    PermissionDenied { method: String, needed: &'static str, caller: String },
    #[error("{method} requires {privilege} on {path}; the caller is {caller}")]
    PrivilegeMissing { method: String, path: String, privilege: String, caller: String },
    #[error("authentication failed: unknown API token or wrong secret; expected USER@REALM!NAME=SECRET")]
    ApiTokenInvalid,
    #[error("authentication failed: the ticket is invalid, has expired or was revoked; log in again")]
    TicketInvalid,
    #[error("the console ticket has expired or is for another user, guest or port; request a new one")]
    ConsoleTicketInvalid,
    #[error(
        "authentication failed: missing or invalid CSRFPreventionToken; send the one that came with the ticket"
    )]
    CsrfTokenInvalid,
    #[error("the session has expired or was revoked")]
    SessionEnded { method: String },
    #[error("this call requires a session")]
    SessionRequired,
    #[error("this socket accepts only user {owner} and root; the caller is user {uid}")]
    ForeignUser { owner: u32, uid: String },
    #[error("cross-origin request rejected: a browser may call this node only from the node's own web UI")]
    ForeignOrigin,

    #[error("the common name of the client certificate is not a valid node name")]
    CertificateUnusable,
    /// `config_version` is that of the corosync.conf that was checked, or 0 if there is none.
    #[error(
        "the certificate of node '{node}' is not accepted: the node is not in this cluster's corosync.conf"
    )]
    NodeRemoved { node: NodeName, config_version: u64 },
    #[error("the certificate of node '{node}' was superseded by a newer one")]
    CertificateSuperseded { node: NodeName, config_version: u64 },

    #[error("{0}")]
    TokenMalformed(String),
    #[error("unknown join token {0}: it was used, revoked or never issued; issue a new one on a member")]
    TokenUnknown(TokenId),
    #[error("join token {0} has expired; issue a new one on a member")]
    TokenExpired(TokenId),
    /// `is_authentic`: the ID and secret are valid here, and only the cluster name differs.
    #[error("the join token is for cluster '{issued_for}', but this node is in cluster '{local}'")]
    TokenForeignCluster { id: TokenId, issued_for: String, local: String, is_authentic: bool },
    #[error("{error}")]
    TokenRecord { id: TokenId, error: RecordError },

    /// One message for every cause, so that it does not reveal which users exist.
    #[error("authentication failed: invalid user name or password, or the user may not log in here")]
    LoginFailed,
    /// Returned only after the password, or the forwarding node, was verified.
    #[error("{user} cannot log in: {denial}")]
    LoginDenied { user: String, denial: Denial },
    #[error(
        "this login link has expired or was already used, or the node was restarted; create a new one with 'pvecm web'"
    )]
    LoginLinkInvalid,
    #[error("too many attempts to log in; retry in {seconds} s, or use a login link from 'pvecm web'")]
    TooManyAttempts { seconds: u64 },
    #[error(
        "authentication failed: wrong root password, or root cannot log in with one (the member's gatewayd log has the \
         cause); {instead} works without it"
    )]
    RootPasswordRejected { instead: &'static str },
    #[error(
        "this node accepts no root password ('password_join' in its node.toml); use the command line on a node"
    )]
    RootPasswordDisabled,
    #[error(
        "this member accepts no root password ('password_join' in its node.toml); use --use_ssh, or a token from \
         'pvecm token create'"
    )]
    PasswordJoinDisabled,
    /// Returned only after the root password was verified.
    #[error("the root password needs the second factor of root@pam: {cause}; {instead} works without it")]
    RootSecondFactor { cause: &'static str, instead: &'static str },
    #[error("too many wrong passwords; retry in {seconds} s, or use {instead}")]
    TooManyRootPasswords { seconds: u64, instead: &'static str },
    #[error("this account requires a second factor: enter a TOTP code or a recovery key")]
    SecondFactorRequired,
    /// Returned only after the password was verified.
    #[error("authentication failed: {0}")]
    SecondFactorRejected(&'static str),
    #[error("the OpenID login failed: {0}")]
    OpenIdRejected(String),
    #[error("cannot use realm '{realm}': {cause}")]
    RealmUnavailable { realm: String, cause: String },
    #[error("no such user ('{0}'): the user does not exist; 'pveum user list' shows all users")]
    UserUnknown(String),
    #[error("no such token '{name}' for user '{user}'")]
    ApiTokenUnknown { user: String, name: String },
    #[error("pool '{0}' does not exist")]
    PoolUnknown(String),
    #[error("{kind} '{id}' does not exist")]
    EntryUnknown { kind: &'static str, id: String },
    #[error("{kind} '{id}' already exists")]
    EntryExists { kind: &'static str, id: String },
    #[error("{0}")]
    EntryInUse(String),
    #[error(
        "priv/tfa.cfg is invalid or has the line format of Proxmox VE before 7.1; repair it, or remove its lines"
    )]
    TfaCfgInvalid,
    #[error("{0}")]
    SessionsNewer(quorate_state::Newer),
    #[error("{SESSIONS} contains no signing key")]
    SessionKeyMissing,

    #[error("a login request must arrive within {} s", ANONYMOUS_REQUEST_TIMEOUT.as_secs())]
    RequestTimeout,
    #[error("a login request is limited to {ANONYMOUS_REQUEST_MAX} bytes")]
    RequestTooLarge,
    #[error("cannot read the request: {0}")]
    UnreadableRequest(String),
    #[error("too many concurrent unauthenticated calls: the limit is {limit} {scope}; retry later")]
    TooManyCalls { scope: &'static str, limit: usize },
    #[error("{field}: {description}")]
    InvalidField { field: &'static str, description: String },

    #[error(
        "guest {0} has been deleted or replaced in the meantime, so nothing was changed; check the current list of guests"
    )]
    GuestReplaced(u32),
    #[error("unknown method '{0}'")]
    UnknownMethod(String),
    #[error("this call cannot be forwarded to another node; run it on '{0}'")]
    NotForwardable(NodeName),
    #[error("the cluster has no node '{0}'; 'pvecm nodes' lists its nodes")]
    NodeUnknown(NodeName),
    #[error("node '{node}' cannot be reached: {cause}")]
    NodeUnreachable { node: NodeName, cause: String },
    #[error("{message}")]
    DaemonTimeout { daemon: &'static str, message: String },

    #[error("{0}")]
    Internal(String),
    /// The status of a call to another daemon or node. Its code and details are relayed unchanged.
    #[error("{}", .0.message())]
    Upstream(Status),
    #[error("{operation}: {cause}")]
    Context { operation: String, cause: Box<Error> },
}

impl Error {
    /// INVALID_ARGUMENT for one field of the request.
    pub fn invalid_field(field: &'static str, description: impl Into<String>) -> Self {
        Self::InvalidField { field, description: description.into() }
    }

    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(self, operation: impl Into<String>) -> Self {
        Self::Context { operation: operation.into(), cause: Box::new(self) }
    }

    /// The gRPC code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.to_status().code()
    }

    /// The reason, if there is one that this release knows.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        status::reason_of(&self.to_status())
    }

    fn to_status(&self) -> Status {
        use Code::{
            AlreadyExists, DataLoss, DeadlineExceeded, FailedPrecondition, NotFound, PermissionDenied,
            ResourceExhausted, Unauthenticated, Unavailable, Unimplemented,
        };
        let with = |code: Code, reason: Reason, metadata: &[(&str, &dyn std::fmt::Display)]| {
            status::error(code, reason, self.to_string(), metadata.iter().copied())
        };
        match self {
            Self::Unauthenticated { method, needed } => {
                with(Unauthenticated, Reason::Unauthenticated, &[("method", method), ("needed", needed)])
            }
            Self::PermissionDenied { method, needed, .. } => {
                with(PermissionDenied, Reason::PermissionDenied, &[("method", method), ("needed", needed)])
            }
            Self::PrivilegeMissing { method, path, privilege, .. } => with(
                PermissionDenied,
                Reason::PermissionDenied,
                &[("method", method), ("path", path), ("privilege", privilege)],
            ),
            Self::ApiTokenInvalid
            | Self::TicketInvalid
            | Self::ConsoleTicketInvalid
            | Self::CsrfTokenInvalid => with(Unauthenticated, Reason::Unauthenticated, &[]),
            Self::SecondFactorRequired | Self::RootSecondFactor { .. } => {
                with(Unauthenticated, Reason::SecondFactorRequired, &[])
            }
            Self::ApiTokenUnknown { user, name } => with(
                NotFound,
                Reason::AccessEntryUnknown,
                &[("kind", &"token"), ("id", &format!("{user}!{name}"))],
            ),
            Self::PoolUnknown(pool) => with(NotFound, Reason::PoolUnknown, &[("pool", pool)]),
            Self::EntryUnknown { kind, id } => {
                with(NotFound, Reason::AccessEntryUnknown, &[("kind", kind), ("id", id)])
            }
            Self::EntryExists { kind, id } => {
                with(AlreadyExists, Reason::AccessEntryExists, &[("kind", kind), ("id", id)])
            }
            Self::EntryInUse(_) => with(FailedPrecondition, Reason::AccessEntryInUse, &[]),
            Self::TfaCfgInvalid => with(FailedPrecondition, Reason::TfaCfgInvalid, &[]),
            Self::SessionEnded { method } => {
                with(Unauthenticated, Reason::Unauthenticated, &[("method", method)])
            }
            Self::SessionRequired => Status::unauthenticated(self.to_string()),
            Self::ForeignUser { uid, .. } => with(PermissionDenied, Reason::ForeignUser, &[("uid", uid)]),
            Self::ForeignOrigin => with(PermissionDenied, Reason::ForeignOrigin, &[]),
            Self::CertificateUnusable => with(PermissionDenied, Reason::CertificateUnusable, &[]),
            Self::NodeRemoved { node, config_version } => with(
                PermissionDenied,
                Reason::NodeRemoved,
                &[("node", node), ("config_version", config_version)],
            ),
            Self::CertificateSuperseded { node, config_version } => with(
                PermissionDenied,
                Reason::CertificateSuperseded,
                &[("node", node), ("config_version", config_version)],
            ),
            Self::TokenMalformed(_) => with(Unauthenticated, Reason::TokenMalformed, &[("token_id", &"")]),
            Self::TokenUnknown(id) => with(Unauthenticated, Reason::TokenUnknown, &[("token_id", id)]),
            Self::TokenExpired(id) => with(Unauthenticated, Reason::TokenExpired, &[("token_id", id)]),
            Self::TokenForeignCluster { id, is_authentic, .. } => {
                let code = if *is_authentic { FailedPrecondition } else { Unauthenticated };
                with(code, Reason::TokenForeignCluster, &[("token_id", id)])
            }
            Self::TokenRecord { id, error: RecordError::Invalid(_) } => {
                with(DataLoss, Reason::TokenRecordDamaged, &[("token_id", id)])
            }
            Self::TokenRecord { id, error: RecordError::Newer(_) } => {
                with(FailedPrecondition, Reason::StateFormatNewer, &[("token_id", id)])
            }
            Self::LoginFailed
            | Self::SecondFactorRejected(_)
            | Self::OpenIdRejected(_)
            | Self::LoginLinkInvalid
            | Self::RootPasswordRejected { .. }
            | Self::RootPasswordDisabled
            | Self::PasswordJoinDisabled => with(Unauthenticated, Reason::LoginRefused, &[]),
            Self::LoginDenied { user, .. } => with(Unauthenticated, Reason::LoginRefused, &[("user", user)]),
            Self::TooManyAttempts { seconds } | Self::TooManyRootPasswords { seconds, .. } => {
                with(ResourceExhausted, Reason::TooManyAttempts, &[("seconds", seconds)])
            }
            Self::RealmUnavailable { realm, .. } => {
                with(FailedPrecondition, Reason::RealmUnavailable, &[("realm", realm)])
            }
            Self::UserUnknown(user) => with(NotFound, Reason::UserUnknown, &[("user", user)]),
            Self::SessionsNewer(_) => {
                with(FailedPrecondition, Reason::StateFormatNewer, &[("path", &SESSIONS)])
            }
            Self::SessionKeyMissing => Status::data_loss(self.to_string()),
            Self::RequestTimeout => with(
                DeadlineExceeded,
                Reason::RequestTimeout,
                &[("seconds", &ANONYMOUS_REQUEST_TIMEOUT.as_secs())],
            ),
            Self::RequestTooLarge => {
                with(ResourceExhausted, Reason::RequestTooLarge, &[("limit", &ANONYMOUS_REQUEST_MAX)])
            }
            Self::UnreadableRequest(_) => Status::invalid_argument(self.to_string()),
            Self::TooManyCalls { limit, .. } => {
                with(ResourceExhausted, Reason::TooManyCalls, &[("limit", limit)])
            }
            Self::InvalidField { field, description } => status::invalid_field(*field, description),
            Self::GuestReplaced(vmid) => with(Code::Aborted, Reason::GuestReplaced, &[("vmid", vmid)]),
            Self::UnknownMethod(path) => with(Unimplemented, Reason::UnknownMethod, &[("path", path)]),
            Self::NotForwardable(node) => with(PermissionDenied, Reason::NotPassedOn, &[("node", node)]),
            Self::NodeUnknown(node) => with(NotFound, Reason::NodeUnknown, &[("node", node)]),
            Self::NodeUnreachable { node, .. } => {
                with(Unavailable, Reason::NodeUnreachable, &[("node", node)])
            }
            Self::DaemonTimeout { daemon, .. } => {
                with(DeadlineExceeded, Reason::DaemonTimeout, &[("daemon", daemon)])
            }
            Self::Internal(message) => Status::internal(message),
            Self::Upstream(status) => status.clone(),
            Self::Context { cause, .. } => {
                let cause = cause.to_status();
                Status::with_details(cause.code(), self.to_string(), cause.details().to_vec().into())
            }
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        error.to_status()
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::Upstream(error.into_status())
    }
}

/// A rejection with at most [`REJECTION_MAX`] bytes of its message. Some quote the request, and the gateway buffers them for a
/// client that does not read. Code and reason are preserved.
#[must_use]
pub fn truncated(status: &Status) -> Status {
    let text = status.message();
    if text.len() <= REJECTION_MAX {
        return status.clone();
    }
    let head = text.floor_char_boundary(REJECTION_MAX / 2);
    let tail = text.ceil_char_boundary(text.len() - REJECTION_MAX / 2);
    let message = format!("{}[{} bytes omitted]{}", &text[..head], tail - head, &text[tail..]);
    match status::reason(status) {
        Some(found) => status::error_named(status.code(), &found.reason, message),
        None => Status::new(status.code(), message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_preserves_the_code_reason_and_metadata() {
        let error = Error::NodeRemoved { node: "hp2".parse().unwrap(), config_version: 7 };

        let mapped = Status::from(error.context("cannot forward"));

        assert_eq!(mapped.code(), Code::PermissionDenied);
        assert!(mapped.message().starts_with("cannot forward: the certificate of node 'hp2'"), "{mapped}");
        assert!(status::has_reason(&mapped, Reason::NodeRemoved));
        assert_eq!(status::reason(&mapped).unwrap().metadata["config_version"], "7");
    }
}
