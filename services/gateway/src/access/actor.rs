//! The caller of a management call, and the users that it may view and manage.

use std::{net::IpAddr, sync::Arc};

use quorate_formats::{
    access::{AccessControl, Permissions, Privilege, Privileges},
    users::{ROOT, owner},
};
use tonic::Request;

use crate::{
    auth::{Caller, accounts::Accounts, login::Logins, now, service::peer},
    error::Error,
    realms::{Kind, realm_of},
};

/// Seconds for which an OpenID login replaces password confirmation, since its user has no password.
const RECENT: u64 = 300;

/// The ACL path above all groups.
pub(super) const GROUPS: &str = "/access/groups";

/// The ACL path of a group.
pub(super) fn group_path(group: &str) -> String {
    format!("{GROUPS}/{group}")
}

/// The caller of one call, with the logins of the node that serves it.
pub(crate) struct Actor {
    pub(crate) logins: Arc<Logins>,
    caller: Caller,
    pub(super) permissions: Permissions,
    method: &'static str,
    pub(crate) from: Option<IpAddr>,
    /// The caller is a web session that began within [`RECENT`]. Unlike an API ticket, it cannot renew that time.
    is_recent: bool,
}

impl Actor {
    /// The caller that the router has authenticated.
    pub(crate) fn of<T>(
        logins: &Arc<Logins>,
        request: &Request<T>,
        method: &'static str,
    ) -> Result<Self, Error> {
        let caller = request.extensions().get::<Caller>().cloned().ok_or(Error::SessionRequired)?;
        let is_recent = !request.metadata().contains_key("authorization")
            && matches!(&caller, Caller::User { session: Some(ticket), .. } if now() < ticket.began + RECENT);
        let (logins, permissions) = (logins.clone(), caller.permissions());
        Ok(Self { logins, permissions, caller, method, from: peer(request), is_recent })
    }

    /// Root on this node, for a scheduled job.
    pub(super) fn root(logins: &Arc<Logins>, method: &'static str) -> Self {
        let caller = Caller::Local { uid: 0 };
        Self {
            logins: logins.clone(),
            permissions: caller.permissions(),
            caller,
            method,
            from: None,
            is_recent: false,
        }
    }

    /// The current accounts.
    pub(crate) async fn accounts(&self) -> Result<Arc<Accounts>, Error> {
        self.logins.sessions.accounts().await
    }

    /// The user or API token; `None` for root on a node.
    pub(super) fn id(&self) -> Option<&str> {
        match &self.caller {
            Caller::User { name, .. } => Some(name),
            _ => None,
        }
    }

    /// The name in the cluster log.
    pub(super) fn log_name(&self) -> String {
        if matches!(self.caller, Caller::Local { .. }) { ROOT.to_owned() } else { self.caller.name(None) }
    }

    /// Whether the caller is this user, and neither one of its tokens nor a read-only session.
    fn is(&self, user: &str) -> bool {
        self.id() == Some(user) && !self.permissions.is_capped()
    }

    pub(super) fn denied(&self, needed: &'static str) -> Error {
        Error::PermissionDenied { method: self.method.to_owned(), needed, caller: self.caller.describe() }
    }

    pub(super) fn missing(&self, path: &str, privilege: Privilege) -> Error {
        self.caller.lacks(self.method, path, privilege)
    }

    pub(super) fn require(&self, path: &str, privilege: Privilege) -> Result<(), Error> {
        self.require_any(path, &[privilege])
    }

    /// The error names the first privilege.
    pub(super) fn require_any(&self, path: &str, privileges: &[Privilege]) -> Result<(), Error> {
        if self.has_any(path, privileges) { Ok(()) } else { Err(self.missing(path, privileges[0])) }
    }

    pub(super) fn has_any(&self, path: &str, privileges: &[Privilege]) -> bool {
        !(self.permissions.on(path) & Privileges::of(privileges)).is_empty()
    }

    /// Whether the caller could grant itself any privilege.
    pub(super) fn grants_anything(&self) -> bool {
        self.permissions.has("/", Privilege::PermissionsModify)
    }

    fn has_over(&self, access: &AccessControl, user: &str, privileges: &[Privilege]) -> bool {
        self.has_any(GROUPS, privileges)
            || access.groups_of(user).any(|group| self.has_any(&group_path(group), privileges))
    }

    pub(super) fn can_view(&self, access: &AccessControl, user: &str) -> bool {
        self.id().map(owner) == Some(user)
            || self.has_over(access, user, &[Privilege::UserModify, Privilege::SysAudit])
    }

    /// The full name of an existing user that passes `is_allowed`. An unauthorized caller does not learn whether it exists.
    fn find(
        &self,
        access: &AccessControl,
        name: &str,
        is_allowed: &dyn Fn(&str) -> bool,
    ) -> Result<String, Error> {
        let user = super::input::user(access, name)?;
        if !is_allowed(&user) {
            return Err(self.missing(GROUPS, Privilege::UserModify));
        }
        if user == ROOT || access.users.contains_key(&user) {
            Ok(user)
        } else {
            Err(Error::UserUnknown(user))
        }
    }

    /// Resolves a user that the caller may view.
    pub(super) fn visible(&self, access: &AccessControl, name: &str) -> Result<String, Error> {
        self.find(access, name, &|user| self.can_view(access, user))
    }

    /// Resolves a user whose account the caller may change.
    pub(super) fn managed(&self, access: &AccessControl, name: &str) -> Result<String, Error> {
        self.find(access, name, &|user| self.has_over(access, user, &[Privilege::UserModify]))
    }

    /// Resolves a user whose credentials the caller may change: itself, or a managed user with no privilege that the caller lacks.
    pub(super) fn controlled(&self, access: &AccessControl, name: &str) -> Result<String, Error> {
        let user = self.find(access, name, &|user| {
            self.is(user) || self.has_over(access, user, &[Privilege::UserModify])
        })?;
        if self.is(&user) || self.id().is_none() {
            return Ok(user);
        }
        if user == ROOT {
            return Err(self.denied("root@pam itself, for the credentials of root@pam"));
        }
        self.require_gains(&access.permissions(&user), &Permissions::none())?;
        Ok(user)
    }

    /// Requires every privilege that `after` has and `before` has not.
    pub(super) fn require_gains(&self, after: &Permissions, before: &Permissions) -> Result<(), Error> {
        let excess = (!self.grants_anything()).then(|| after.excess(before, &self.permissions)).flatten();
        excess.map_or(Ok(()), |(path, privilege)| {
            Err(self.missing(&path, privilege).context("cannot pass on a privilege that the caller lacks"))
        })
    }

    pub(super) fn require_allocation(&self, user: &str) -> Result<(), Error> {
        self.require(&super::realms::realm_path(realm_of(user)), Privilege::RealmAllocateUser)
    }

    pub(super) fn require_no_token(&self) -> Result<(), Error> {
        match self.id() {
            Some(id) if owner(id) != id => Err(self.denied("a login, not an API token")),
            _ => Ok(()),
        }
    }

    /// Verifies the caller's own password before it changes how `name` logs in. `root@pam` needs it only for its own account.
    pub(super) async fn confirm(&self, name: &str, password: &str) -> Result<(), Error> {
        self.require_no_token()?;
        let accounts = self.accounts().await?;
        let user = self.controlled(&accounts.access, name)?;
        let Some(own) = self.id().filter(|own| *own != ROOT || user == ROOT) else { return Ok(()) };
        if accounts.realms.kind_of(own) == Some(Kind::OpenId) {
            return self
                .is_recent
                .then_some(())
                .ok_or_else(|| self.denied("a web login within the last five minutes"));
        }
        let wrong = || Error::invalid_field("current_password", "must be the caller's current password");
        if password.is_empty() {
            return Err(wrong());
        }
        match self.logins.by_password(own, password.to_owned(), self.from, Accounts::admit).await {
            Err(Error::LoginFailed) => Err(wrong()),
            verified => verified.map(drop),
        }
    }
}
