//! `qm start`, `shutdown`, `stop`, `reboot`, `reset`, `wait`, `monitor`, `sendkey`.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_formats::guest::start_timeout;
use quorate_proto::guest::v1::{self as api, GuestState, GuestType, monitor_request::Command};
use serde_json::json;
use tonic::Request;

use super::list::GuestSummary;
use crate::{client::Client, error::Error, exit::Exit, ha, output::Output};

/// Time for the start of a small VM.
const START: Duration = Duration::from_secs(60);
/// Time that a machine has to switch itself off.
const SHUTDOWN: Duration = Duration::from_secs(60);
/// More than that for the answer.
const ANSWER: Duration = Duration::from_secs(20);
/// Timeout of a stop, which may first have to find out that a storage hangs.
const STOP: Duration = Duration::from_secs(60);
const MACHINE: i32 = GuestType::VirtualMachine as i32;

/// Start a VM.
///
/// Requires quorum and the VM's lease, which ensures that it runs on only one node. QEMU may take 1 s per GiB, at least 30 s,
/// and longer with passthrough or huge pages; --timeout extends that.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// VM ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
    /// Start with the CPUs paused; continue with `qm monitor ID cont`
    #[arg(long)]
    paused: bool,
    /// Confirm that NODE is powered off, and recover its VM on this node
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    node_is_off: String,
}

/// Shut down a VM and wait until it has stopped (--timeout, default 1m).
#[derive(Debug, clap::Args)]
pub(crate) struct ShutdownArgs {
    /// VM ID
    vmid: u32,
    /// Stop the VM forcibly when the timeout expires
    #[arg(long = "forceStop", alias = "force-stop")]
    force_stop: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Stop a VM immediately, like a power cut. Works without quorum.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// VM ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Shut down a VM (--timeout, default 1m) and start it again with its pending changes.
#[derive(Debug, clap::Args)]
pub(crate) struct RebootArgs {
    /// VM ID
    vmid: u32,
}

/// Press a key or a key combination in a VM.
#[derive(Debug, clap::Args)]
pub(crate) struct SendkeyArgs {
    /// VM ID
    vmid: u32,
    /// QEMU's key names, joined by '-', such as ctrl-alt-delete
    key: String,
}

/// Reset a VM, like pressing its reset button.
#[derive(Debug, clap::Args)]
pub(crate) struct ResetArgs {
    /// VM ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Suspend a VM: pause its CPUs and keep its memory.
#[derive(Debug, clap::Args)]
pub(crate) struct SuspendArgs {
    /// VM ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Resume a suspended VM.
#[derive(Debug, clap::Args)]
pub(crate) struct ResumeArgs {
    /// VM ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Wait until a VM has stopped (--timeout, default: no limit).
#[derive(Debug, clap::Args)]
pub(crate) struct WaitArgs {
    /// VM ID
    vmid: u32,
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

/// How long to wait for a VM's start. If its configuration is unavailable, the start reports why.
async fn start_deadline(vmid: u32, client: &Client) -> Duration {
    let request = client.request(api::GetConfigRequest { vmid, ..Default::default() });
    let config = client.guests().get_config(request).await;
    config.map_or(START, |config| START + start_timeout::extra_for_file(&config.get_ref().text))
}

pub(super) async fn start(args: StartArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let StartArgs { vmid, skiplock: skip_lock, paused, node_is_off } = args;
    let message = api::StartRequest {
        vmid,
        skip_lock,
        paused,
        node_is_off,
        timeout_ms: client.timeout().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX),
        for_ha: false,
        r#type: MACHINE,
        ..Default::default()
    };
    let limit = match client.timeout() {
        Some(limit) => limit,
        None => start_deadline(vmid, client).await,
    };
    send_start(message, limit, client, out).await
}

/// Starts a VM or a container.
pub(crate) async fn send_start(
    request: api::StartRequest,
    limit: Duration,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let (vmid, request) = (request.vmid, api::StartRequest { queue_for_ha: true, ..request });
    let response = client.guests().start(deadline(request, limit)).await;
    if let Some(response) =
        ha::unless_queued(response, |it| it.queued_for_ha, vmid, "started", client).await?
    {
        super::config::warn(&response.warnings);
        out.answer(
            &GuestSummary::from(response.status.ok_or(Error::Incomplete("the status request"))?),
            String::new,
        )?;
    }
    Ok(Exit::Success)
}

pub(super) async fn shutdown(
    args: &ShutdownArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let within = client.timeout_or(SHUTDOWN);
    let timeout_ms = within.as_millis().try_into().unwrap_or(u64::MAX);
    let (vmid, force_stop, skip_lock) = (args.vmid, args.force_stop, args.skiplock);
    let message = api::ShutdownRequest {
        vmid,
        timeout_ms,
        force_stop,
        skip_lock,
        for_ha: false,
        r#type: MACHINE,
        ..Default::default()
    };
    send_shutdown(message, within + ANSWER, client, out).await
}

/// Shuts a VM or a container down.
pub(crate) async fn send_shutdown(
    request: api::ShutdownRequest,
    limit: Duration,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let (vmid, request) = (request.vmid, api::ShutdownRequest { queue_for_ha: true, ..request });
    let response = client.guests().shutdown(deadline(request, limit)).await;
    if let Some(response) =
        ha::unless_queued(response, |it| it.queued_for_ha, vmid, "stopped", client).await?
    {
        out.answer(&json!({ "forced": response.forced }), String::new)?;
    }
    Ok(Exit::Success)
}

pub(super) async fn stop(args: &StopArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let (vmid, skip_lock) = (args.vmid, args.skiplock);
    let message = api::StopRequest { vmid, skip_lock, for_ha: false, r#type: MACHINE, ..Default::default() };
    send_stop(message, client.timeout_or(STOP), client, out).await
}

/// Stops a VM or a container.
pub(crate) async fn send_stop(
    request: api::StopRequest,
    limit: Duration,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let (vmid, request) = (request.vmid, api::StopRequest { queue_for_ha: true, ..request });
    let response = client.guests().stop(deadline(request, limit)).await;
    if let Some(response) =
        ha::unless_queued(response, |it| it.queued_for_ha, vmid, "stopped", client).await?
    {
        out.answer(&json!({ "was_running": response.was_running }), String::new)?;
    }
    Ok(Exit::Success)
}

pub(super) async fn reboot(args: &RebootArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let within = client.timeout_or(SHUTDOWN);
    let timeout_ms = within.as_millis().try_into().unwrap_or(u64::MAX);
    let request = deadline(
        api::RebootRequest { vmid: args.vmid, timeout_ms, ..Default::default() },
        within + start_deadline(args.vmid, client).await,
    );
    let warnings = client.guests().reboot(request).await.map_err(client.failure())?.into_inner().warnings;
    super::config::warn(&warnings);
    out.answer(&json!({ "warnings": warnings }), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn sendkey(
    args: &SendkeyArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let keys: Vec<_> = args.key.split('-').map(|key| json!({ "type": "qcode", "data": key })).collect();
    let command = Command::Qmp(json!({ "execute": "send-key", "arguments": { "keys": keys } }).to_string());
    let request = client.request(api::MonitorRequest { vmid: args.vmid, command: Some(command) });
    client.guests().monitor(request).await.map_err(client.failure())?;
    out.answer(&json!({}), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn reset(args: &ResetArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let request = client.request(api::ResetRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().reset(request).await.map_err(client.failure())?;
    out.answer(&json!({}), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn suspend(
    args: &SuspendArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let request = client.request(api::SuspendGuestRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().suspend_guest(request).await.map_err(client.failure())?;
    out.answer(&json!({}), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn resume(args: &ResumeArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let request = client.request(api::ResumeGuestRequest { vmid: args.vmid, skip_lock: args.skiplock });
    client.guests().resume_guest(request).await.map_err(client.failure())?;
    out.answer(&json!({}), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn wait(args: &WaitArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let off = async {
        // A machine that this node has not is refused here, not waited for.
        let first = client.request(api::GetStatusRequest { vmid: args.vmid, r#type: MACHINE });
        client.guests().get_status(first).await.map_err(client.failure())?;
        let watch = Request::new(api::WatchRequest { vmid: args.vmid });
        let mut states = client.guests().watch(watch).await.map_err(client.failure())?.into_inner();
        while let Some(answer) = states.message().await.map_err(client.failure())? {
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
    out.answer(&json!({}), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn monitor(
    args: &MonitorArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let text = args.command.join(" ");
    let command = if args.qmp { Command::Qmp(text) } else { Command::Human(text) };
    let request = client.request(api::MonitorRequest { vmid: args.vmid, command: Some(command) });
    let output = client.guests().monitor(request).await.map_err(client.failure())?.into_inner().output;
    let output = output.replace("\r\n", "\n");
    out.answer(&json!({ "output": output }), || {
        if output.ends_with('\n') || output.is_empty() { output.clone() } else { format!("{output}\n") }
    })?;
    Ok(Exit::Success)
}
