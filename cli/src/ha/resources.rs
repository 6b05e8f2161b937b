//! `ha-manager add`, `set`, `remove`, `config`.

use std::collections::BTreeMap;

use quorate_proto::ha::v1::{ListResourcesRequest, RemoveResourceRequest, SetResourceRequest, Setting};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, note, warn_all},
};

/// Settings of an HA resource.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Settings {
    /// Requested state: started; stopped (still recovered if its node fails); disabled (stopped, not recovered); ignored (not
    /// managed)
    #[arg(long, value_name = "STATE")]
    state: Option<String>,
    /// HA group that defines the preferred nodes
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// Maximum number of restart attempts on a node after a failed start, before another node is tried [default: 1]
    #[arg(long = "max_restart", alias = "max-restart", value_name = "N")]
    max_restart: Option<String>,
    /// Maximum number of other nodes to try before giving up [default: 1]
    #[arg(long = "max_relocate", alias = "max-relocate", value_name = "N")]
    max_relocate: Option<String>,
    /// 0: do not move the guest when a node with a higher priority comes online [default: 1]
    #[arg(long, value_name = "0|1")]
    failback: Option<String>,
    /// Free-text comment
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

impl Settings {
    fn given(self) -> Vec<Setting> {
        given([
            ("state", self.state),
            ("group", self.group),
            ("max_restart", self.max_restart),
            ("max_relocate", self.max_relocate),
            ("failback", self.failback),
            ("comment", self.comment),
        ])
    }
}

/// Add a guest as an HA resource. It is started unless --state specifies otherwise.
///
/// A VM with local disks and no replication job gets a synchronous replica on another node.
#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    /// Resource ID, such as vm:100, ct:101 or 100
    sid: String,
    #[command(flatten)]
    settings: Settings,
    /// Node for the replica of a VM's local disks; auto chooses one, and none creates no replica [default: auto]
    #[arg(long, value_name = "auto|none|NODE")]
    replica: Option<String>,
}

/// Update the settings of an HA resource.
#[derive(Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// Resource ID, such as vm:100, ct:101 or 100
    sid: String,
    #[command(flatten)]
    settings: Settings,
    /// Give a VM with local disks a replica on this node, or move its replica there; auto chooses a node if it has no replica
    #[arg(long, value_name = "auto|NODE")]
    replica: Option<String>,
    /// Settings to reset to their defaults
    #[arg(long, value_delimiter = ',', value_name = "SETTING,...")]
    delete: Vec<String>,
}

/// Remove an HA resource. The guest and its replication jobs are not changed.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Resource ID, such as vm:100, ct:101 or 100
    sid: String,
    /// 1: also remove it from the rules, and delete a rule that names no other resource
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_value = "1", default_missing_value = "1")]
    #[arg(action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    purge: bool,
}

#[derive(Debug, Serialize)]
struct Resource {
    sid: String,
    settings: BTreeMap<String, String>,
}

pub(super) async fn config(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListResourcesRequest::default());
    let answer = client.ha().list_resources(request).await?.into_inner();
    let resource = |resource: quorate_proto::ha::v1::Resource| Resource {
        sid: resource.sid,
        settings: resource.settings.into_iter().map(|setting| (setting.key, setting.value)).collect(),
    };
    let resources: Vec<Resource> = answer.resources.into_iter().map(resource).collect();
    out.answer(&resources, || {
        let sections = resources.iter().map(|resource| section(&resource.sid, &resource.settings));
        sections.collect::<Vec<_>>().join("\n")
    })
}

/// The settings whose options were given.
pub(super) fn given<const N: usize>(options: [(&str, Option<String>); N]) -> Vec<Setting> {
    let setting = |(key, value): (&str, Option<String>)| Some(Setting { key: key.to_owned(), value: value? });
    options.into_iter().filter_map(setting).collect()
}

/// A section as it stands in the file.
pub(super) fn section(name: &str, settings: &BTreeMap<String, String>) -> String {
    let lines = settings.iter().map(|(key, value)| format!("\t{key} {value}\n"));
    format!("{name}\n{}", lines.collect::<String>())
}

pub(super) async fn add(args: AddArgs, client: &Client) -> Result<(), Error> {
    let request = SetResourceRequest {
        sid: args.sid,
        settings: args.settings.given(),
        add: true,
        replica: args.replica.unwrap_or_default(),
        ..Default::default()
    };
    send(request, client).await
}

/// The default deadline of a change. It outlasts that of had for the creation of a replica.
const SET_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(40);

async fn send(request: SetResourceRequest, client: &Client) -> Result<(), Error> {
    let response = client.ha().set_resource(client.slow_request(request, SET_TIMEOUT)).await?.into_inner();
    response.notes.iter().for_each(note);
    warn_all(&response.warnings);
    Ok(())
}

pub(super) async fn set(args: SetArgs, client: &Client) -> Result<(), Error> {
    let mut settings = args.settings.given();
    settings.extend(args.delete.into_iter().map(|key| Setting { key, value: String::new() }));
    let replica = args.replica.unwrap_or_default();
    send(SetResourceRequest { sid: args.sid, settings, replica, ..Default::default() }, client).await
}

pub(super) async fn remove(args: RemoveArgs, client: &Client) -> Result<(), Error> {
    let request = client.request(RemoveResourceRequest { sid: args.sid, keep_in_rules: !args.purge });
    client.ha().remove_resource(request).await?.get_ref().notes.iter().for_each(note);
    Ok(())
}
