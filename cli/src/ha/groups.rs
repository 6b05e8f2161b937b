//! `ha-manager groupadd`, `groupset`, `groupremove`, `groupconfig`.

use std::collections::BTreeMap;

use quorate_proto::ha::v1::{ListGroupsRequest, RemoveGroupRequest, SetGroupRequest};
use serde::Serialize;

use super::resources::{given, section};
use crate::{client::Client, error::Error, output::Output};

/// Create or update an HA group.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Group name
    name: String,
    /// Member nodes with optional priorities, such as hp1:2,hp2; the highest priority is preferred
    #[arg(long, value_name = "NODE[:N],...")]
    nodes: Option<String>,
    /// 1: the group's guests may run only on its nodes [default: 0]
    #[arg(long, value_name = "0|1")]
    restricted: Option<String>,
    /// 1: do not move the group's guests when a node with a higher priority comes online [default: 0]
    #[arg(long, value_name = "0|1")]
    nofailback: Option<String>,
    /// Free-text comment
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

/// Remove an HA group that no resource uses.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Group name
    name: String,
}

#[derive(Debug, Serialize)]
struct Group {
    name: String,
    settings: BTreeMap<String, String>,
}

pub(super) async fn config(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListGroupsRequest {});
    let answer = client.ha().list_groups(request).await?.into_inner();
    let group = |group: quorate_proto::ha::v1::Group| Group {
        name: group.name,
        settings: group.settings.into_iter().map(|setting| (setting.key, setting.value)).collect(),
    };
    let groups: Vec<Group> = answer.groups.into_iter().map(group).collect();
    out.answer(&groups, || {
        let sections = groups.iter().map(|group| section(&format!("group: {}", group.name), &group.settings));
        sections.collect::<Vec<_>>().join("\n")
    })
}

pub(super) async fn set(args: SetArgs, client: &Client) -> Result<(), Error> {
    let settings = given([
        ("nodes", args.nodes),
        ("restricted", args.restricted),
        ("nofailback", args.nofailback),
        ("comment", args.comment),
    ]);
    let request = SetGroupRequest { name: args.name, settings, ..Default::default() };
    client.ha().set_group(client.request(request)).await?;
    Ok(())
}

pub(super) async fn remove(args: RemoveArgs, client: &Client) -> Result<(), Error> {
    let request = client.request(RemoveGroupRequest { name: args.name });
    client.ha().remove_group(request).await?;
    Ok(())
}
