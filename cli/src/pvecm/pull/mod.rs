//! `pvecm pull`: moves guests in from a Proxmox VE or ESXi host.

mod check;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::{Duration, Instant},
};

use quorate_daemon::status::has_reason;
use quorate_proto::guest::v1::{
    self as api, TaskEvent, pull_service_client::PullServiceClient, task_event::Event,
};
use quorate_types::Reason;
use serde_json::json;
use tonic::{Code, Status};

use super::cfg::merge;
use crate::{
    archive::follow::{print_message, tell},
    ask::confirm,
    client::Client,
    error::Error,
    output::{Output, printable, warn},
};

/// How long the command waits for this node's daemons after they have gone away during a pull.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// Move guests in from a Proxmox VE or ESXi host, over SSH.
///
/// Each guest is copied while it runs, shut down, completed and started here. The source can then no longer start it, and keeps
/// all its disks. Root on this node must be able to log in there with a key, and must know the host key.
///
/// A pull continues after Ctrl-C, a broken connection or a crash. Repeat the command to follow it or to resume it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm pull root@pve1 --check            list each guest's obstacles
  pvecm pull root@pve1 --config           bring storages, users and firewall rules
  pvecm pull root@pve1 100 101            move two guests
  pvecm pull root@pve1 100 --undo         give the original back")]
pub(crate) struct Args {
    /// Host that has the guests, as USER@HOST
    source: String,
    /// VMIDs on Proxmox VE; names or IDs on ESXi
    #[arg(required_unless_present_any = ["check", "config"], value_name = "GUEST")]
    guests: Vec<String>,
    /// Only list the obstacles, the differences and the expected downtime
    #[arg(long)]
    pub(crate) check: bool,
    /// Bring the storages, users, pools, firewall rules and jobs; with --check, only list the changes
    #[arg(long, conflicts_with_all = ["guests", "storage", "bridge", "target_vmid", "trust", "bwlimit", "force_stop", "shutdown_timeout"])]
    config: bool,
    /// With --config, do not ask for confirmation
    #[arg(long, requires = "config")]
    force: bool,
    /// Cancel a pull, or stop the guest here and restore the original; writes to copied disks stay here
    #[arg(long, conflicts_with_all = ["check", "config", "storage", "bridge", "target_vmid", "trust", "bwlimit"])]
    undo: bool,
    /// Do not ask before an undo
    #[arg(long, requires = "undo")]
    yes: bool,
    /// Storage for the copied disks [default: the one with the same ID]
    #[arg(long)]
    storage: Option<String>,
    /// Connect the NICs of a bridge or network there to this bridge; may be repeated
    #[arg(long, value_name = "THERE=HERE", value_parser = pair)]
    bridge: Vec<(String, String)>,
    /// VMID here, for a single guest [default: the same, or the next free one]
    #[arg(long, value_name = "VMID", value_parser = clap::value_parser!(u32).range(100..=999_999_999))]
    target_vmid: Option<u32>,
    /// Accept settings that give access to this host, such as args and bind mounts
    #[arg(long)]
    trust: bool,
    /// Time that a guest gets to shut down [default: 180]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=86_400))]
    shutdown_timeout: Option<u32>,
    /// Power a guest off after that time
    #[arg(long)]
    force_stop: bool,
    /// Bandwidth limit in KiB/s while a guest runs
    #[arg(long, value_name = "KIB")]
    bwlimit: Option<u64>,
    /// Use this ssh_config(5) file instead of root's, for example for a port or a key
    #[arg(long, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
}

/// A network's name may contain `=`, but a bridge's may not.
fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (there, here) = text
        .rsplit_once('=')
        .filter(|(there, here)| !there.is_empty() && !here.is_empty())
        .ok_or("expected THERE=HERE")?;
    Ok((there.to_owned(), here.to_owned()))
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ssh_config = match &args.ssh_config {
        Some(path) => {
            std::path::absolute(path).map_err(Error::unreadable(path))?.to_string_lossy().into_owned()
        }
        None => String::new(),
    };
    let source = api::PullSource { address: args.source, ssh_config };
    if args.config {
        return merge::run(source, args.check, args.force, client, out).await;
    }
    let (source, guests, target_vmid) = (Some(source), args.guests, args.target_vmid.unwrap_or(0));
    let options = Some(api::PullOptions {
        storage: args.storage.unwrap_or_default(),
        bridges: args.bridge.into_iter().collect(),
        trust: args.trust,
    });
    if args.check {
        return check::run(api::CheckPullRequest { source, guests, target_vmid, options }, client, out).await;
    }
    let shutdown = Some(api::PullShutdown {
        timeout_seconds: args.shutdown_timeout.unwrap_or(0),
        force_stop: args.force_stop,
    });
    if args.undo {
        if !args.yes && io::stdin().is_terminal() {
            confirm("Writes to copied disks since the pull stay here, and the originals will not have them. Continue? [y/N] ".to_owned()).await?;
        }
        return undo(api::UndoPullRequest { source, guests, shutdown }, client, out).await;
    }
    let bytes_per_second = args.bwlimit.unwrap_or(0).saturating_mul(1024);
    let request = api::PullGuestsRequest { source, guests, target_vmid, options, shutdown, bytes_per_second };
    let mut printer = Printer::default();
    // The request is idempotent, so it is repeated to follow the pull that a restarted guestd resumes.
    loop {
        let status = match pull(request.clone(), client, &mut printer, out).await? {
            Ok(guests) => return print_results(&guests, "is here", out),
            Err(status) => status,
        };
        let is_lost =
            matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
                && !has_reason(&status, Reason::TaskCancelled);
        let broken_since = *printer.broken_since.get_or_insert_with(Instant::now);
        if !is_lost || !printer.has_begun || broken_since.elapsed() > RECONNECT_TIMEOUT {
            return Err(status.into());
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

async fn pull(
    request: api::PullGuestsRequest,
    client: &Client,
    printer: &mut Printer,
    out: &mut Output<'_>,
) -> Result<Result<Vec<api::PulledGuest>, Status>, Error> {
    let mut responses = match PullServiceClient::new(client.channel()).pull_guests(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return Ok(Err(status)),
    };
    printer.has_begun = true;
    loop {
        match responses.message().await {
            Ok(Some(api::PullGuestsResponse { vmid, event: Some(event), .. })) => {
                printer.print(vmid, event, out)?
            }
            Ok(Some(last)) => return Ok(Ok(last.guests)),
            Ok(None) => return Ok(Err(Status::unavailable("the response ended before the pull"))),
            Err(status) => return Ok(Err(status)),
        }
    }
}

async fn undo(request: api::UndoPullRequest, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut responses = PullServiceClient::new(client.channel()).undo_pull(request).await?.into_inner();
    let mut printer = Printer::default();
    loop {
        let response = responses.message().await?.ok_or(Error::Incomplete("the undo"))?;
        match response.event {
            Some(event) => printer.print(response.vmid, event, out)?,
            None => return print_results(&response.guests, "is back on the source", out),
        }
    }
}

/// Prints the events of several guests.
#[derive(Default)]
struct Printer {
    /// The percentage that was last printed for each.
    percentages: BTreeMap<u32, u64>,
    has_begun: bool,
    broken_since: Option<Instant>,
}

impl Printer {
    fn print(&mut self, vmid: u32, event: TaskEvent, out: &mut Output<'_>) -> Result<(), Error> {
        self.broken_since = None;
        match event.event {
            Some(Event::Progress(progress)) => {
                tell(&progress, self.percentages.entry(vmid).or_default(), out)?;
            }
            Some(Event::Message(message)) => {
                self.percentages.remove(&vmid);
                match message.strip_prefix("WARN: ") {
                    Some(warning) => warn(format!("guest {vmid}: {warning}")),
                    None => print_message(&format!("guest {vmid}: {message}"), out)?,
                }
            }
            None => {}
        }
        Ok(())
    }
}

fn print_results(guests: &[api::PulledGuest], outcome: &str, out: &mut Output<'_>) -> Result<(), Error> {
    for api::PulledGuest { guest, vmid, downtime_ms } in guests {
        let line = json!({ "event": "ended", "guest": guest, "vmid": vmid, "downtime_ms": downtime_ms });
        out.line(&line, || {
            let name =
                if *guest == vmid.to_string() { String::new() } else { format!(" ({})", printable(guest)) };
            let downtime =
                if *downtime_ms == 0 { String::new() } else { format!(" (downtime {downtime_ms} ms)") };
            format!("guest {vmid}{name} {outcome}{downtime}")
        })?;
    }
    Ok(())
}
