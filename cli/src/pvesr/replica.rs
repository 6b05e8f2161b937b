//! `pvesr schedule-now`, `log`, `verify` and `promote`.

use quorate_daemon::client::deadline;
use quorate_formats::replication::JobId;
use quorate_proto::guest::v1::{
    GetReplicationLogRequest, PromoteReplicaRequest, RunReplicationJobRequest, TaskProgress,
    VerifyReplicaRequest, task_event::Event,
};
use serde_json::json;
use tonic::Request;

use super::service;
use crate::{
    client::Client,
    error::Error,
    output::{Output, warn_all},
    time,
};

/// Percent between two lines of progress.
const STEP: u64 = 10;

/// Run a scheduled job now, or retry the resync of a synchronous one.
#[derive(Debug, clap::Args)]
pub(super) struct RunArgs {
    /// Job ID
    id: JobId,
    /// Wait for the end of the run, and fail if it does
    #[arg(long)]
    wait: bool,
}

/// Move the guest of a node that is powered off to the job's replica. It does not start the guest.
///
/// HA does this by itself for its guests if the replica is current.
#[derive(Debug, clap::Args)]
pub(super) struct PromoteArgs {
    /// Job ID
    id: JobId,
    /// Confirm that NODE, which owns the guest, is powered off
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    node_is_off: String,
    /// Use a replica that may lack acknowledged writes
    #[arg(long)]
    accept_data_loss: bool,
}

/// A request that may take as long as the disks are large, unless `--timeout` is given.
fn unbounded<T>(client: &Client, message: T) -> Request<T> {
    match client.timeout() {
        Some(timeout) => deadline(message, timeout),
        None => Request::new(message),
    }
}

pub(super) async fn run(args: &RunArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let message =
        RunReplicationJobRequest { vmid: args.id.vmid.get(), number: args.id.number, wait: args.wait };
    let request = if args.wait { unbounded(client, message) } else { client.request(message) };
    service(client).run_replication_job(request).await?;
    out.done()
}

pub(super) async fn log(id: JobId, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(GetReplicationLogRequest { vmid: id.vmid.get(), number: id.number });
    let lines = service(client).get_replication_log(request).await?.into_inner().lines;
    out.answer(&lines, || lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect())
}

pub(super) async fn verify(id: JobId, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = unbounded(client, VerifyReplicaRequest { vmid: id.vmid.get(), number: id.number });
    let mut responses = service(client).verify_replica(request).await?.into_inner();
    let mut shown = 0;
    while let Some(response) = responses.message().await? {
        let Some(event) = response.event else {
            let document = json!({"event": "ended", "compared_bytes": response.compared_bytes});
            return out.line(&document, || format!("the replica of job {id} is intact"));
        };
        match event.event {
            Some(Event::Message(message)) => {
                out.line(&json!({"event": "message", "message": message}), || message.clone())?;
            }
            Some(Event::Progress(TaskProgress { done_bytes, total_bytes, .. })) => {
                let percent = done_bytes.saturating_mul(100).checked_div(total_bytes).unwrap_or(0);
                if out.is_json() || percent.abs_diff(shown) >= STEP {
                    shown = percent;
                    let document =
                        json!({"event": "progress", "done_bytes": done_bytes, "total_bytes": total_bytes});
                    out.line(&document, || format!("{percent:>3}% of {} MiB", total_bytes >> 20))?;
                }
            }
            None => {}
        }
    }
    Err(Error::Incomplete("the comparison"))
}

pub(super) async fn promote(args: PromoteArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let PromoteArgs { id, node_is_off, accept_data_loss } = args;
    let request =
        PromoteReplicaRequest { vmid: id.vmid.get(), number: id.number, accept_data_loss, node_is_off };
    let response = service(client).promote_replica(client.storage_request(request)).await?.into_inner();
    warn_all(&response.warnings);
    let data_time = time::timestamp(response.data_time.as_ref());
    let document = json!({
        "node": response.node, "data_time": data_time.map(|time| time.to_string()), "warnings": response.warnings,
    });
    out.answer(&document, || {
        let loss = match data_time {
            Some(time) => format!("writes after {} may be lost", time::local(time)),
            None => "no acknowledged write is lost".to_owned(),
        };
        format!("guest {} is now on node {}; {loss}\n", id.vmid, response.node)
    })
}
