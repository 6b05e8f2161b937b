//! ACL entries and effective permissions.

use std::collections::{BTreeMap, BTreeSet};

use quorate_daemon::page::page;
use quorate_formats::{
    access::{AccessControl, NO_ACCESS, Permissions, Privilege, Privileges, is_acl_path},
    users::{ROOT, normalized, owner},
};
use quorate_proto::access::v1::{
    self as api, GetPermissionsRequest, GetPermissionsResponse, ListAclRequest, ListAclResponse,
    UpdateAclRequest, UpdateAclResponse,
};

use super::{
    Actor,
    edit::{Edit, edit},
    input, tokens,
};
use crate::error::Error;

const TOP_PATHS: [&str; 8] =
    ["/", "/access", "/access/groups", "/nodes", "/pool", "/sdn", "/storage", "/vms"];

/// Requires the right to change the ACL entries on a path.
pub(super) fn require_modify(actor: &Actor, path: &str) -> Result<(), Error> {
    let allocate = match path.split('/').nth(1) {
        Some("vms") => Privilege::VmAllocate,
        Some("storage") => Privilege::DatastoreAllocate,
        Some("pool") => Privilege::PoolAllocate,
        _ => Privilege::PermissionsModify,
    };
    actor.require_any(path, &[Privilege::PermissionsModify, allocate])
}

fn valid_path(path: &str) -> Result<String, Error> {
    let expected =
        "expected /, /vms/VMID, /pool/POOL, /storage/ID, /nodes/NODE, /access/..., /sdn/... or /mapping/...";
    let valid = Some(normalized(path)).filter(|normal| !path.is_empty() && is_acl_path(normal));
    valid.ok_or_else(|| Error::invalid_field("path", format!("invalid ACL path '{path}': {expected}")))
}

/// The full name of an existing user or token.
fn existing(access: &AccessControl, id: &str) -> Result<String, Error> {
    let user = input::user(access, owner(id))?;
    match id[owner(id).len()..].strip_prefix('!') {
        Some(name) => tokens::existing(access, &user, name),
        None if user == ROOT || access.users.contains_key(&user) => Ok(user),
        None => Err(Error::UserUnknown(user)),
    }
}

pub(super) async fn list(actor: &Actor, request: ListAclRequest) -> Result<ListAclResponse, Error> {
    let accounts = actor.accounts().await?;
    let sees_all = actor.permissions.has("/access", Privilege::SysAudit);
    let mut all = BTreeMap::<[&String; 3], bool>::new();
    for line in accounts.access.acl() {
        for path in line.paths.iter().filter(|path| sees_all || require_modify(actor, path).is_ok()) {
            for subject in &line.subjects {
                line.roles
                    .iter()
                    .for_each(|role| *all.entry([path, subject, role]).or_default() |= line.propagates);
            }
        }
    }
    let key = |([path, subject, role], _): &([&String; 3], bool)| format!("{path} {subject} {role}");
    let (entries, next_page_token) =
        page(all.into_iter().collect(), request.page_size, &request.page_token, key)
            .map_err(Error::Upstream)?;
    let entries = entries.into_iter().map(|([path, subject, role], propagate)| {
        let (kind, subject) = match subject.strip_prefix('@') {
            Some(group) => ("group", group),
            None => (if owner(subject) == subject { "user" } else { "token" }, subject.as_str()),
        };
        api::AclEntry {
            path: path.clone(),
            r#type: kind.into(),
            subject: subject.into(),
            role: role.clone(),
            propagate,
        }
    });
    Ok(ListAclResponse { entries: entries.collect(), next_page_token })
}

/// The subjects of a request, as `user.cfg` spells them. Those of existing entries can be removed even if they no longer exist.
fn subjects(access: &AccessControl, request: &UpdateAclRequest) -> Result<Vec<String>, Error> {
    let listed: BTreeSet<&String> =
        access.acl().filter(|_| request.delete).flat_map(|line| &line.subjects).collect();
    let mut subjects = BTreeSet::new();
    for (field, ids) in [("users", &request.users), ("tokens", &request.tokens)] {
        for id in ids {
            if (owner(id) == id) != (field == "users") {
                let message = format!("'{id}' is not one: a user is NAME@REALM, a token NAME@REALM!TOKEN");
                return Err(Error::invalid_field(field, message));
            }
            subjects.insert(if listed.contains(id) { id.clone() } else { existing(access, id)? });
        }
    }
    for group in &request.groups {
        let subject = format!("@{group}");
        if !listed.contains(&subject) {
            input::existing("group", &access.groups, group)?;
        }
        subjects.insert(subject);
    }
    if subjects.is_empty() {
        return Err(Error::invalid_field("users", "at least one user, group or token is required"));
    }
    Ok(subjects.into_iter().collect())
}

/// Rejects a grant on a pool that does not exist, unless it lets its subjects create that pool.
fn check_pool(access: &AccessControl, path: &str, roles: &[String]) -> Result<(), Error> {
    let allocates = |role| access.roles.get(role).is_some_and(|role| role.contains(Privilege::PoolAllocate));
    match path.strip_prefix("/pool/") {
        Some(pool) if !access.pools.contains_key(pool) && !roles.iter().any(allocates) => {
            Err(Error::PoolUnknown(pool.to_owned()))
        }
        _ => Ok(()),
    }
}

/// An entry replaces inherited roles, so even a grant can remove privileges. Only `Permissions.Modify` on `/` may restrict an
/// administrator, and a caller that `is_limited` may remove only privileges that it holds.
fn check_losses(edit: &Edit, actor: &Actor, subjects: &[String], is_limited: bool) -> Result<(), Error> {
    if actor.grants_anything() {
        return Ok(());
    }
    for (before, after) in edit.effects(subjects) {
        if before.everywhere() == Privileges::ALL && after.everywhere() != Privileges::ALL {
            return Err(actor
                .missing("/", Privilege::PermissionsModify)
                .context("cannot restrict an administrator"));
        }
        if is_limited && let Some((path, privilege)) = before.excess(&after, &actor.permissions) {
            return Err(actor
                .missing(&path, privilege)
                .context("cannot take away a privilege that the caller lacks"));
        }
    }
    Ok(())
}

pub(super) async fn update(actor: &Actor, request: UpdateAclRequest) -> Result<UpdateAclResponse, Error> {
    let (path, propagates) = (valid_path(&request.path)?, request.propagate.unwrap_or(true));
    require_modify(actor, &path)?;
    let roles: Vec<String> = request.roles.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect();
    if roles.is_empty() {
        return Err(Error::invalid_field("roles", "at least one role is required"));
    }
    // Without Permissions.Modify, the caller can grant only privileges that it holds.
    let is_limited = !actor.permissions.has(&path, Privilege::PermissionsModify);
    let own = if propagates {
        actor.permissions.below(&path) & actor.permissions.on(&path)
    } else {
        actor.permissions.on(&path)
    };
    edit(actor, &mut |edit| {
        for role in &roles {
            let is_stale =
                request.delete && !is_limited && edit.access.acl().any(|line| line.roles.contains(role));
            if !is_stale {
                let privileges = *input::existing("role", &edit.access.roles, role)?;
                if is_limited && (role == NO_ACCESS || !own.contains_all(privileges)) {
                    return Err(actor.missing(&path, Privilege::PermissionsModify));
                }
            }
        }
        if !request.delete {
            check_pool(&edit.access, &path, &roles)?;
        }
        let subjects = subjects(&edit.access, &request)?;
        if request.delete {
            edit.config.revoke(&path, &subjects, &roles);
        } else {
            edit.config.grant(&path, &subjects, &roles, propagates);
        }
        check_losses(edit, actor, &subjects, is_limited)?;
        let verb = if request.delete { "withdrawn from" } else { "granted to" };
        let message = format!("{} on {path} was {verb} {}", roles.join(","), subjects.join(","));
        if is_limited {
            edit.affected = subjects;
        }
        Ok(message)
    })
    .await?;
    Ok(UpdateAclResponse {})
}

pub(super) async fn permissions(
    actor: &Actor,
    request: GetPermissionsRequest,
) -> Result<GetPermissionsResponse, Error> {
    let accounts = actor.accounts().await?;
    let (access, subject) = (&accounts.access, request.subject.as_str());
    let permissions = if subject.is_empty() || actor.id() == Some(subject) {
        actor.permissions.clone()
    } else {
        if actor.id() != Some(input::user(access, owner(subject))?.as_str()) {
            actor.require("/access", Privilege::SysAudit)?;
        }
        access.permissions(&existing(access, subject)?)
    };
    let only = (!request.path.is_empty()).then(|| valid_path(&request.path)).transpose()?;
    let paths: Vec<&str> = match &only {
        Some(path) => vec![path.as_str()],
        None => {
            let mut paths = permissions.paths();
            paths.extend(
                TOP_PATHS.into_iter().chain(access.acl().flat_map(|line| &line.paths).map(String::as_str)),
            );
            if request.omit_inherited {
                without_inherited(paths, &permissions)
            } else {
                paths.into_iter().filter(|path| !permissions.on(path).is_empty()).collect()
            }
        }
    };
    let (paths, next_page_token) =
        page(paths, request.page_size, &request.page_token, ToString::to_string).map_err(Error::Upstream)?;
    let paths = paths.into_iter().map(|path| {
        let (here, below) = (permissions.on(path), permissions.below(path));
        let privileges =
            here.iter().map(|privilege| (privilege.to_string(), below.contains(privilege))).collect();
        api::PathPermissions { path: path.to_owned(), privileges }
    });
    Ok(GetPermissionsResponse { paths: paths.collect(), next_page_token })
}

/// The paths whose privileges differ from those that their nearest remaining ancestor propagates.
fn without_inherited<'a>(paths: BTreeSet<&'a str>, permissions: &Permissions) -> Vec<&'a str> {
    let mut kept: BTreeMap<&str, Privileges> = BTreeMap::new();
    // An ancestor sorts before its descendants.
    for path in paths {
        let mut ancestors = path.rmatch_indices('/').map(|(index, _)| &path[..index.max(1)]);
        let inherited =
            ancestors.find_map(|ancestor| kept.get(ancestor).copied()).unwrap_or(Privileges::NONE);
        let here = permissions.on(path);
        let below = here & permissions.below(path);
        if here != inherited || below != inherited {
            kept.insert(path, below);
        }
    }
    kept.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_pool_takes_only_the_permission_to_create_it() {
        let access = AccessControl::parse(b"pool:dev::::\n");
        let check = |path, role: &str| check_pool(&access, path, &[role.to_owned()]);
        assert!(matches!(check("/pool/dve", "PVEVMUser"), Err(Error::PoolUnknown(pool)) if pool == "dve"));
        for (path, role) in
            [("/pool/dev", "PVEVMUser"), ("/pool", "PVEVMUser"), ("/pool/new", "PVEPoolAdmin")]
        {
            check(path, role).unwrap();
        }
    }

    #[test]
    fn inherited_paths_are_omitted_and_denied_ones_are_listed() {
        let listed = |lines: &str| {
            let file = format!("user:al@pve:1:0::::::\npool:dev::100,101::\n{lines}");
            let permissions = AccessControl::parse(file.as_bytes()).permissions("al@pve");
            let paths = permissions.paths().into_iter().chain(TOP_PATHS).collect();
            without_inherited(paths, &permissions).join(" ")
        };
        assert_eq!(listed(""), "");
        assert_eq!(listed("acl:1:/:al@pve:Administrator:\n"), "/");
        assert_eq!(listed("acl:1:/:al@pve:Administrator:\nacl:1:/vms/101:al@pve:NoAccess:\n"), "/ /vms/101");
        assert_eq!(listed("acl:1:/pool/dev:al@pve:PVEVMUser:\n"), "/pool/dev /vms/100 /vms/101");
    }
}
