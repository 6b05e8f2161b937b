//! `pvecm rolling-update`: updates the nodes one at a time. clusterd runs the update; this command prints its log.

use std::{fmt::Write as _, time::Duration};

use clap::{Subcommand, ValueEnum};
use quorate_daemon::status;
use quorate_proto::cluster::v1::{
    CancelRollingUpdateRequest, GetRollingUpdateRequest, GetRollingUpdateResponse, NodeUpdatePlan,
    PauseRollingUpdateRequest, PlanRollingUpdateRequest, PlanRollingUpdateResponse, RebootPolicy,
    ResumeRollingUpdateRequest, RollingUpdate, RollingUpdateLogLine, RollingUpdateOptions,
    RollingUpdateState as State, StartRollingUpdateRequest, update_service_client::UpdateServiceClient,
};
use quorate_types::Reason;
use serde::Serialize;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};
use tonic::Code;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, columns, printable, remark},
    time::{local, parse_duration, timestamp},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to keep reconnecting while this node's daemons restart, unless `--timeout` is given.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const STILL_RUNNING: &str =
    "the update continues; 'pvecm rolling-update status --follow' shows it on any node";

/// Update the nodes one at a time, while the guests keep running.
///
/// For each node in turn, the cluster checks health, quorum and capacity, moves the node's guests away, runs the
/// update_command in its /etc/quorate/node.toml, reboots it if needed, waits until it is healthy and in sync, and brings
/// its guests back. The update stops at the first failure. It continues if this command is interrupted or its node reboots.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm rolling-update start --dry-run    show the plan and any obstacles
  pvecm rolling-update start
  pvecm rolling-update status --follow    on any node
  pvecm rolling-update resume             after a pause or a failure")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Start an update and follow it
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update start --dry-run    exits with 2 if there are obstacles
  pvecm rolling-update start --nodes hp2,hp1 --reboot always")]
    Start(Start),
    /// Show the current or last update
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update status             exits with 2 if the update has failed
  pvecm rolling-update status --follow")]
    Status {
        /// Print its log, until it ends, fails or pauses
        #[arg(long)]
        follow: bool,
    },
    /// Pause the update before its next step
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update pause")]
    Pause,
    /// Continue a paused update, or retry the step that failed, and follow it
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update resume")]
    Resume(Detach),
    /// End the update once its current node is back in service; a failed update ends at once
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update cancel")]
    Cancel(Detach),
}

#[derive(Debug, clap::Args)]
struct Detach {
    /// Return at once instead of following the update
    #[arg(long)]
    detach: bool,
}

#[derive(Debug, clap::Args)]
struct Start {
    /// Nodes to update, in this order [default: all by name, this node last]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    nodes: Vec<String>,
    /// When to reboot a node [default: update_reboot in its node.toml]
    #[arg(long, value_name = "WHEN")]
    reboot: Option<Reboot>,
    /// How long a node may be unreachable or unhealthy before the update fails [default: 20m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    node_timeout: Option<Duration>,
    /// Shut down guests that fit on no other node, and start them again afterwards
    #[arg(long)]
    shutdown_unplaced: bool,
    /// Show the order, each node's command and migrations, and any obstacles, without changing anything
    #[arg(long, conflicts_with = "detach")]
    dry_run: bool,
    #[command(flatten)]
    wait: Detach,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Reboot {
    /// If /run/reboot-required exists after the update command, or a kernel was installed
    IfNeeded,
    /// After every update command
    Always,
    /// Not even if the system asks for it
    Never,
}

impl Args {
    /// The command as the user knows it.
    pub(super) const fn name(&self) -> &'static str {
        match self.action {
            Action::Start(_) => "pvecm rolling-update start",
            Action::Status { .. } => "pvecm rolling-update status",
            Action::Pause => "pvecm rolling-update pause",
            Action::Resume(_) => "pvecm rolling-update resume",
            Action::Cancel(_) => "pvecm rolling-update cancel",
        }
    }

    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self.action, Action::Status { .. } | Action::Start(Start { dry_run: true, .. }))
    }
}

impl Start {
    fn options(&self) -> RollingUpdateOptions {
        let reboot = match self.reboot {
            None => RebootPolicy::Unspecified,
            Some(Reboot::IfNeeded) => RebootPolicy::IfNeeded,
            Some(Reboot::Always) => RebootPolicy::Always,
            Some(Reboot::Never) => RebootPolicy::Never,
        };
        let seconds = |timeout: Duration| i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX);
        RollingUpdateOptions {
            nodes: self.nodes.clone(),
            reboot: reboot.into(),
            node_timeout: self
                .node_timeout
                .map(|it| prost_types::Duration { seconds: seconds(it), nanos: 0 }),
            shutdown_unplaced: self.shutdown_unplaced,
        }
    }
}

/// An update, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Update {
    id: String,
    state: String,
    user: String,
    started: Option<String>,
    upid: String,
    nodes: Vec<Node>,
    waiting_for: String,
    failure: String,
}

#[derive(Debug, Serialize)]
struct Node {
    name: String,
    step: String,
    rebooted: bool,
}

/// A line of the log, or the state at which following it ended: one document per line.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event<'a> {
    Log { sequence: u64, text: &'a str, output: bool, warning: bool },
    Ended { update: Update },
}

/// A plan, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Plan {
    ready: bool,
    nodes: Vec<NodePlan>,
    obstacles: Vec<String>,
}

#[derive(Debug, Serialize)]
struct NodePlan {
    node: String,
    command: Option<String>,
    reboot: Option<String>,
    in_maintenance: bool,
    moves: Vec<Move>,
    shutdowns: Vec<u32>,
    obstacles: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Move {
    vmid: u32,
    target: String,
}

/// `if-needed` for `REBOOT_POLICY_IF_NEEDED`.
fn word(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', "-")
}

impl From<&RollingUpdate> for Update {
    fn from(update: &RollingUpdate) -> Self {
        let nodes = update.nodes.iter().map(|node| Node {
            name: node.name.clone(),
            step: word(node.step().as_str_name(), "UPDATE_STEP_"),
            rebooted: node.rebooted,
        });
        Self {
            id: update.id.clone(),
            state: word(update.state().as_str_name(), "ROLLING_UPDATE_STATE_"),
            user: update.user.clone(),
            started: timestamp(update.start_time.as_ref()).map(|time| time.to_string()),
            upid: update.upid.clone(),
            nodes: nodes.collect(),
            waiting_for: update.waiting_for.clone(),
            failure: update.failure.clone(),
        }
    }
}

impl From<PlanRollingUpdateResponse> for Plan {
    fn from(PlanRollingUpdateResponse { nodes, obstacles }: PlanRollingUpdateResponse) -> Self {
        let ready = obstacles.is_empty() && nodes.iter().all(|node| node.obstacles.is_empty());
        let node = |plan: NodeUpdatePlan| NodePlan {
            reboot: (plan.reboot() != RebootPolicy::Unspecified)
                .then(|| word(plan.reboot().as_str_name(), "REBOOT_POLICY_")),
            node: plan.node,
            command: plan.has_command.then_some(plan.command),
            in_maintenance: plan.in_maintenance,
            moves: plan.moves.into_iter().map(|one| Move { vmid: one.vmid, target: one.target }).collect(),
            shutdowns: plan.shutdowns,
            obstacles: plan.obstacles,
        };
        Self { ready, nodes: nodes.into_iter().map(node).collect(), obstacles }
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let mut service = UpdateServiceClient::new(client.channel());
    let is_cancel = matches!(args.action, Action::Cancel(_));
    // The update, and the log line after which to follow it.
    let (update, after) = match args.action {
        Action::Start(start) if start.dry_run => {
            let request = client.request(PlanRollingUpdateRequest { options: Some(start.options()) });
            let plan = Plan::from(
                service.plan_rolling_update(request).await.map_err(client.failure())?.into_inner(),
            );
            out.answer(&plan, || plan_text(&plan))?;
            return Ok(if plan.ready { Exit::Success } else { Exit::Unfit });
        }
        Action::Start(start) => {
            let request = client.request(StartRollingUpdateRequest { options: Some(start.options()) });
            let response =
                service.start_rolling_update(request).await.map_err(client.failure())?.into_inner();
            (response.update, (!start.wait.detach).then_some(0))
        }
        Action::Status { follow } => {
            let response = get(client, u64::MAX).await?;
            (response.update, follow.then_some(0))
        }
        Action::Pause => {
            let response = service.pause_rolling_update(client.request(PauseRollingUpdateRequest {})).await;
            (response.map_err(client.failure())?.into_inner().update, None)
        }
        Action::Resume(Detach { detach }) => {
            let response = service.resume_rolling_update(client.request(ResumeRollingUpdateRequest {})).await;
            let response = response.map_err(client.failure())?.into_inner();
            (response.update, (!detach).then_some(response.log_after))
        }
        Action::Cancel(Detach { detach }) => {
            let response = service.cancel_rolling_update(client.request(CancelRollingUpdateRequest {})).await;
            let response = response.map_err(client.failure())?.into_inner();
            (response.update, (!detach).then_some(response.log_after))
        }
    };
    let (Some(update), Some(after)) = (&update, after) else {
        let text = || {
            update.as_ref().map_or_else(|| "No rolling update has been started.\n".to_owned(), status_text)
        };
        out.answer(&update.as_ref().map(Update::from), text)?;
        return Ok(if update.is_some_and(|it| it.state() == State::Failed) {
            Exit::Unfit
        } else {
            Exit::Success
        });
    };
    let mut interrupts = signal(SignalKind::interrupt()).map_err(|error| Error::Start(error.into()))?;
    let ended = tokio::select! {
        ended = follow(client, &update.id, after, out) => ended?,
        _ = interrupts.recv() => {
            remark("note", STILL_RUNNING);
            return Ok(Exit::Failed);
        }
    };
    if out.is_json() {
        out.line(&Event::Ended { update: Update::from(&ended) }, String::new)?;
    }
    match ended.state() {
        State::Failed => Err(status::plain(Code::Aborted, Reason::UpdateFailed, ended.failure).into()),
        State::Cancelled if !is_cancel => {
            Err(status::plain(Code::Cancelled, Reason::TaskCancelled, "the rolling update was cancelled")
                .into())
        }
        State::Paused => {
            remark("note", "'pvecm rolling-update resume' continues the update");
            Ok(Exit::Unfit)
        }
        _ => Ok(Exit::Success),
    }
}

async fn get(client: &Client, log_after: u64) -> Result<GetRollingUpdateResponse, Error> {
    let request = client.with_new_deadline().request(GetRollingUpdateRequest { log_after });
    let response = UpdateServiceClient::new(client.channel()).get_rolling_update(request).await;
    Ok(response.map_err(client.failure())?.into_inner())
}

/// Prints the log until the nodes no longer work on the update. Outlasts a restart of this node's daemons.
async fn follow(
    client: &Client,
    id: &str,
    mut after: u64,
    out: &mut Output<'_>,
) -> Result<RollingUpdate, Error> {
    let mut broken_since = None;
    loop {
        match get(client, after).await {
            Ok(GetRollingUpdateResponse { update: Some(update), log }) if update.id == id => {
                broken_since = None;
                for &RollingUpdateLogLine { sequence, ref text, output, warning } in &log {
                    let prefix = if warning { "warning: " } else { "" };
                    out.line(&Event::Log { sequence, text, output, warning }, || format!("{prefix}{text}"))?;
                    after = sequence;
                }
                if matches!(
                    update.state(),
                    State::Paused | State::Failed | State::Cancelled | State::Succeeded
                ) {
                    return Ok(update);
                }
            }
            Ok(_) => {
                return Err(Error::Incomplete("following the update, whose state was replaced or deleted,"));
            }
            Err(Error::Call(status)) if status.code() == Code::FailedPrecondition => {
                return Err(Error::Call(status));
            }
            Err(error) => {
                let since = broken_since.get_or_insert_with(|| {
                    remark("note", "lost the connection to this node's daemons; reconnecting");
                    Instant::now()
                });
                if since.elapsed() >= client.timeout_or(RECONNECT_TIMEOUT) {
                    remark("note", STILL_RUNNING);
                    return Err(error);
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn status_text(update: &RollingUpdate) -> String {
    let started = timestamp(update.start_time.as_ref()).map(local).unwrap_or_default();
    let Update { state, user, upid, nodes, waiting_for, failure, .. } = update.into();
    let facts = [
        ("State:", state),
        ("Started:", format!("{started} by {user}")),
        ("Task:", upid),
        ("Waiting:", waiting_for),
        ("Failure:", failure),
    ];
    let mut text = String::new();
    for (name, value) in facts.iter().filter(|(_, value)| !value.is_empty()) {
        let _ = writeln!(text, "{name:<9}{value}");
    }
    let row = |node: Node| vec![node.name, node.step, if node.rebooted { "yes" } else { "no" }.to_owned()];
    let header = ["NODE", "STEP", "REBOOTED"].map(str::to_owned).to_vec();
    format!(
        "{text}\n{}",
        columns(&std::iter::once(header).chain(nodes.into_iter().map(row)).collect::<Vec<_>>())
    )
}

fn plan_text(plan: &Plan) -> String {
    let mut text = String::new();
    for (number, node) in (1..).zip(&plan.nodes) {
        let _ = writeln!(
            text,
            "{number}. {}{}",
            node.node,
            if node.in_maintenance { " (stays in maintenance)" } else { "" }
        );
        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "   {name:<10}{value}");
        };
        line("command:", &printable(node.command.as_deref().unwrap_or("-")));
        line("reboot:", node.reboot.as_deref().unwrap_or("-"));
        for Move { vmid, target } in &node.moves {
            line("move:", &format!("guest {vmid} to {target}"));
        }
        for vmid in &node.shutdowns {
            line("stop:", &format!("guest {vmid}, which fits on no other node"));
        }
        for obstacle in &node.obstacles {
            line("obstacle:", obstacle);
        }
    }
    for obstacle in &plan.obstacles {
        let _ = writeln!(text, "obstacle: {obstacle}");
    }
    let verdict = if plan.ready { "The update can start." } else { "The update cannot start." };
    format!("{text}\n{verdict} Nothing was changed.\n")
}
