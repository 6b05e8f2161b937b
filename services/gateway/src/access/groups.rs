//! Groups of users.

use quorate_formats::access::Privilege::{self, GroupAllocate, SysAudit, UserModify};
use quorate_proto::access::v1::{
    self as api, CreateGroupRequest, CreateGroupResponse, DeleteGroupRequest, DeleteGroupResponse,
    ListGroupsRequest, ListGroupsResponse, UpdateGroupRequest, UpdateGroupResponse,
};

use super::{
    Actor,
    actor::{GROUPS, group_path},
    edit,
    input::{self, COMMENT_MAX},
};
use crate::error::Error;

const TO_SEE: &[Privilege] = &[SysAudit, UserModify, GroupAllocate];

pub(super) async fn list(actor: &Actor, request: ListGroupsRequest) -> Result<ListGroupsResponse, Error> {
    let accounts = actor.accounts().await?;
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
    Ok(ListGroupsResponse { groups: ids.into_iter().map(group).collect(), next_page_token })
}

pub(super) async fn create(actor: &Actor, request: CreateGroupRequest) -> Result<CreateGroupResponse, Error> {
    let CreateGroupRequest { id, comment } = request;
    actor.require(GROUPS, GroupAllocate)?;
    input::name("id", &id)?;
    input::text("comment", Some(&comment), COMMENT_MAX)?;
    edit(actor, &mut |edit| {
        input::unused("group", &edit.access.groups, &id)?;
        // A group of this name may have been removed by hand.
        edit.config.remove_group(&id);
        edit.config.put_group(&id, Some(&comment));
        Ok(format!("group {id} was added"))
    })
    .await?;
    Ok(CreateGroupResponse {})
}

pub(super) async fn update(actor: &Actor, request: UpdateGroupRequest) -> Result<UpdateGroupResponse, Error> {
    let UpdateGroupRequest { id, comment } = request;
    actor.require(&group_path(&id), GroupAllocate)?;
    input::text("comment", comment.as_deref(), COMMENT_MAX)?;
    edit(actor, &mut |edit| {
        input::existing("group", &edit.access.groups, &id)?;
        edit.config.put_group(&id, comment.as_deref());
        Ok(format!("group {id} was updated"))
    })
    .await?;
    Ok(UpdateGroupResponse {})
}

pub(super) async fn delete(actor: &Actor, request: DeleteGroupRequest) -> Result<DeleteGroupResponse, Error> {
    let id = request.id;
    actor.require(&group_path(&id), GroupAllocate)?;
    edit(actor, &mut |edit| {
        input::existing("group", &edit.access.groups, &id)?;
        edit.config.remove_group(&id);
        edit.affected.push(format!("@{id}"));
        Ok(format!("group {id} was removed"))
    })
    .await?;
    Ok(DeleteGroupResponse {})
}
