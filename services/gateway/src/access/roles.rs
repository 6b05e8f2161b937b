//! Roles.

use quorate_formats::access::{Privilege, Privileges, built_in_roles};
use quorate_proto::access::v1::{
    self as api, CreateRoleRequest, CreateRoleResponse, DeleteRoleRequest, DeleteRoleResponse,
    ListRolesRequest, ListRolesResponse, UpdateRoleRequest, UpdateRoleResponse,
};

use super::{
    Actor,
    edit::{Edit, edit},
    input,
};
use crate::error::Error;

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

pub(super) async fn list(actor: &Actor, request: ListRolesRequest) -> Result<ListRolesResponse, Error> {
    let accounts = actor.accounts().await?;
    let all = &accounts.access.roles;
    if !request.id.is_empty() {
        input::existing("role", all, &request.id)?;
    }
    let (ids, next_page_token) =
        input::page(all.keys(), &request.id, (request.page_size, &request.page_token))?;
    let role =
        |id: &String| api::Role { id: id.clone(), privileges: all[id].names(), built_in: is_built_in(id) };
    Ok(ListRolesResponse { roles: ids.into_iter().map(role).collect(), next_page_token })
}

pub(super) async fn create(actor: &Actor, request: CreateRoleRequest) -> Result<CreateRoleResponse, Error> {
    edit(actor, &mut |edit| {
        let id = &request.id;
        begin(edit, actor, id, false)?;
        input::name("id", id)?;
        if id.to_ascii_uppercase().starts_with("PVE") {
            let message = "names that begin with 'PVE' are reserved for built-in roles";
            return Err(Error::invalid_field("id", message));
        }
        edit.config.put_role(id, &privileges(&request.privileges)?, false);
        Ok(format!("role {id} was added"))
    })
    .await?;
    Ok(CreateRoleResponse {})
}

pub(super) async fn update(actor: &Actor, request: UpdateRoleRequest) -> Result<UpdateRoleResponse, Error> {
    edit(actor, &mut |edit| {
        begin(edit, actor, &request.id, true)?;
        edit.config.put_role(&request.id, &privileges(&request.privileges)?, request.append);
        Ok(format!("role {} was updated", request.id))
    })
    .await?;
    Ok(UpdateRoleResponse {})
}

pub(super) async fn delete(actor: &Actor, request: DeleteRoleRequest) -> Result<DeleteRoleResponse, Error> {
    edit(actor, &mut |edit| {
        begin(edit, actor, &request.id, true)?;
        edit.config.remove_role(&request.id);
        Ok(format!("role {} was removed", request.id))
    })
    .await?;
    Ok(DeleteRoleResponse {})
}
