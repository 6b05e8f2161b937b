//! Roles.

use quorate_formats::access::{Privilege, Privileges, built_in_roles};
use quorate_proto::access::v1 as api;

use super::{
    Actor,
    edit::{Edit, edit},
    input,
};
use crate::{auth::login::Logins, error::Error};

fn is_built_in(id: &str) -> bool {
    built_in_roles().any(|(name, _)| name == id)
}

/// The valid names, sorted.
fn privileges(names: &[String]) -> Result<Vec<String>, Error> {
    let unknown = |name| {
        Error::invalid_field("privileges", format!("invalid privilege '{name}'; 'pveum role list' shows all"))
    };
    let parsed = names.iter().map(|name| Privilege::from_name(name).ok_or_else(|| unknown(name)));
    parsed.collect::<Result<Privileges, _>>().map(Privileges::names)
}

/// Checks that the caller may change a role, and marks its holders as affected.
fn begin(edit: &mut Edit, actor: &Actor, id: &str, must_exist: bool) -> Result<(), Error> {
    actor.require("/access", Privilege::SysModify)?;
    if !must_exist {
        input::unused("role", &edit.access.roles, id)?;
    } else if is_built_in(id) {
        return Err(Error::invalid_field("id", format!("the built-in role '{id}' cannot be changed")));
    } else {
        input::existing("role", &edit.access.roles, id)?;
    }
    let lines = edit.access.acl().filter(|line| line.roles.iter().any(|role| role == id));
    edit.affected = lines.flat_map(|line| line.subjects.clone()).collect();
    Ok(())
}

pub(super) async fn list(
    logins: &Logins,
    _: &Actor,
    request: api::ListRolesRequest,
) -> Result<api::ListRolesResponse, Error> {
    let accounts = logins.sessions.accounts().await?;
    let all = &accounts.access.roles;
    if !request.id.is_empty() {
        input::existing("role", all, &request.id)?;
    }
    let (ids, next_page_token) =
        input::page(all.keys(), &request.id, (request.page_size, &request.page_token))?;
    let role =
        |id: &String| api::Role { id: id.clone(), privileges: all[id].names(), built_in: is_built_in(id) };
    Ok(api::ListRolesResponse { roles: ids.into_iter().map(role).collect(), next_page_token })
}

pub(super) async fn create(
    logins: &Logins,
    actor: &Actor,
    request: api::CreateRoleRequest,
) -> Result<api::CreateRoleResponse, Error> {
    edit(logins, Some(actor), &mut |edit| {
        let id = &request.id;
        begin(edit, actor, id, false)?;
        input::name("id", id)?;
        if id.to_ascii_uppercase().starts_with("PVE") {
            return Err(Error::invalid_field(
                "id",
                "names that begin with 'PVE' are reserved for built-in roles",
            ));
        }
        edit.config.put_role(id, &privileges(&request.privileges)?, false);
        Ok(format!("role {id} was added"))
    })
    .await?;
    Ok(api::CreateRoleResponse {})
}

pub(super) async fn update(
    logins: &Logins,
    actor: &Actor,
    request: api::UpdateRoleRequest,
) -> Result<api::UpdateRoleResponse, Error> {
    edit(logins, Some(actor), &mut |edit| {
        begin(edit, actor, &request.id, true)?;
        edit.config.put_role(&request.id, &privileges(&request.privileges)?, request.append);
        Ok(format!("role {} was updated", request.id))
    })
    .await?;
    Ok(api::UpdateRoleResponse {})
}

pub(super) async fn delete(
    logins: &Logins,
    actor: &Actor,
    request: api::DeleteRoleRequest,
) -> Result<api::DeleteRoleResponse, Error> {
    edit(logins, Some(actor), &mut |edit| {
        begin(edit, actor, &request.id, true)?;
        edit.config.remove_role(&request.id);
        Ok(format!("role {} was removed", request.id))
    })
    .await?;
    Ok(api::DeleteRoleResponse {})
}
