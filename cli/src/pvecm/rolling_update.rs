//! `pvecm rolling-update`: updates the nodes one at a time. clusterd runs the update; this command prints its log.

mod package;
mod report;

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};
use quorate_daemon::status;
use quorate_proto::cluster::v1::{
    CancelRollingUpdateRequest, GetRollingUpdateRequest, GetRollingUpdateResponse, PauseRollingUpdateRequest,
    PlanRollingUpdateRequest, RebootPolicy, ResumeRollingUpdateRequest, RollingUpdate, RollingUpdateLogLine,
    RollingUpdateOptions, RollingUpdateState as State, StartRollingUpdateRequest,
    update_service_client::UpdateServiceClient,
};
use quorate_types::Reason;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};
use tonic::Code;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, note},
    time::parse_duration,
};
use package::Package;
use report::{Event, Plan, Update, plan_text, status_text};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to keep reconnecting while this node's daemons restart, unless `--timeout` is given.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const STILL_RUNNING: &str =
    "the update continues; 'pvecm rolling-update status --follow' shows it on any node";

/// Update the nodes one at a time, while the guests keep running.
///
/// For each node in turn, the cluster checks health, quorum and capacity, moves the node's guests away, installs its
/// updates, reboots it if needed, waits until it is healthy and in sync, and brings its guests back. A node installs with apt,
/// unless its /etc/quorate/node.toml has an update_command. The update stops at the first failure. It continues if this
/// command is interrupted or its node reboots.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm rolling-update start --dry-run    show the plan and any obstacles
  pvecm rolling-update start
  pvecm rolling-update status --follow    on any node
  pvecm rolling-update resume             after a pause or a failure")]
pub(crate) enum Action {
    /// Start an update and follow it
    #[command(after_long_help = "\
Examples:
  pvecm rolling-update start --dry-run    exits with 2 if there are obstacles
  pvecm rolling-update start --nodes hp2,hp1 --reboot always
  pvecm rolling-update start --package ./quorate_amd64.deb")]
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
pub(crate) struct Detach {
    /// Return at once instead of following the update
    #[arg(long)]
    detach: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Start {
    /// Nodes to update, in this order [default: all by name, this node last]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Copy this Debian package to the nodes and install it, instead of the updates from apt's repositories
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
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
    /// Not even if a reboot is required
    Never,
}

impl Action {
    /// Whether the command may modify the cluster.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(self, Self::Status { .. } | Self::Start(Start { dry_run: true, .. }))
    }
}

impl Start {
    fn options(&self, package: Option<Package>) -> RollingUpdateOptions {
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
            package: package.map(|package| package.message),
        }
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service = UpdateServiceClient::new(client.channel());
    let is_cancel = matches!(action, Action::Cancel(_));
    // The update, and the log line after which to follow it.
    let (update, after) = match action {
        Action::Start(start) if start.dry_run => {
            let options = Some(start.options(start.package.as_deref().map(Package::open).transpose()?));
            let request = client.storage_request(PlanRollingUpdateRequest { options });
            let plan = Plan::from(service.plan_rolling_update(request).await?.into_inner());
            out.answer(&plan, || plan_text(&plan))?;
            return Exit::Unfit.unless(plan.ready);
        }
        Action::Start(start) => {
            let package = start.package.as_deref().map(Package::open).transpose()?;
            if let Some(package) = &package {
                package.upload(client).await?;
            }
            let request =
                client.storage_request(StartRollingUpdateRequest { options: Some(start.options(package)) });
            let response = service.start_rolling_update(request).await?.into_inner();
            (response.update, (!start.wait.detach).then_some(0))
        }
        Action::Status { follow } => {
            let response =
                if follow { get_or_reconnect(client, u64::MAX).await } else { get(client, u64::MAX).await }?;
            (response.update, follow.then_some(0))
        }
        Action::Pause => {
            let response = service.pause_rolling_update(client.request(PauseRollingUpdateRequest {})).await;
            (response?.into_inner().update, None)
        }
        Action::Resume(Detach { detach }) => {
            let response = service.resume_rolling_update(client.request(ResumeRollingUpdateRequest {})).await;
            let response = response?.into_inner();
            (response.update, (!detach).then_some(response.log_after))
        }
        Action::Cancel(Detach { detach }) => {
            let response = service.cancel_rolling_update(client.request(CancelRollingUpdateRequest {})).await;
            let response = response?.into_inner();
            (response.update, (!detach).then_some(response.log_after))
        }
    };
    let (Some(update), Some(after)) = (&update, after) else {
        let text = || {
            update.as_ref().map_or_else(|| "No rolling update has been started.\n".to_owned(), status_text)
        };
        out.answer(&update.as_ref().map(Update::from), text)?;
        return Exit::Unfit.unless(update.is_none_or(|it| it.state() != State::Failed));
    };
    let mut interrupts = signal(SignalKind::interrupt()).map_err(|error| Error::Start(error.into()))?;
    let ended = tokio::select! {
        ended = follow(client, &update.id, after, out) => ended?,
        _ = interrupts.recv() => {
            note(STILL_RUNNING);
            return Err(Error::Reported(Exit::Failed));
        }
    };
    if out.is_json() {
        out.line(&Event::Ended { update: &Update::from(&ended) }, String::new)?;
    }
    match ended.state() {
        State::Failed => Err(status::plain(Code::Aborted, Reason::UpdateFailed, ended.failure).into()),
        State::Cancelled if !is_cancel => {
            Err(status::plain(Code::Cancelled, Reason::TaskCancelled, "the rolling update was cancelled")
                .into())
        }
        State::Paused => {
            note("'pvecm rolling-update resume' continues the update");
            Err(Error::Reported(Exit::Unfit))
        }
        _ => Ok(()),
    }
}

async fn get(client: &Client, log_after: u64) -> Result<GetRollingUpdateResponse, Error> {
    let request = client.with_new_deadline().request(GetRollingUpdateRequest { log_after });
    Ok(UpdateServiceClient::new(client.channel()).get_rolling_update(request).await?.into_inner())
}

/// Like [`get`], but waits while the update restarts this node's daemons.
async fn get_or_reconnect(client: &Client, log_after: u64) -> Result<GetRollingUpdateResponse, Error> {
    use Code::{FailedPrecondition, PermissionDenied, Unauthenticated, Unimplemented};
    let mut broken_since = None;
    loop {
        let error = match get(client, log_after).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if let Error::Call(status) = &error
            && matches!(
                status.code(),
                FailedPrecondition | PermissionDenied | Unauthenticated | Unimplemented
            )
        {
            return Err(error);
        }
        let since = broken_since.get_or_insert_with(|| {
            note("this node's daemons do not respond; reconnecting");
            Instant::now()
        });
        if since.elapsed() >= client.timeout_or(RECONNECT_TIMEOUT) {
            note(STILL_RUNNING);
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints the log until the update ends, fails or pauses.
async fn follow(
    client: &Client,
    id: &str,
    mut after: u64,
    out: &mut Output<'_>,
) -> Result<RollingUpdate, Error> {
    loop {
        let response = get_or_reconnect(client, after).await?;
        let Some(update) = response.update.filter(|update| update.id == id) else {
            return Err(Error::Incomplete("following the update, whose state was replaced or deleted,"));
        };
        for &RollingUpdateLogLine { sequence, ref text, output, warning } in &response.log {
            let prefix = if warning { "warning: " } else { "" };
            out.line(&Event::Log { sequence, text, output, warning }, || format!("{prefix}{text}"))?;
            after = sequence;
        }
        if matches!(update.state(), State::Paused | State::Failed | State::Cancelled | State::Succeeded) {
            return Ok(update);
        }
        sleep(POLL_INTERVAL).await;
    }
}
