//! `qm clone` and `qm template`.

use std::time::Duration;

use quorate_formats::syntax::property::boolean;
use quorate_proto::{
    guest::v1::{self as api, CloneMode},
    quorum::v1::{GetStatusRequest, quorum_node::State},
};
use serde_json::json;
use tokio_stream::StreamExt as _;
use tonic::{Request, Streaming};

use super::migrate;
use crate::{archive::follow_with, client::Client, error::Error, output::Output};

/// The default deadline for renaming or deleting a VM's volumes.
const VOLUMES: Duration = Duration::from_secs(60);

/// Clone a VM, even while it is running. Ctrl-C cancels a full clone.
///
/// The clone of a template is linked: it stores only its changes to the template's disks. Any other clone gets a point-in-time
/// copy of the disks. Both get new MAC addresses and IDs.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm clone 9000 101 --name web1
  qm clone 9000 --name web2 --target hp2
  qm clone 100 102 --full --storage nas --format qcow2")]
pub(crate) struct CloneArgs {
    /// VM ID
    vmid: u32,
    /// ID of the clone, unique in the cluster [default: the next free one]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    newid: Option<u32>,
    /// Name of the clone [default: Copy-of-NAME]
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Description of the clone [default: that of the VM]
    #[arg(long, default_value = "", hide_default_value = true)]
    description: String,
    /// Copy the disks of a template, too; with 0, fail unless the clone can be linked
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1", value_parser = parse_full)]
    full: Option<CloneMode>,
    /// Target storage for all disks; implies --full [default: each disk's current storage]
    #[arg(long, default_value = "", hide_default_value = true)]
    storage: String,
    /// Format of the disks; implies --full [default: each disk's current format]
    #[arg(long, value_parser = ["raw", "qcow2"])]
    format: Option<String>,
    /// Clone this snapshot instead of the current state; implies --full
    #[arg(long, value_name = "SNAPSHOT", default_value = "", hide_default_value = true)]
    snapname: String,
    /// Migrate the clone to this node; disks on a local storage arrive as full copies
    #[arg(long, value_name = "NODE")]
    target: Option<String>,
    /// Add the clone to this resource pool
    #[arg(long, default_value = "", hide_default_value = true)]
    pool: String,
    /// Read bandwidth limit in KiB/s; 0 means unlimited
    #[arg(long, value_name = "KIB", default_value_t = 0)]
    bwlimit: u64,
}

pub(crate) fn parse_full(text: &str) -> Result<CloneMode, &'static str> {
    boolean(text)
        .map(|is_full| if is_full { CloneMode::Full } else { CloneMode::Linked })
        .ok_or("expected 0 or 1")
}

pub(super) async fn clone(args: CloneArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let vmid = args.vmid;
    let mut request = api::CloneGuestRequest {
        vmid,
        new_vmid: args.newid.unwrap_or(0),
        name: args.name,
        storage: args.storage,
        bytes_per_second: args.bwlimit.saturating_mul(1024),
        mode: args.full.unwrap_or(CloneMode::Auto).into(),
        format: args.format.unwrap_or_default(),
        snapshot: args.snapname,
        description: args.description,
        pool: args.pool,
        ..Default::default()
    };
    if let Some(target) = args.target
        && is_other_node(client, vmid, &target).await?
    {
        (request.target, request.migrate) = (target, true);
    }
    let mut responses = client.archives().clone_guest(Request::new(request)).await?.into_inner();
    let read = |response: api::CloneGuestResponse| {
        let new_vmid = response.vmid.max(response.migrating_vmid);
        let end = (new_vmid != 0).then_some((new_vmid, response.vmid == 0));
        (response.event, end)
    };
    // A linked clone runs beside the template's task, which may be a backup or a full clone.
    let is_full: fn(&api::CloneGuestResponse) -> bool = |response| response.mode() != CloneMode::Linked;
    let (new_vmid, is_migrating) =
        follow_with(client, vmid, &mut responses, Some(is_full), read, out).await?;
    if is_migrating {
        follow_migration(new_vmid, responses, client, out).await?;
    }
    out.line(&json!({ "event": "cloned", "vmid": new_vmid }), || {
        format!("INFO: cloned VM {vmid} to VM {new_vmid}")
    })
}

/// Prints the clone's migration, and waits for the node to remove a clone that has not arrived.
async fn follow_migration(
    vmid: u32,
    responses: Streaming<api::CloneGuestResponse>,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let mut events = responses.filter_map(|response| response.map(|it| it.migration).transpose());
    let followed = migrate::follow_own(vmid, &mut events, client, out).await;
    if followed.as_ref().is_err_and(|error| !error.is_broken_pipe() && !matches!(error, Error::Reported(_))) {
        events.try_next().await?;
    }
    followed
}

/// Whether `target`, which must be online, is not the VM's node.
async fn is_other_node(client: &Client, vmid: u32, target: &str) -> Result<bool, Error> {
    let query = client.request(api::GetConfigRequest { vmid, ..Default::default() });
    let node = client.guests().get_config(query).await?.into_inner().node;
    if node == target {
        return Ok(false);
    }
    let status = client.quorum().get_status(client.request(GetStatusRequest {})).await;
    let nodes = status?.into_inner().status.unwrap_or_default().nodes;
    if !nodes.iter().any(|one| one.name == target && one.state() == State::Member) {
        let reason =
            format!("--target: '{}' is not an online node; see 'pvecm nodes'", target.escape_debug());
        return Err(Error::invalid(reason));
    }
    Ok(true)
}

pub(super) async fn template(
    args: &super::shared::Guest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request =
        client.slow_request(api::ConvertToTemplateRequest { vmid: args.vmid, ..Default::default() }, VOLUMES);
    client.guests().convert_to_template(request).await?;
    out.answer(&json!({ "vmid": args.vmid }), String::new)
}
