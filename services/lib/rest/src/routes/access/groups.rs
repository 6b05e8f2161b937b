//! Groups of users.

use quorate_proto::access::v1::{
    CreateGroupRequest, DeleteGroupRequest, Group, ListGroupsRequest, UpdateGroupRequest,
};
use serde_json::{Value, json};

use super::{only, optional, user_service};
use crate::{
    Context, Param, Result, Route,
    reply::{non_empty, object},
};

const GROUP: &str = "/access/groups/{groupid}";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/access/groups", "List groups.", list),
        Route::post("/access/groups", "Create a group.", create)
            .params([Param::string("groupid").required(), Param::string("comment")]),
        Route::get(GROUP, "Get a group.", get),
        Route::put(GROUP, "Change a group.", update).params([Param::string("comment")]),
        Route::delete(GROUP, "Delete a group.", delete),
    ]
}

async fn fetch(c: &Context) -> Result<Vec<Group>> {
    let request = ListGroupsRequest { id: c.text("groupid"), ..Default::default() };
    Ok(user_service(c).list_groups(request).await?.into_inner().groups)
}

async fn list(c: Context) -> Result<Value> {
    let entry = |group: &Group| {
        object(
            json!({ "groupid": group.id, "users": group.members.join(","), "comment": non_empty(&group.comment) }),
        )
    };
    Ok(fetch(&c).await?.iter().map(entry).collect())
}

async fn get(c: Context) -> Result<Value> {
    let group = only(fetch(&c).await?)?;
    Ok(object(json!({ "members": group.members, "comment": non_empty(&group.comment) })))
}

async fn create(c: Context) -> Result<Value> {
    user_service(&c)
        .create_group(CreateGroupRequest { id: c.text("groupid"), comment: c.text("comment") })
        .await?;
    Ok(Value::Null)
}

async fn update(c: Context) -> Result<Value> {
    let request = UpdateGroupRequest { id: c.text("groupid"), comment: optional(&c, "comment") };
    user_service(&c).update_group(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    user_service(&c).delete_group(DeleteGroupRequest { id: c.text("groupid") }).await?;
    Ok(Value::Null)
}
