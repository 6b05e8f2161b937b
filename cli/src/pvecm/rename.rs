//! `pvecm rename`: renames this node. clusterd plans and applies the change.

use std::time::Duration;

use quorate_proto::cluster::v1::{RenameNodeRequest, RenameResult, node_service_client::NodeServiceClient};
use quorate_types::NodeName;
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, dry_run_text, warn_all},
    procedure::{follow, print_event},
};

/// Default time for the validation.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Rename this node.
///
/// The name changes in node.toml, corosync.conf, the certificate, nodes/NAME with its guests, and the node lists of storages and
/// HA groups. The node's daemons restart, so it leaves the ring for a few seconds. It needs quorum, and may have neither running
/// guests nor HA guests. If the command or the node is interrupted, the rename continues; repeat the command to follow it.
/// If it fails before the restart, renaming the node to its current name undoes it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm rename big2
  pvecm rename big2 --dry-run             run all checks and print the steps")]
pub(crate) struct Args {
    /// The new name
    #[arg(value_name = "NAME")]
    name: NodeName,
    /// Run all checks and print the steps without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// The output in JSON.
#[derive(Debug, Serialize)]
struct Renamed {
    name: String,
    /// `null` if nothing was changed.
    old_name: Option<String>,
    dry_run: bool,
    steps: Vec<String>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (name, dry_run) = (args.name.to_string(), args.dry_run);
    let request = client.slow_request(RenameNodeRequest { name: name.clone(), dry_run }, VALIDATION_TIMEOUT);
    let plan = NodeServiceClient::new(client.channel()).rename_node(request).await?.into_inner();
    warn_all(&plan.warnings);
    let old_name = match plan.procedure_id.as_str() {
        "" => None,
        id => Some(follow::<RenameResult>(client, id, print_event).await?.old_name),
    };
    let renamed = Renamed { name, old_name, dry_run, steps: plan.steps };
    out.answer(&renamed, || text(&renamed))
}

fn text(Renamed { name, old_name, steps, .. }: &Renamed) -> String {
    match old_name {
        Some(old) => format!("node '{old}' is now '{name}'\n"),
        None if steps.is_empty() => format!("this node is already named '{name}'; nothing was changed\n"),
        None => dry_run_text("this node can be renamed", steps),
    }
}
