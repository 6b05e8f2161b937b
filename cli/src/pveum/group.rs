//! `pveum group`.

use clap::{Args, Subcommand};
use quorate_proto::access::v1 as api;
use serde_json::json;

use super::users;
use crate::{client::Client, error::Error, output::Output};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the groups and their members
    List,
    /// Add a group; 'pveum user modify --groups' sets its members
    Add(Settings),
    /// Change the comment of a group
    Modify(Settings),
    /// Delete a group and its ACL entries
    Delete(Id),
}

#[derive(Debug, Args)]
pub(super) struct Id {
    /// Name of the group
    groupid: String,
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Name of the group
    groupid: String,
    /// Free text
    #[arg(long)]
    comment: Option<String>,
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match command {
        Command::List => {
            let response = users(client).list_groups(client.request(api::ListGroupsRequest::default())).await;
            let groups = response?.into_inner().groups.into_iter();
            let rows = groups.map(|group| json!({ "groupid": group.id, "users": group.members.join(","), "comment": group.comment }));
            out.list("groupid comment users", rows)
        }
        Command::Add(Settings { groupid: id, comment }) => {
            let request = api::CreateGroupRequest { id, comment: comment.unwrap_or_default() };
            users(client).create_group(client.request(request)).await?;
            Ok(())
        }
        Command::Modify(Settings { groupid: id, comment }) => {
            users(client).update_group(client.request(api::UpdateGroupRequest { id, comment })).await?;
            Ok(())
        }
        Command::Delete(Id { groupid: id }) => {
            users(client).delete_group(client.request(api::DeleteGroupRequest { id })).await?;
            Ok(())
        }
    }
}
