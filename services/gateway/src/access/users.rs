//! Users and their passwords.

use std::collections::BTreeSet;

use quorate_formats::{
    access::Privilege,
    credentials::shadow,
    users::{REALM, ROOT, UserChange, UserLine},
};
use quorate_proto::access::v1::{
    self as api, CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse,
    ListUsersRequest, ListUsersResponse, SetPasswordRequest, SetPasswordResponse, UpdateUserRequest,
    UpdateUserResponse,
};

use super::{
    Actor,
    actor::{GROUPS, group_path},
    edit::{Edit, edit},
    input::{self, COMMENT_MAX, TEXT_MAX},
    tokens,
};
use crate::{auth::now, error::Error, realms::Kind};

pub(super) async fn list(actor: &Actor, request: ListUsersRequest) -> Result<ListUsersResponse, Error> {
    let accounts = actor.accounts().await?;
    let access = &accounts.access;
    let only = if request.id.is_empty() { String::new() } else { actor.visible(access, &request.id)? };
    let root = UserLine { name: ROOT.to_owned(), enabled: true, ..UserLine::default() };
    let names: BTreeSet<&String> =
        access.users.keys().chain([&root.name]).filter(|name| actor.can_view(access, name)).collect();
    let (names, next_page_token) =
        input::page(names.into_iter(), &only, (request.page_size, &request.page_token))?;
    let faults = actor.logins.providers.faults(&accounts.realms).await;
    let user = |name: &String| {
        let line = access.users.get(name).unwrap_or(&root).clone();
        api::User {
            id: line.name,
            enabled: line.enabled,
            expires: input::time(line.expires),
            first_name: line.first_name,
            last_name: line.last_name,
            email: line.email,
            comment: line.comment,
            groups: access.groups_of(name).map(str::to_owned).collect(),
            tokens: access.tokens_of(name).into_iter().map(tokens::wire).collect(),
            has_password: accounts.has_password(name),
            has_second_factor: accounts.factors.of(name).is_usable(),
            restriction: accounts.restriction(name, &faults, now()),
            realm_type: accounts.realms.kind_of(name).map_or("", Kind::name).to_owned(),
        }
    };
    Ok(ListUsersResponse { users: names.into_iter().map(user).collect(), next_page_token })
}

/// Validates and writes the settings, except for the groups.
fn put(edit: &mut Edit, user: &str, settings: &api::UserSettings) -> Result<(), Error> {
    let api::UserSettings { enabled, expires, first_name, last_name, email, comment, .. } = settings.clone();
    input::text("first_name", first_name.as_deref(), TEXT_MAX)?;
    input::text("last_name", last_name.as_deref(), TEXT_MAX)?;
    input::text("email", email.as_deref(), TEXT_MAX)?;
    input::text("comment", comment.as_deref(), COMMENT_MAX)?;
    if email.as_deref().is_some_and(|email| !email.is_empty() && !input::is_address(email)) {
        return Err(Error::invalid_field("email", "expected an address such as alice@example.org"));
    }
    let expires = input::expiry(expires)?;
    edit.config.put_user(
        user,
        &UserChange { enabled, expires, first_name, last_name, email, comment, has_keys: None },
    );
    Ok(())
}

fn set_member(edit: &mut Edit, actor: &Actor, group: &str, user: &str, is_member: bool) -> Result<(), Error> {
    if !actor.has_any(GROUPS, &[Privilege::UserModify]) {
        actor.require(&group_path(group), Privilege::UserModify)?;
    }
    input::existing("group", &edit.access.groups, group)?;
    edit.config.set_member(group, user, is_member);
    edit.affected.push(user.to_owned());
    Ok(())
}

fn require_password_realm(user: &str) -> Result<(), Error> {
    let message = format!(
        "only {ROOT} and users of the realm '{REALM}' can have one; that of '{user}' is set on its host or at its realm's provider"
    );
    shadow::name_of(user).map(drop).ok_or_else(|| Error::invalid_field("password", message))
}

pub(super) async fn create(actor: &Actor, request: CreateUserRequest) -> Result<CreateUserResponse, Error> {
    let settings = request.settings.unwrap_or_default();
    let groups = settings.groups.clone().unwrap_or_default().names;
    let accounts = actor.accounts().await?;
    // A provider's names have fewer restrictions, and its realm can look like a mail domain.
    let of_provider = request.user.rsplit_once('@').and_then(|(name, realm)| {
        accounts.realms.get(realm).filter(|realm| !realm.kind.is_built_in())?.user(name)
    });
    let user = of_provider.map_or_else(|| input::user(&accounts.access, &request.user), Ok)?;
    actor.require_allocation(&user)?;
    if groups.is_empty() {
        actor.require(GROUPS, Privilege::UserModify)?;
    }
    if accounts.realms.kind_of(&user).is_none() {
        let message = format!("the realm of '{user}' does not exist; 'pveum realm list' shows all realms");
        return Err(Error::invalid_field("user", message));
    }
    if !request.password.is_empty() {
        require_password_realm(&user)?;
    }
    let hash = input::hash(&actor.logins, request.password).await?;
    edit(actor, &mut |edit| {
        if user == ROOT || edit.access.users.contains_key(&user) {
            return Err(Error::EntryExists { kind: "user", id: user.clone() });
        }
        input::unambiguous(&edit.access, &user).map_err(|cause| Error::invalid_field("user", cause))?;
        // A user of this name may have been removed by hand.
        edit.purge(&user);
        edit.set_hash(&user, hash.as_deref());
        put(edit, &user, &settings)?;
        groups.iter().try_for_each(|group| set_member(edit, actor, group, &user, true))?;
        Ok(format!("user {user} was added"))
    })
    .await?;
    Ok(CreateUserResponse {})
}

pub(super) async fn update(actor: &Actor, request: UpdateUserRequest) -> Result<UpdateUserResponse, Error> {
    let settings = request.settings.unwrap_or_default();
    edit(actor, &mut |edit| {
        let user = actor.managed(&edit.access, &request.user)?;
        put(edit, &user, &settings)?;
        if let Some(groups) = &settings.groups {
            let before: BTreeSet<String> = edit.access.groups_of(&user).map(str::to_owned).collect();
            let after: BTreeSet<String> = groups.names.iter().cloned().collect();
            for group in before
                .symmetric_difference(&after)
                .filter(|group| after.contains(*group) || !request.append_groups)
            {
                set_member(edit, actor, group, &user, after.contains(group))?;
            }
        }
        edit.logged_out = (settings.enabled == Some(false)).then(|| user.clone());
        Ok(format!("user {user} was updated"))
    })
    .await?;
    Ok(UpdateUserResponse {})
}

pub(super) async fn delete(actor: &Actor, request: DeleteUserRequest) -> Result<DeleteUserResponse, Error> {
    edit(actor, &mut |edit| {
        let user = actor.managed(&edit.access, &request.user)?;
        actor.require_allocation(&user)?;
        if user == ROOT {
            let message = format!("{ROOT} is the built-in superuser and cannot be removed");
            return Err(Error::invalid_field("user", message));
        }
        edit.purge(&user);
        Ok(format!("user {user} was removed"))
    })
    .await?;
    Ok(DeleteUserResponse {})
}

pub(super) async fn set_password(
    actor: &Actor,
    request: SetPasswordRequest,
) -> Result<SetPasswordResponse, Error> {
    actor.confirm(&request.user, &request.current_password).await?;
    match (request.remove, request.password.is_empty()) {
        (false, true) => return Err(input::password_length()),
        (true, false) => {
            return Err(Error::invalid_field("password", "must be empty to remove the password"));
        }
        _ => {}
    }
    let hash = input::hash(&actor.logins, request.password).await?;
    edit(actor, &mut |edit| {
        let user = actor.controlled(&edit.access, &request.user)?;
        if actor.id() != Some(user.as_str()) {
            actor.require_allocation(&user)?;
        }
        require_password_realm(&user)?;
        edit.set_hash(&user, hash.as_deref());
        Ok(format!("the password of {user} was {}", if hash.is_some() { "changed" } else { "removed" }))
    })
    .await?;
    Ok(SetPasswordResponse {})
}
