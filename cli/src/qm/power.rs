//! `start`, `shutdown`, `stop` and `reboot` of `qm` and `pct`; `qm reset`, `suspend`, `resume`, `wait`, `monitor` and `sendkey`.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_formats::guest::start_timeout;
use quorate_proto::guest::v1::{self as api, GuestState, GuestType, monitor_request::Command};
use serde_json::json;
use tonic::Request;

use super::{
    list::GuestSummary,
    shared::{CONTAINER, Guest, LockableGuest, MACHINE},
};
use crate::{
    client::Client,
    error::Error,
    ha,
    output::{Output, warn_all},
    time::millis,
};

/// Time for the start of a small VM.
const START: Duration = Duration::from_secs(60);
/// Time that a machine has to switch itself off.
const SHUTDOWN: Duration = Duration::from_secs(60);
/// A stop waits for the hookscript of a start that is under way, and then runs two phases of its own.
const HOOKS_SECONDS: u64 = start_timeout::PRE_START_HOOK.as_secs() + 2 * start_timeout::HOOK.as_secs();
/// The further time for the response.
const ANSWER: Duration = Duration::from_secs(20 + HOOKS_SECONDS);
/// Timeout of a stop, which may first have to find out that a storage hangs.
const STOP: Duration = Duration::from_secs(60 + HOOKS_SECONDS);
/// Time for the start of a container. After a crash, multiple mount protection delays the mount of each volume.
const CONTAINER_START: Duration = Duration::from_secs(180);

#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Guest ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
    /// Confirm that NODE is powered off, and recover its guest on this node
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    node_is_off: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ShutdownArgs {
    /// Guest ID
    vmid: u32,
    /// Stop the guest forcibly when the timeout expires
    #[arg(long = "forceStop", alias = "force-stop")]
    force_stop: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Press a key or a key combination in a VM.
#[derive(Debug, clap::Args)]
pub(crate) struct SendkeyArgs {
    /// VM ID
    vmid: u32,
    /// QEMU's key names, joined by '-', such as ctrl-alt-delete
    key: String,
}

/// Send a command to a VM's QEMU monitor and print the response.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm monitor 100 info status
  qm monitor 100 --qmp '{\"execute\": \"query-block\"}'")]
pub(crate) struct MonitorArgs {
    /// VM ID
    vmid: u32,
    /// Treat the command as QMP (JSON)
    #[arg(long)]
    qmp: bool,
    /// Monitor command
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// How long to wait for a guest's start. If its configuration is unavailable, the start reports why.
async fn start_deadline(kind: GuestType, vmid: u32, client: &Client) -> Duration {
    let least = if kind == CONTAINER { CONTAINER_START } else { START };
    let request = client.request(api::GetConfigRequest { vmid, ..Default::default() });
    let config = client.guests().get_config(request).await;
    config.map_or(least, |config| least + start_timeout::extra_for_file(&config.get_ref().text))
}

pub(crate) async fn start(
    kind: GuestType,
    args: StartArgs,
    paused: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let StartArgs { vmid, skiplock: skip_lock, node_is_off } = args;
    let request = api::StartRequest {
        vmid,
        skip_lock,
        paused,
        node_is_off,
        timeout_ms: client.timeout().filter(|_| kind == MACHINE).map_or(0, millis),
        r#type: kind.into(),
        queue_for_ha: true,
        ..Default::default()
    };
    let limit = match client.timeout() {
        Some(limit) => limit,
        None => start_deadline(kind, vmid, client).await,
    };
    let response = client.guests().start(deadline(request, limit)).await;
    let response = ha::unless_queued(response, |it| it.queued_for_ha, vmid, "started", client).await?;
    let Some(response) = response else { return Ok(()) };
    warn_all(&response.warnings);
    out.answer(&GuestSummary::required(response.status)?, String::new)
}

pub(crate) async fn shutdown(
    kind: GuestType,
    args: &ShutdownArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (vmid, within) = (args.vmid, client.timeout_or(SHUTDOWN));
    let request = api::ShutdownRequest {
        vmid,
        timeout_ms: millis(within),
        force_stop: args.force_stop,
        skip_lock: args.skiplock,
        r#type: kind.into(),
        queue_for_ha: true,
        ..Default::default()
    };
    let response = client.guests().shutdown(deadline(request, within + ANSWER)).await;
    let response = ha::unless_queued(response, |it| it.queued_for_ha, vmid, "stopped", client).await?;
    response.map_or(Ok(()), |it| out.answer(&json!({ "forced": it.forced }), String::new))
}

pub(crate) async fn stop(
    kind: GuestType,
    args: &LockableGuest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (vmid, skip_lock) = (args.vmid, args.skiplock);
    let request =
        api::StopRequest { vmid, skip_lock, r#type: kind.into(), queue_for_ha: true, ..Default::default() };
    let response = client.guests().stop(client.slow_request(request, STOP)).await;
    let response = ha::unless_queued(response, |it| it.queued_for_ha, vmid, "stopped", client).await?;
    response.map_or(Ok(()), |it| out.answer(&json!({ "was_running": it.was_running }), String::new))
}

pub(crate) async fn reboot(
    kind: GuestType,
    vmid: u32,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let within = client.timeout_or(SHUTDOWN);
    let request = api::RebootRequest { vmid, timeout_ms: millis(within), r#type: kind.into() };
    let request = deadline(request, within + start_deadline(kind, vmid, client).await);
    let warnings = client.guests().reboot(request).await?.into_inner().warnings;
    warn_all(&warnings);
    out.answer(&json!({ "warnings": warnings }), String::new)
}

pub(super) async fn sendkey(args: &SendkeyArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let keys: Vec<_> = args.key.split('-').map(|key| json!({ "type": "qcode", "data": key })).collect();
    let command = Command::Qmp(json!({ "execute": "send-key", "arguments": { "keys": keys } }).to_string());
    let request = client.request(api::MonitorRequest { vmid: args.vmid, command: Some(command) });
    client.guests().monitor(request).await?;
    out.done()
}

pub(super) async fn reset(args: &LockableGuest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::ResetRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().reset(request).await?;
    out.done()
}

pub(super) async fn suspend(
    args: &LockableGuest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(api::SuspendGuestRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().suspend_guest(request).await?;
    out.done()
}

pub(super) async fn resume(args: &LockableGuest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(api::ResumeGuestRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().resume_guest(request).await?;
    out.done()
}

pub(super) async fn wait(args: &Guest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let off = async {
        // A machine that this node has not is refused here, not waited for.
        let first = client.request(api::GetStatusRequest { vmid: args.vmid, r#type: MACHINE.into() });
        client.guests().get_status(first).await?;
        let watch = Request::new(api::WatchRequest { vmid: args.vmid });
        let mut states = client.guests().watch(watch).await?.into_inner();
        while let Some(answer) = states.message().await? {
            let is_off = |status: &api::GuestStatus| {
                matches!(status.state(), GuestState::Stopped | GuestState::Unspecified)
            };
            if answer.status.as_ref().is_some_and(is_off) {
                return Ok(());
            }
        }
        Err(Error::Incomplete("watching the VM"))
    };
    match client.timeout() {
        Some(timeout) => tokio::time::timeout(timeout, off)
            .await
            .unwrap_or(Err(Error::Incomplete("waiting for the VM to stop")))?,
        None => off.await?,
    }
    out.done()
}

pub(super) async fn monitor(args: &MonitorArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let text = args.command.join(" ");
    let command = if args.qmp { Command::Qmp(text) } else { Command::Human(text) };
    let request = client.request(api::MonitorRequest { vmid: args.vmid, command: Some(command) });
    let output = client.guests().monitor(request).await?.into_inner().output;
    let output = output.replace("\r\n", "\n");
    out.answer(&json!({ "output": output }), || {
        if output.ends_with('\n') || output.is_empty() { output.clone() } else { format!("{output}\n") }
    })
}
