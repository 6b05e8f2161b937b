//! The authenticated identity of a call.

use quorate_daemon::caller;
use quorate_pki::token::TokenId;
use quorate_types::NodeName;
use serde::{Deserialize, Serialize};
use tonic::transport::server::UdsConnectInfo;

use super::ticket::Ticket;

/// The role of a logged-in user. A higher role includes the lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads everything except secrets.
    Auditor,
    /// Also makes changes.
    Administrator,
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
    /// A user who logged in on this node or on the node that forwards the call.
    User {
        /// Such as `alice@pve`.
        name: String,
        /// The current role.
        role: Role,
        /// `None` for a forwarded call.
        session: Option<Ticket>,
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

    /// A description for messages and logs; it contains no secrets.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Local { uid } => format!("local user {uid}"),
            Self::Node { name } => format!("node '{name}'"),
            Self::User { name, role: Role::Administrator, .. } => format!("administrator '{name}'"),
            Self::User { name, role: Role::Auditor, .. } => format!("auditor '{name}' (read-only)"),
            Self::Token(id) => format!("the holder of join token {id}"),
            Self::Anonymous => "an unauthenticated client".to_owned(),
        }
    }
}
