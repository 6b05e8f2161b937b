//! The user behind a request, and whether the request waits for its task.

use quorate_daemon::{caller, status::invalid_field};
use quorate_proto::task::{ASYNC, MODE_HEADER};
use tonic::{Request, Status, metadata::MetadataValue};

/// The user of calls from root on a node, and of what a node does by itself.
pub const ROOT: &str = "root@pam";

/// Header in which a daemon names the user for whom it calls. It is for the record only and grants nothing.
const USER_HEADER: &str = "quorate-user";

/// Who asks for a task, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// `name@realm` or `name@realm!token`.
    pub user: String,
    /// The call returns as soon as its task is under way.
    pub is_async: bool,
}

impl Origin {
    /// The origin of a request to a daemon.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an unknown value of the header `quorate-task`.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let header =
            |name: &str| request.metadata().get(name).map(|value| value.to_str().unwrap_or_default());
        let is_async = match header(MODE_HEADER) {
            None => false,
            Some(ASYNC) => true,
            Some(_) => return Err(invalid_field(MODE_HEADER, format!("expected '{ASYNC}'"))),
        };
        Ok(Self { user: Self::user(&caller::of(request), header(USER_HEADER)), is_async })
    }

    /// The user for a caller as [`caller::of`] names it. Only root and cluster members can act for another user.
    #[must_use]
    pub fn user(caller: &str, acting_for: Option<&str>) -> String {
        // No user name contains a colon.
        if !caller.is_empty() && !caller.contains(':') {
            return caller.to_owned();
        }
        acting_for.filter(|user| !user.is_empty()).unwrap_or(ROOT).to_owned()
    }

    /// Passes the origin on with a request to another daemon or node.
    pub fn apply<T>(&self, mut request: Request<T>) -> Request<T> {
        if let Ok(user) = self.user.parse() {
            request.metadata_mut().insert(USER_HEADER, user);
        }
        if self.is_async {
            request.metadata_mut().insert(MODE_HEADER, MetadataValue::from_static(ASYNC));
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_cannot_act_under_another_name() {
        assert_eq!(Origin::user("alice@pve!ci", Some("bob@pve")), "alice@pve!ci");
        assert_eq!(Origin::user("node:hp2", Some("bob@pve")), "bob@pve");
        for caller in ["root@unix:1/0", "node:hp2", ""] {
            assert_eq!(Origin::user(caller, None), ROOT);
        }
    }
}
