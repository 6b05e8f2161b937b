//! Roles, ACL entries and effective permissions.

use quorate_proto::access::v1::{
    AclEntry, CreateRoleRequest, DeleteRoleRequest, GetPermissionsRequest, ListAclRequest, ListRolesRequest,
    PathPermissions, Role, UpdateAclRequest, UpdateRoleRequest,
};
use serde_json::{Value, json};

use super::{only, permission_service};
use crate::{Context, Param, Result, Route, reply::flag};

const ROLE: &str = "/access/roles/{roleid}";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/access/roles", "List roles.", list_roles),
        Route::post("/access/roles", "Create a role.", create_role)
            .params([Param::string("roleid").required(), Param::list("privs")]),
        Route::get(ROLE, "Get the privileges of a role.", get_role),
        Route::put(ROLE, "Change the privileges of a role.", update_role).params([
            Param::list("privs"),
            Param::boolean("append").describe("Add to the privileges instead of replacing them."),
        ]),
        Route::delete(ROLE, "Delete a role.", delete_role),
        Route::get("/access/acl", "List ACL entries.", list_acl),
        Route::put("/access/acl", "Grant or withdraw roles on a path.", update_acl).params([
            Param::string("path").required(),
            Param::list("roles").required(),
            Param::list("users"),
            Param::list("groups"),
            Param::list("tokens"),
            Param::boolean("propagate").describe("Also apply below the path; default: 1."),
            Param::boolean("delete").describe("Withdraw the roles."),
        ]),
        Route::get("/access/permissions", "Get the effective privileges, by path.", permissions).params([
            Param::string("userid").describe("A user or a token; default: the caller."),
            Param::string("path"),
        ]),
    ]
}

async fn roles(c: &Context) -> Result<Vec<Role>> {
    let request = ListRolesRequest { id: c.text("roleid"), ..Default::default() };
    Ok(permission_service(c).list_roles(request).await?.into_inner().roles)
}

async fn list_roles(c: Context) -> Result<Value> {
    let entry = |role: &Role| json!({ "roleid": role.id, "privs": role.privileges.join(","), "special": flag(role.built_in) });
    Ok(roles(&c).await?.iter().map(entry).collect())
}

async fn get_role(c: Context) -> Result<Value> {
    let privileges = only(roles(&c).await?)?.privileges;
    Ok(Value::Object(privileges.into_iter().map(|name| (name, json!(1))).collect()))
}

async fn create_role(c: Context) -> Result<Value> {
    let request = CreateRoleRequest { id: c.text("roleid"), privileges: c.list("privs") };
    permission_service(&c).create_role(request).await?;
    Ok(Value::Null)
}

async fn update_role(c: Context) -> Result<Value> {
    let request =
        UpdateRoleRequest { id: c.text("roleid"), privileges: c.list("privs"), append: c.flag("append") };
    permission_service(&c).update_role(request).await?;
    Ok(Value::Null)
}

async fn delete_role(c: Context) -> Result<Value> {
    permission_service(&c).delete_role(DeleteRoleRequest { id: c.text("roleid") }).await?;
    Ok(Value::Null)
}

async fn list_acl(c: Context) -> Result<Value> {
    let entries = permission_service(&c).list_acl(ListAclRequest::default()).await?.into_inner().entries;
    let entry = |entry: &AclEntry| {
        json!({
            "path": entry.path,
            "type": entry.r#type,
            "ugid": entry.subject,
            "roleid": entry.role,
            "propagate": flag(entry.propagate),
        })
    };
    Ok(entries.iter().map(entry).collect())
}

async fn update_acl(c: Context) -> Result<Value> {
    let request = UpdateAclRequest {
        path: c.text("path"),
        roles: c.list("roles"),
        users: c.list("users"),
        groups: c.list("groups"),
        tokens: c.list("tokens"),
        propagate: c.bool("propagate"),
        delete: c.flag("delete"),
    };
    permission_service(&c).update_acl(request).await?;
    Ok(Value::Null)
}

async fn permissions(c: Context) -> Result<Value> {
    let request =
        GetPermissionsRequest { subject: c.text("userid"), path: c.text("path"), ..Default::default() };
    let paths = permission_service(&c).get_permissions(request).await?.into_inner().paths;
    let entry = |found: PathPermissions| {
        let privileges =
            found.privileges.into_iter().map(|(name, propagates)| (name, json!(flag(propagates))));
        (found.path, Value::Object(privileges.collect()))
    };
    Ok(Value::Object(paths.into_iter().map(entry).collect()))
}
