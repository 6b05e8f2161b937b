//! The authenticated caller of an RPC.
//!
//! The gateway authenticates and authorizes every call, and replaces the caller headers with its own. They are trusted only
//! from a process of clusterd's user; see [`quorate_daemon::caller`].

use std::fmt;

use quorate_daemon::caller;
use quorate_pki::token::TokenId;
use quorate_types::NodeName;
use tonic::Request;

/// The caller of an RPC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// Root on this node.
    Local {
        /// The user ID; `None` if the connection has no peer credentials.
        uid: Option<u32>,
    },
    /// A member, with its certificate.
    Node(NodeName),
    /// A joining node, with this token.
    Token(TokenId),
    /// A web session. It must not see secrets.
    User(String),
}

impl Caller {
    /// The caller that the gateway names.
    #[must_use]
    pub fn of<T>(request: &Request<T>) -> Self {
        Self::parse(caller::of(request), !caller::sees_private(request))
    }

    fn parse(name: String, is_session: bool) -> Self {
        // A session is recognized first, so that no user name can pass for a node or a token.
        if is_session {
            return Self::User(name);
        }
        if let Some(node) = name.strip_prefix("node:").and_then(|node| node.parse().ok()) {
            return Self::Node(node);
        }
        if let Some(id) = name.strip_prefix("token:").and_then(|id| id.parse().ok()) {
            return Self::Token(id);
        }
        Self::Local { uid: name.rsplit_once('/').and_then(|(_, uid)| uid.parse().ok()) }
    }
}

/// The form in the cluster log. Only administrators among the web users can do anything that is logged.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local { uid: Some(uid) } => write!(f, "local user {uid}"),
            Self::Local { uid: None } => f.write_str("a local user"),
            Self::Node(name) => write!(f, "node '{name}'"),
            Self::Token(id) => write!(f, "the holder of join token {id}"),
            Self::User(name) => write!(f, "administrator '{name}'"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_caller_is_recognized_and_a_session_is_never_a_node() {
        let parse = |name: &str, is_session| Caller::parse(name.to_owned(), is_session);
        assert_eq!(parse("root@unix:4711/0", false), Caller::Local { uid: Some(0) });
        assert_eq!(parse("node:hp2", false), Caller::Node("hp2".parse().unwrap()));
        assert_eq!(parse("token:0000000000000001", false), Caller::Token(TokenId(1_u64.to_be_bytes())));
        assert_eq!(parse("node:hp2", true), Caller::User("node:hp2".into()));
    }
}
