//! Groups of users.

use quorate_formats::access::Privilege::{self, GroupAllocate, SysAudit, UserModify};
use quorate_proto::access::v1 as api;

use super::{
    Actor,
    actor::{GROUPS, group_path},
    edit,
    input::{self, COMMENT_MAX},
};
use crate::{auth::login::Logins, error::Error};

const TO_SEE: &[Privilege] = &[SysAudit, UserModify, GroupAllocate];

pub(super) async fn list(
    logins: &Logins,
    actor: &Actor,
    request: api::ListGroupsRequest,
) -> Result<api::ListGroupsResponse, Error> {
    let accounts = logins.sessions.accounts().await?;
    let all = &accounts.access.groups;
    if !request.id.is_empty() {
        actor.require_any(&group_path(&request.id), TO_SEE)?;
        input::existing("group", all, &request.id)?;
    }
    let visible = all.keys().filter(|id| actor.has_any(&group_path(id), TO_SEE));
    let (ids, next_page_token) = input::page(visible, &request.id, (request.page_size, &request.page_token))?;
    let group = |id: &String| api::Group {
        id: id.clone(),
        members: all[id].members.clone(),
        comment: all[id].comment.clone(),
    };
    Ok(api::ListGroupsResponse { groups: ids.into_iter().map(group).collect(), next_page_token })
}

pub(super) async fn create(
    logins: &Logins,
    actor: &Actor,
    request: api::CreateGroupRequest,
) -> Result<api::CreateGroupResponse, Error> {
    let api::CreateGroupRequest { id, comment } = request;
    actor.require(GROUPS, GroupAllocate)?;
    input::name("id", &id)?;
    input::text("comment", Some(&comment), COMMENT_MAX)?;
    edit(logins, Some(actor), &mut |edit| {
        input::unused("group", &edit.access.groups, &id)?;
        // A group of this name may have been removed by hand.
        edit.config.remove_group(&id);
        edit.config.put_group(&id, Some(&comment));
        Ok(format!("group {id} was added"))
    })
    .await?;
    Ok(api::CreateGroupResponse {})
}

pub(super) async fn update(
    logins: &Logins,
    actor: &Actor,
    request: api::UpdateGroupRequest,
) -> Result<api::UpdateGroupResponse, Error> {
    let api::UpdateGroupRequest { id, comment } = request;
    actor.require(&group_path(&id), GroupAllocate)?;
    input::text("comment", comment.as_deref(), COMMENT_MAX)?;
    edit(logins, Some(actor), &mut |edit| {
        input::existing("group", &edit.access.groups, &id)?;
        edit.config.put_group(&id, comment.as_deref());
        Ok(format!("group {id} was updated"))
    })
    .await?;
    Ok(api::UpdateGroupResponse {})
}

pub(super) async fn delete(
    logins: &Logins,
    actor: &Actor,
    request: api::DeleteGroupRequest,
) -> Result<api::DeleteGroupResponse, Error> {
    let id = request.id;
    actor.require(&group_path(&id), GroupAllocate)?;
    edit(logins, Some(actor), &mut |edit| {
        input::existing("group", &edit.access.groups, &id)?;
        edit.config.remove_group(&id);
        edit.affected.push(format!("@{id}"));
        Ok(format!("group {id} was removed"))
    })
    .await?;
    Ok(api::DeleteGroupResponse {})
}
