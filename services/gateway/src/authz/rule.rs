//! The kinds of credentials that a method accepts. Users and API tokens also need its privileges (`requirements.rs`).

use crate::{auth::Caller, error::Error};

/// The credentials that a method requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The local operator: the owner of the Unix socket, or root.
    Local,
    /// The operator or a cluster member.
    LocalOrNodeCertificate,
    /// A cluster member only, not the operator.
    NodeCertificate,
    /// The holder of a join token.
    JoinToken,
    /// The operator, a cluster member, or a user or API token with the method's privileges. The method changes nothing.
    Read,
    /// The same for a method that can make changes. A read-only session never qualifies.
    Manage,
    /// The same, or the holder of a join token, whom the service restricts to that token.
    ManageOrJoinToken,
    /// A user whose session cookie was presented to this node.
    Session,
    /// The operator, a cluster member, a user, or the holder of a join token.
    AnyAuthenticated,
    /// No credentials.
    Public,
}

impl Rule {
    /// Checks that `caller` has credentials of this kind.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] for an anonymous caller, [`Error::PermissionDenied`] for any other.
    pub fn check(self, caller: &Caller, method: &str) -> Result<(), Error> {
        if self.accepts(caller) {
            return Ok(());
        }
        let (method, needed) = (method.to_owned(), self.needed());
        Err(match caller {
            Caller::Anonymous => Error::Unauthenticated { method, needed },
            _ => Error::PermissionDenied { method, needed, caller: caller.describe() },
        })
    }

    fn accepts(self, caller: &Caller) -> bool {
        let is_root = matches!(caller, Caller::Local { .. } | Caller::Node { .. });
        match self {
            Self::Public => true,
            Self::AnyAuthenticated => !matches!(caller, Caller::Anonymous),
            Self::Read => is_root || matches!(caller, Caller::User { .. }),
            Self::Manage => {
                is_root || matches!(caller, Caller::User { permissions, .. } if !permissions.is_capped())
            }
            Self::ManageOrJoinToken => matches!(caller, Caller::Token(_)) || Self::Manage.accepts(caller),
            Self::Session => matches!(caller, Caller::User { session: Some(_), .. }),
            Self::Local => matches!(caller, Caller::Local { .. }),
            Self::LocalOrNodeCertificate => is_root,
            Self::NodeCertificate => matches!(caller, Caller::Node { .. }),
            Self::JoinToken => matches!(caller, Caller::Token(_)),
        }
    }

    fn needed(self) -> &'static str {
        match self {
            Self::Local => "the node's own socket, opened by its owner or root",
            Self::LocalOrNodeCertificate => "the node's own socket or a certificate of a node of the cluster",
            Self::NodeCertificate => "a certificate of a node of the cluster",
            Self::JoinToken => "a join token",
            Self::Read => "the node's own socket, a node's certificate, a session or an API token",
            Self::Manage | Self::ManageOrJoinToken => {
                "the node's own socket, a node's certificate, an API token or a session that is not read-only"
            }
            Self::Session => "a session",
            Self::AnyAuthenticated => {
                "the node's own socket, a node's certificate, a session, an API token or a join token"
            }
            Self::Public => "nothing",
        }
    }
}
