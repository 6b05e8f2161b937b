//! The user management of AccessService, behind `pvecm user` and the web UI: a user has a password and one of two roles on `/`.

use quorate_formats::{
    access::{AccessControl, Privilege},
    users::{ADMINISTRATOR, AUDITOR, REALM, UserLine},
};
use quorate_proto::{
    access::v1::DeleteUserRequest,
    gateway::v1::{SetUserRequest, User},
};

use super::{Actor, actor::GROUPS, edit, input, users};
use crate::{
    auth::{
        Role,
        accounts::{Accounts, is_past},
        login::{role, wire},
        now,
    },
    error::Error,
    realms::Faults,
};

fn user(accounts: &Accounts, faults: &Faults, line: &UserLine) -> User {
    User {
        role: wire(Role::of(&accounts.access.permissions(&line.name))).into(),
        enabled: line.enabled && !is_past(line.expires, now()),
        has_password: accounts.has_password(&line.name),
        comment: line.comment.clone(),
        name: line.name.clone(),
        restriction: accounts.restriction(&line.name, faults, now()),
    }
}

async fn resolve(actor: &Actor, field: &'static str, name: &str) -> Result<String, Error> {
    let accounts = actor.accounts().await?;
    accounts.access.resolve(name).map_err(|error| Error::invalid_field(field, error.to_string()))
}

/// The users in `user.cfg` that the caller may see.
pub(crate) async fn list(actor: &Actor) -> Result<Vec<User>, Error> {
    let accounts = actor.accounts().await?;
    let faults = actor.logins.providers.faults(&accounts.realms).await;
    let visible = accounts.access.users.values().filter(|line| actor.can_view(&accounts.access, &line.name));
    Ok(visible.map(|line| user(&accounts, &faults, line)).collect())
}

/// Adds or updates a user. A new password revokes the user's sessions.
pub(crate) async fn set(actor: &Actor, request: SetUserRequest) -> Result<User, Error> {
    actor.require("/", Privilege::PermissionsModify)?;
    actor.require(GROUPS, Privilege::UserModify)?;
    if !request.password.is_empty() {
        actor.require_no_token()?;
    }
    let name = resolve(actor, "name", &request.name).await?;
    if name.rsplit('@').next() != Some(REALM) {
        let message =
            format!("cannot manage '{name}': only users of the realm '{REALM}' are supported; see 'pveum'");
        return Err(Error::invalid_field("name", message));
    }
    let granted =
        role(request.role()).map(|role| if role == Role::Administrator { ADMINISTRATOR } else { AUDITOR });
    let hash = input::hash(&actor.logins, request.password).await?;
    let accounts = edit(actor, &mut |edit| {
        if !edit.access.users.contains_key(&name) {
            // An older release leaves the tokens of a removed user behind.
            edit.access.tokens_of(&name).iter().for_each(|token| edit.config.remove_token(&token.id));
        }
        edit.config.set(&name, granted);
        if hash.is_some() {
            edit.set_hash(&name, hash.as_deref());
        }
        let label = match Role::of(&AccessControl::of(&edit.config).permissions(&name)) {
            None => "no role",
            Some(Role::Auditor) => "auditor",
            Some(Role::Administrator) => "administrator",
        };
        Ok(format!("user {name} was updated: {label}"))
    })
    .await
    .map_err(|error| error.context(format!("cannot update user '{name}'")))?;
    accounts
        .access
        .users
        .get(&name)
        .map(|line| user(&accounts, &Faults::new(), line))
        .ok_or(Error::UserUnknown(name))
}

/// Removes a user and revokes its sessions.
pub(crate) async fn delete(actor: &Actor, name: &str) -> Result<(), Error> {
    let user = resolve(actor, "name", name).await?;
    users::delete(actor, DeleteUserRequest { user }).await.map(drop)
}

/// Revokes all sessions of a user, or of all users if `name` is empty.
pub(crate) async fn end_sessions(actor: &Actor, name: &str) -> Result<(), Error> {
    let user = if name.is_empty() { String::new() } else { resolve(actor, "user", name).await? };
    if actor.managed(&actor.accounts().await?.access, name).is_err() {
        actor.require(GROUPS, Privilege::UserModify)?;
    }
    let revoked = actor.logins.sessions.revoke_all(&user).await;
    revoked.map_err(|error| error.context("cannot revoke the sessions"))?;
    let users = if user.is_empty() { "all users" } else { &user };
    actor.logins.node.log(&actor.log_name(), &format!("revoked all sessions of {users}")).await;
    Ok(())
}
