//! `pvecm maintenance`: drains a node, and brings its guests back. had does the work; this command follows its status.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Subcommand, ValueEnum};
use quorate_daemon::status;
use quorate_proto::ha::v1::{
    DisableMaintenanceRequest, EnableMaintenanceRequest, EnableMaintenanceResponse,
    GetMaintenanceStatusRequest, GetMaintenanceStatusResponse, GuestProgress, NodeMaintenance, PlannedMove,
    UnplacedPolicy, guest_progress::State, maintenance_service_client::MaintenanceServiceClient,
    node_maintenance::Phase,
};
use quorate_types::Reason;
use serde::Serialize;
use serde_json::json;
use tonic::Code;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
    time::{local, timestamp},
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a waiting command tolerates restarting daemons or a lack of quorum.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Move all running guests off a node for maintenance, and bring them back afterwards.
///
/// The mode lasts across reboots. Running VMs are migrated live with their local disks, and containers are restarted. Stopped
/// guests stay. A guest that is started on the node or migrated to it is moved away again.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm maintenance enable hp1
  pvecm maintenance status
  pvecm maintenance disable hp1")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

impl Args {
    /// The command as the user knows it.
    pub(super) const fn name(&self) -> &'static str {
        match self.action {
            Action::Enable(_) => "pvecm maintenance enable",
            Action::Disable(_) => "pvecm maintenance disable",
            Action::Status { .. } => "pvecm maintenance status",
        }
    }

    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        matches!(self.action, Action::Enable(Enable { dry_run: false, .. }) | Action::Disable(_))
    }
}

#[derive(Debug, Subcommand)]
enum Action {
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
struct Enable {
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
/// Guests that somebody has moved in the meantime stay where they are. Repeat the command to retry failed migrations.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm maintenance disable hp1
  pvecm maintenance disable hp1 --no-return")]
struct Disable {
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

/// The progress of a guest, as `-o json` prints it.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Guest {
    vmid: u32,
    state: &'static str,
    target: String,
    cause: String,
    failures: u32,
}

impl From<&GuestProgress> for Guest {
    fn from(guest: &GuestProgress) -> Self {
        let state = match guest.state() {
            State::Unspecified => "unknown",
            State::Waiting => "waiting",
            State::Moving => "moving",
            State::Stopping => "stopping",
            State::Starting => "starting",
            State::Blocked => "blocked",
            State::Left => "left",
            State::ShutDown => "shut_down",
            State::Moved => "moved",
        };
        let (target, cause) = (guest.target.clone(), guest.cause.clone());
        Self { vmid: guest.vmid, state, target, cause, failures: guest.failures }
    }
}

impl Guest {
    fn text(&self) -> String {
        let mut text = match self.state {
            "moving" | "moved" => format!("{}: {} to {}", self.vmid, self.state, self.target),
            "left" => format!("{}: left running", self.vmid),
            state => format!("{}: {}", self.vmid, state.replace('_', " ")),
        };
        if self.failures > 0 {
            text += &format!(" after {} failed attempt(s)", self.failures);
        }
        if !self.cause.is_empty() {
            text += &format!(": {}", self.cause);
        }
        text
    }
}

/// A planned migration, as `-o json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Move {
    vmid: u32,
    r#type: String,
    source: String,
    target: String,
    reason: String,
}

impl From<&PlannedMove> for Move {
    fn from(planned: &PlannedMove) -> Self {
        let guest = planned.guest.clone().unwrap_or_default();
        let (target, reason) = (planned.target.clone(), planned.reason.clone());
        Self { vmid: guest.vmid, r#type: guest.r#type, source: guest.node, target, reason }
    }
}

impl Move {
    pub(super) fn text(&self) -> String {
        let how = if self.r#type == "lxc" { "restart" } else { "live" };
        format!("{}: {} -> {} ({how})\n", self.vmid, self.source, self.target)
    }
}

fn phase_word(phase: Phase) -> &'static str {
    match phase {
        Phase::Unspecified => "unknown",
        Phase::Draining => "draining",
        Phase::Drained => "drained",
        Phase::Returning => "returning",
        Phase::Blocked => "blocked",
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    match args.action {
        Action::Enable(args) => enable(&args, client, out).await,
        Action::Disable(args) => disable(&args, client, out).await,
        Action::Status { node } => show(node.unwrap_or_default(), client, out).await,
    }
}

async fn enable(args: &Enable, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let unplaced = match args.unplaced {
        None => UnplacedPolicy::Unspecified,
        Some(Unplaced::Leave) => UnplacedPolicy::Leave,
        Some(Unplaced::Shutdown) => UnplacedPolicy::Shutdown,
    };
    let (node, dry_run) = (args.node.clone(), args.dry_run);
    let request =
        client.request(EnableMaintenanceRequest { node, unplaced: unplaced.into(), dry_run, wait: false });
    let response = MaintenanceServiceClient::new(client.channel()).enable_maintenance(request).await;
    let response = response.map_err(client.failure())?.into_inner();
    let is_feasible = print_plan(args, response, out)?;
    if dry_run || args.no_wait {
        return Ok(if is_feasible { Exit::Success } else { Exit::Failed });
    }
    follow(&args.node, true, client, out).await
}

/// Returns whether the request can be carried out.
fn print_plan(
    args: &Enable,
    response: EnableMaintenanceResponse,
    out: &mut Output<'_>,
) -> Result<bool, Error> {
    let EnableMaintenanceResponse { plan, already_enabled, stopped } = response;
    let plan = plan.unwrap_or_default();
    let moves: Vec<Move> = plan.moves.iter().map(Move::from).collect();
    let mut text: String = moves.iter().map(Move::text).collect();
    let fate = match args.unplaced {
        None => "fits nowhere",
        Some(Unplaced::Leave) => "to be left running",
        Some(Unplaced::Shutdown) => "to be shut down",
    };
    let mut unplaced = Vec::new();
    for guest in &plan.unplaced {
        let vmid = guest.guest.as_ref().map_or(0, |guest| guest.vmid);
        text += &format!("{vmid}: {fate}: {}\n", guest.reason);
        unplaced.push(json!({ "vmid": vmid, "reason": guest.reason }));
    }
    if !stopped.is_empty() {
        let vmids: Vec<String> = stopped.iter().map(u32::to_string).collect();
        text += &format!("stopped guests stay on the node: {}\n", vmids.join(", "));
    }
    let is_feasible = unplaced.is_empty() || args.unplaced.is_some();
    let state = match (args.dry_run, already_enabled) {
        (true, _) if is_feasible => "can be drained; nothing was changed",
        (true, _) => "cannot be drained without --unplaced; nothing was changed",
        (false, true) => "is already in maintenance",
        (false, false) => "is now in maintenance",
    };
    let document = json!({
        "event": "plan", "node": args.node, "already_enabled": already_enabled,
        "moves": moves, "unplaced": unplaced, "stopped": stopped,
    });
    out.line(&document, || format!("{text}node '{}' {state}", args.node))?;
    Ok(is_feasible)
}

async fn disable(args: &Disable, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let request =
        DisableMaintenanceRequest { node: args.node.clone(), no_return: args.no_return, wait: false };
    let response =
        MaintenanceServiceClient::new(client.channel()).disable_maintenance(client.request(request)).await;
    let was_enabled = response.map_err(client.failure())?.into_inner().was_enabled;
    let state = if was_enabled { "is no longer" } else { "is not" };
    let document = json!({ "event": "disabled", "node": args.node, "was_enabled": was_enabled });
    out.line(&document, || format!("node '{}' {state} in maintenance", args.node))?;
    if args.no_wait { Ok(Exit::Success) } else { follow(&args.node, false, client, out).await }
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
    /// The next status of a quorate node.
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
                remark("note", "the request stays in effect; see 'pvecm maintenance status'");
                return Err(client.failure()(error));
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

/// The error of a command whose moves have not all succeeded.
pub(super) fn blocked(message: String) -> Error {
    status::plain(Code::FailedPrecondition, Reason::MovesBlocked, message).into()
}

/// Waits until the node is drained, or its guests are back.
async fn follow(node: &str, enable: bool, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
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
    out.line(&json!({ "event": phase, "node": node }), || text)?;
    Ok(Exit::Success)
}

fn heading(user: &str, since: Option<&prost_types::Timestamp>, nobody: &str) -> String {
    let who = if user.is_empty() { nobody.to_owned() } else { format!("by {user}") };
    format!("{who}, {}", timestamp(since).map_or_else(|| "-".to_owned(), local))
}

async fn show(node: String, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let status = get(&node, client).await.map_err(client.failure())?;
    let guests = |guests: &[GuestProgress]| guests.iter().map(Guest::from).collect::<Vec<_>>();
    let lines = |all: &[GuestProgress]| {
        guests(all).iter().map(|guest| format!("  {}\n", guest.text())).collect::<Vec<_>>().concat()
    };
    let time = |since: Option<&prost_types::Timestamp>| timestamp(since).map(|time| time.to_string());
    let (mut text, mut nodes) = (String::new(), Vec::new());
    for one in &status.nodes {
        let NodeMaintenance { node, enabled, user, since, .. } = one;
        let (phase, change) = (phase_word(one.phase()), if *enabled { "enabled" } else { "disabled" });
        let who = heading(user, since.as_ref(), "through an older release");
        text += &format!("{node}: {phase} ({change} {who})\n{}", lines(&one.guests));
        nodes.push(json!({
            "node": node, "enabled": enabled, "phase": phase, "user": user,
            "since": time(since.as_ref()), "guests": guests(&one.guests),
        }));
    }
    if nodes.is_empty() {
        text = if node.is_empty() {
            "no node is in maintenance\n".to_owned()
        } else {
            format!("node '{node}' is not in maintenance\n")
        };
    }
    let rebalancing = status.rebalancing.as_ref().filter(|_| node.is_empty()).map(|run| {
        let state = if run.running { "rebalancing" } else { "last rebalancing" };
        let who = heading(&run.user, run.since.as_ref(), "automatically");
        text += &format!("{state} (started {who})\n{}", lines(&run.guests));
        json!({ "running": run.running, "user": run.user, "since": time(run.since.as_ref()), "guests": guests(&run.guests) })
    });
    out.answer(&json!({ "quorate": status.quorate, "nodes": nodes, "rebalancing": rebalancing }), || text)?;
    if !status.quorate && !out.is_json() {
        remark("warning", "this node has no quorum, so the status may be out of date");
    }
    Ok(Exit::Success)
}
