//! `pvecm shutdown`: clusterd shuts the cluster down; this command confirms the plan and prints the events.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_proto::cluster::v1::{
    CancelClusterShutdownRequest, ClusterShutdownResult, ShutDownClusterRequest, ShutDownClusterResponse,
    power_service_client::PowerServiceClient,
};
use serde_json::json;

use crate::{
    ask::confirm,
    client::Client,
    error::Error,
    output::{Output, vmid_list, warn_all},
    procedure,
};

/// Default deadline of the calls, which reach every node.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Shut down all guests, then power off all nodes.
///
/// Guests stop in reverse startup order across the cluster, and HA moves none of them. After its next boot, each node starts
/// the guests that ran. Ctrl-C cancels the shutdown and starts the guests again; if the command is killed, it continues.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm shutdown --dry-run
  pvecm shutdown --yes --force            for a UPS")]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Proceed without quorum, skip nodes that are offline or fail, and interrupt running tasks
    #[arg(long)]
    force: bool,
    /// Run the checks and show the order, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// End an unfinished shutdown, and start its guests again
    #[arg(long, conflicts_with_all = ["force", "dry_run"])]
    cancel: bool,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (mut power, timeout) = (PowerServiceClient::new(client.channel()), client.timeout_or(TIMEOUT));
    if args.cancel {
        let response =
            power.cancel_cluster_shutdown(deadline(CancelClusterShutdownRequest {}, timeout)).await;
        let nodes = response?.into_inner().nodes;
        return out.answer(&json!({ "nodes": nodes }), || match nodes.is_empty() {
            true => "no online node is shutting down\n".to_owned(),
            false => format!("cancelled the shutdown of {}; their guests start again\n", nodes.join(", ")),
        });
    }
    let request = |dry_run| deadline(ShutDownClusterRequest { force: args.force, dry_run }, timeout);
    let mut plan = power.shut_down_cluster(request(args.dry_run || !args.yes)).await?.into_inner();
    warn_all(&plan.warnings);
    if args.dry_run {
        return out.answer(&json!({ "vmids": plan.vmids, "nodes": plan.nodes }), || describe(&plan));
    }
    if !args.yes {
        confirm(format!("{}Shut the cluster down? (yes/no): ", describe(&plan))).await?;
        plan = power.shut_down_cluster(request(false)).await?.into_inner();
    }
    let ClusterShutdownResult { nodes } =
        procedure::follow_or_cancel(client, &plan.procedure_id, procedure::print_event).await?;
    out.answer(&json!({ "vmids": plan.vmids, "nodes": nodes }), || {
        format!("{} node(s) are powering off\n", nodes.len())
    })
}

fn describe(plan: &ShutDownClusterResponse) -> String {
    let guests = if plan.vmids.is_empty() { "none".to_owned() } else { vmid_list(&plan.vmids) };
    format!("guests to shut down: {guests}\nnodes to power off: {}\n", plan.nodes.join(", "))
}
