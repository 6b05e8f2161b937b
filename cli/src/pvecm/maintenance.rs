//! `pvecm maintenance`: drains a node, and brings its guests back. had moves the guests; this command polls its status.

mod report;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Subcommand, ValueEnum};
use quorate_daemon::status;
use quorate_proto::ha::v1::{
    DisableMaintenanceRequest, EnableMaintenanceRequest, GetMaintenanceStatusRequest,
    GetMaintenanceStatusResponse, GuestProgress, UnplacedPolicy, guest_progress::State,
    maintenance_service_client::MaintenanceServiceClient, node_maintenance::Phase,
};
use quorate_types::Reason;
use serde::Serialize;
use serde_json::json;
use tonic::Code;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, note},
    protection::{After, await_replicas},
};
use report::{Guest, print_plan, print_status};

pub(super) use report::Move;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a waiting command tolerates restarting daemons or a lack of quorum.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Move all running guests off a node for maintenance, and bring them back afterwards.
///
/// The mode lasts across reboots. Running VMs are migrated live with their local disks, and containers are restarted. Stopped
/// guests stay. A guest that is started on the node or migrated to it is moved away again.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm maintenance enable hp1
  pvecm maintenance status
  pvecm maintenance disable hp1")]
pub(crate) enum Action {
    Enable(Enable),
    Disable(Disable),
    /// Show the nodes in maintenance, the progress of their guests, and a running rebalancing
    #[command(after_long_help = "\
Examples:
  pvecm maintenance status
  pvecm maintenance status hp1 -o json")]
    Status {
        /// Show only this node
        #[arg(value_name = "NODE")]
        node: Option<String>,
    },
}

impl Action {
    /// Whether the command may modify the cluster.
    pub(super) const fn may_change(&self) -> bool {
        matches!(self, Self::Enable(Enable { dry_run: false, .. }) | Self::Disable(_))
    }
}

/// Put a node into maintenance, and wait until it is drained.
///
/// If a running guest fits on no other node, nothing is changed unless --unplaced is given. Ctrl-C only ends the wait. Repeat the
/// command to follow the drain again, or to retry failed migrations.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm maintenance enable hp1 --dry-run
  pvecm maintenance enable hp1
  pvecm maintenance enable hp1 --unplaced shutdown")]
pub(crate) struct Enable {
    /// Node to drain
    #[arg(value_name = "NODE")]
    node: String,
    /// What to do with running guests that fit on no other node
    #[arg(long, value_name = "POLICY")]
    unplaced: Option<Unplaced>,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the request is stored
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Unplaced {
    /// Leave them running on the node
    Leave,
    /// Shut them down, and start them when the maintenance ends
    Shutdown,
}

/// End a node's maintenance, and wait until its guests are back.
///
/// Guests that were moved elsewhere in the meantime stay where they are. Repeat the command to retry failed migrations.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm maintenance disable hp1
  pvecm maintenance disable hp1 --no-return")]
pub(crate) struct Disable {
    /// Node in maintenance
    #[arg(value_name = "NODE")]
    node: String,
    /// Leave the guests where they are now
    #[arg(long)]
    no_return: bool,
    /// Return as soon as the request is stored
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match action {
        Action::Enable(args) => enable(&args, client, out).await,
        Action::Disable(args) => disable(&args, client, out).await,
        Action::Status { node } => {
            let node = node.unwrap_or_default();
            print_status(&node, &get(&node, client).await?, out)
        }
    }
}

async fn enable(args: &Enable, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let unplaced = match args.unplaced {
        None => UnplacedPolicy::Unspecified,
        Some(Unplaced::Leave) => UnplacedPolicy::Leave,
        Some(Unplaced::Shutdown) => UnplacedPolicy::Shutdown,
    };
    let (node, dry_run) = (args.node.clone(), args.dry_run);
    let request = client.storage_request(EnableMaintenanceRequest {
        node,
        unplaced: unplaced.into(),
        dry_run,
        wait: false,
    });
    let response = MaintenanceServiceClient::new(client.channel()).enable_maintenance(request).await;
    let response = response?.into_inner();
    let is_feasible = print_plan(args, response, out)?;
    if dry_run || args.no_wait {
        return Exit::Failed.unless(is_feasible);
    }
    follow(&args.node, true, client, out).await?;
    await_replicas(After::Drain(&args.node), client).await
}

async fn disable(args: &Disable, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request =
        DisableMaintenanceRequest { node: args.node.clone(), no_return: args.no_return, wait: false };
    let response =
        MaintenanceServiceClient::new(client.channel()).disable_maintenance(client.request(request)).await;
    let was_enabled = response?.into_inner().was_enabled;
    let state = if was_enabled { "is no longer" } else { "is not" };
    let document = json!({ "event": "disabled", "node": args.node, "was_enabled": was_enabled });
    out.line(&document, || format!("node '{}' {state} in maintenance", args.node))?;
    if args.no_wait { Ok(()) } else { follow(&args.node, false, client, out).await }
}

async fn get(node: &str, client: &Client) -> Result<GetMaintenanceStatusResponse, tonic::Status> {
    let request = client.with_new_deadline().request(GetMaintenanceStatusRequest { node: node.to_owned() });
    Ok(MaintenanceServiceClient::new(client.channel()).get_maintenance_status(request).await?.into_inner())
}

/// Polls the status, and prints each change of a guest.
#[derive(Default)]
pub(super) struct Follower {
    printed: BTreeMap<u32, Guest>,
}

impl Follower {
    /// Returns the next status with quorum. Retries transient errors for [`OUTAGE_MAX`].
    pub(super) async fn poll(node: &str, client: &Client) -> Result<GetMaintenanceStatusResponse, Error> {
        let began = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let error = match get(node, client).await {
                Ok(status) if status.quorate => return Ok(status),
                Ok(_) => status::plain(Code::Unavailable, Reason::NotQuorate, "this node has lost quorum"),
                Err(error) if matches!(error.code(), Code::NotFound | Code::FailedPrecondition) => {
                    return Err(error.into());
                }
                Err(error) => error,
            };
            if began.elapsed() >= OUTAGE_MAX {
                note("the request stays in effect; see 'pvecm maintenance status'");
                return Err(error.into());
            }
        }
    }

    pub(super) fn print(&mut self, guests: &[GuestProgress], out: &mut Output<'_>) -> Result<(), Error> {
        #[derive(Serialize)]
        struct Line<'a> {
            event: &'static str,
            #[serde(flatten)]
            guest: &'a Guest,
        }

        for guest in guests.iter().map(Guest::from) {
            let is_queued = guest.state == "waiting" && guest.cause.is_empty();
            if !is_queued && self.printed.get(&guest.vmid) != Some(&guest) {
                out.line(&Line { event: "guest", guest: &guest }, || guest.text())?;
                self.printed.insert(guest.vmid, guest);
            }
        }
        Ok(())
    }
}

/// The `MovesBlocked` error, for a command with unfinished moves.
pub(super) fn blocked(message: String) -> Error {
    status::plain(Code::FailedPrecondition, Reason::MovesBlocked, message).into()
}

/// Waits until the node is drained, or its guests are back.
async fn follow(node: &str, enable: bool, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut follower = Follower::default();
    let (phase, text) = loop {
        let status = Follower::poll(node, client).await?.nodes.pop().unwrap_or_default();
        if status.enabled != enable {
            let change = if enable { "disabled" } else { "enabled again" };
            return Err(blocked(format!("the maintenance of node '{node}' was {change} in the meantime")));
        }
        follower.print(&status.guests, out)?;
        match status.phase() {
            Phase::Drained => break ("drained", format!("node '{node}' is drained")),
            Phase::Unspecified if !enable => {
                break ("returned", format!("no guest is left to return to node '{node}'"));
            }
            Phase::Blocked => {
                let count = status.guests.iter().filter(|guest| guest.state() == State::Blocked).count();
                let goal = if enable { "leave" } else { "return to" };
                let choice = if enable { "The node stays in maintenance" } else { "--no-return gives up" };
                return Err(blocked(format!(
                    "{count} guest(s) cannot {goal} node '{node}'; remove the causes and repeat the command. {choice}"
                )));
            }
            _ => {}
        }
    };
    out.line(&json!({ "event": phase, "node": node }), || text)
}
