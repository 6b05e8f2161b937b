//! The authenticated identity of a call.

use std::borrow::Cow;

use quorate_daemon::caller;
use quorate_formats::access::{Permissions, Privilege, Privileges};
use quorate_pki::token::TokenId;
use quorate_types::NodeName;
use serde::{Deserialize, Serialize};
use tonic::transport::server::UdsConnectInfo;

use super::ticket::Ticket;
use crate::error::Error;

/// A user's name for a header, a ticket or a task ID, which can only be ASCII. Each other byte becomes `~` and two hex digits,
/// since a percent sign would not survive in the URL of a task. No name that the API creates has a tilde.
pub(crate) fn ascii_name(name: &str) -> Cow<'_, str> {
    if name.is_ascii() {
        return name.into();
    }
    let escape =
        |byte: u8| if byte.is_ascii() { char::from(byte).to_string() } else { format!("~{byte:02X}") };
    name.bytes().map(escape).collect()
}

/// The upper bound of a session, and the summary of a user's permissions that `pvecm user` and the web UI show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads everything except secrets.
    Auditor,
    /// Also makes changes.
    Administrator,
}

impl Role {
    /// Limits permissions to those that a session with this role may use.
    #[must_use]
    pub fn bound(self, permissions: Permissions) -> Permissions {
        if self == Self::Auditor { permissions.capped() } else { permissions }
    }

    /// The highest role that the privileges on `/` include.
    #[must_use]
    pub fn of(permissions: &Permissions) -> Option<Self> {
        match permissions.on("/") {
            Privileges::ALL => Some(Self::Administrator),
            some => some.contains_all(Privileges::AUDIT).then_some(Self::Auditor),
        }
    }
}

/// The result of authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// The operator, on the Unix socket.
    Local {
        /// User ID of the peer process.
        uid: u32,
    },
    /// A cluster member.
    Node {
        /// Node name.
        name: NodeName,
    },
    /// A user or API token that was authenticated on this node or on the node that forwards the call.
    User {
        /// Such as `alice@pve`, or `alice@pve!ci` for an API token.
        name: String,
        /// The current permissions.
        permissions: Permissions,
        /// `None` for an API token or a forwarded call.
        session: Option<Ticket>,
        /// Whether another node forwarded the call.
        forwarded: bool,
    },
    /// The holder of a valid join token.
    Token(TokenId),
    /// A client without credentials.
    Anonymous,
}

impl Caller {
    /// The identity recorded in the config store's history. `socket` is the connection of a local caller.
    #[must_use]
    pub fn name(&self, socket: Option<&UdsConnectInfo>) -> String {
        match self {
            Self::Local { uid } => {
                caller::local(*uid, socket.and_then(|socket| socket.peer_cred).and_then(|peer| peer.pid()))
            }
            Self::Node { name } => format!("node:{name}"),
            Self::User { name, .. } => name.clone(),
            Self::Token(id) => format!("token:{id}"),
            Self::Anonymous => String::new(),
        }
    }

    /// The caller's permissions. The operator and cluster members have all.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        match self {
            Self::Local { .. } | Self::Node { .. } => Permissions::unrestricted(),
            Self::User { permissions, .. } => permissions.clone(),
            Self::Token(_) | Self::Anonymous => Permissions::none(),
        }
    }

    /// Whether the caller has a privilege on a path.
    #[must_use]
    pub fn has(&self, path: &str, privilege: Privilege) -> bool {
        match self {
            Self::Local { .. } | Self::Node { .. } => true,
            Self::User { permissions, .. } => permissions.has(path, privilege),
            Self::Token(_) | Self::Anonymous => false,
        }
    }

    /// Whether the call began on this node, and so may be forwarded. A call from another node never is, so that it cannot loop.
    pub(crate) fn originates_here(&self) -> bool {
        matches!(self, Self::Local { .. } | Self::User { forwarded: false, .. })
    }

    /// The rejection of a call to `method` that needs a privilege which this caller lacks.
    pub(crate) fn lacks(&self, method: &str, path: &str, privilege: impl ToString) -> Error {
        let (method, path, privilege) = (method.to_owned(), path.to_owned(), privilege.to_string());
        Error::PrivilegeMissing { method, path, privilege, caller: self.describe() }
    }

    /// A description for messages and logs; it contains no secrets.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Local { uid } => format!("local user {uid}"),
            Self::Node { name } => format!("node '{name}'"),
            Self::User { name, .. } if name.contains('!') => format!("API token '{name}'"),
            Self::User { name, permissions, .. } => match Role::of(permissions) {
                Some(Role::Administrator) => format!("administrator '{name}'"),
                Some(_) if permissions.anywhere() == Privileges::AUDIT => {
                    format!("auditor '{name}' (read-only)")
                }
                _ => format!("user '{name}'"),
            },
            Self::Token(id) => format!("the holder of join token {id}"),
            Self::Anonymous => "an unauthenticated client".to_owned(),
        }
    }
}
