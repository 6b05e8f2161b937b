//! `/cluster/replication` and `/nodes/{node}/replication`: the replication jobs and their status.

use quorate_formats::{replication::JobId, settings::REPLICATION};
use quorate_proto::guest::v1::{
    self as api, ConfigEntry, GuestType, ListReplicationJobsResponse, ReplicationJob, ReplicationMode,
    ReplicationState, replication_job_service_client::ReplicationJobServiceClient,
};
use serde_json::{Value, json};

use super::section;
use crate::{
    Context, Error, MESSAGE_MAX, Param, Result, Route,
    reply::{flag, object},
};

/// The lines of a log, unless a request asks for another number.
const LOG_LIMIT: usize = 50;

pub(super) fn routes() -> Vec<Route> {
    let settings = || {
        [
            Param::choice("mode", &["scheduled", "sync"]).describe("Not a parameter of Proxmox VE."),
            Param::string("schedule").describe("A calendar event. Default: */15."),
            Param::number("rate").describe("In MB/s."),
            Param::boolean("async-efi-tpm").describe(
                "Obsolete. Only a node of release 0.2.1 needs it, to run a VM with replicated UEFI variables or TPM state.",
            ),
            Param::string("comment"),
            Param::boolean("disable"),
            Param::string("source").describe("No effect: the source is the guest's node."),
        ]
    };
    vec![
        Route::get("/cluster/replication", "List the replication jobs.", list),
        Route::post("/cluster/replication", "Create a replication job.", |c| set(c, true))
            .params([
                Param::string("id").required().describe("VMID-NUMBER."),
                Param::choice("type", &["local"]).required(),
                Param::string("target").required(),
            ])
            .params(settings()),
        Route::get("/cluster/replication/{id}", "Read a replication job.", read),
        Route::put("/cluster/replication/{id}", "Change a replication job.", |c| set(c, false))
            .params(settings())
            .params([
                Param::list("delete").describe("Settings to remove."),
                Param::string("digest").describe("Fail if the file no longer has this digest."),
            ]),
        Route::delete("/cluster/replication/{id}", "Delete a replication job and its replica.", delete)
            .params([
                Param::boolean("keep").describe("Keep the volumes on the target."),
                Param::boolean("force").describe("Remove the job at once, without any cleanup."),
            ]),
        Route::get(
            "/nodes/{node}/replication",
            "List the status of the jobs of the node's guests.",
            list_status,
        )
        .params([Param::vmid("guest")]),
        Route::get("/nodes/{node}/replication/{id}/status", "Get the status of a replication job.", status),
        Route::get("/nodes/{node}/replication/{id}/log", "Read the log of a replication job.", log)
            .params([Param::integer("start").min(0), Param::integer("limit").min(0)]),
        Route::post("/nodes/{node}/replication/{id}/schedule_now", "Run a replication job now.", run),
    ]
}

fn id(c: &Context) -> Result<JobId> {
    c.text("id").parse::<JobId>().map_err(|error| Error::param("id", error.to_string()))
}

/// The settings of a job, as Proxmox VE returns them. `source` and `target` are the present ones.
#[must_use]
pub fn replication_job(job: &ReplicationJob) -> Value {
    let entries = job.entries.iter().map(|entry| (entry.key.clone(), entry.value.clone()));
    let mut settings = section::object(&REPLICATION.keys, entries);
    if let Some(rate) = settings["rate"].as_str().and_then(|rate| rate.parse::<serde_json::Number>().ok()) {
        settings["rate"] = rate.into();
    }
    let nodes = [("source", &job.source), ("target", &job.target)];
    for (key, node) in nodes.into_iter().filter(|(_, node)| !node.is_empty()) {
        settings[key] = node.as_str().into();
    }
    merged(settings, json!({"id": job.id, "type": "local", "guest": job.vmid, "jobnum": job.number}))
}

fn merged(mut first: Value, second: Value) -> Value {
    if let (Value::Object(first), Value::Object(second)) = (&mut first, object(second)) {
        first.extend(second);
    }
    first
}

/// A job with its status. `state`, `recoverable` and `unprotected_since` are not members in Proxmox VE.
fn describe(job: &ReplicationJob) -> Value {
    let seconds = |time: Option<prost_types::Timestamp>| time.map(|time| time.seconds);
    let is_sync = job.mode() == ReplicationMode::Sync;
    // Monitoring clients know only `error`.
    let unprotected =
        if is_sync && job.state() != ReplicationState::Syncing { &job.unprotected_message } else { "" };
    let error =
        [job.problem.as_str(), job.error.as_str(), unprotected].into_iter().find(|text| !text.is_empty());
    let vmtype = match job.guest_type() {
        GuestType::VirtualMachine => Some("qemu"),
        GuestType::Container => Some("lxc"),
        GuestType::Unspecified => None,
    };
    let duration = job.duration.and_then(|duration| std::time::Duration::try_from(duration).ok());
    let status = json!({
        "vmtype": vmtype,
        "last_sync": seconds(job.last_sync).unwrap_or(0),
        "last_try": seconds(job.last_attempt).unwrap_or(0),
        "next_sync": seconds(job.next_sync),
        "duration": duration.map(|duration| duration.as_secs_f64()),
        "fail_count": job.failures,
        "error": error,
        "state": job.state().as_str_name().rsplit('_').next().map(str::to_ascii_lowercase),
        "recoverable": flag(job.recoverable),
        "unprotected_since": seconds(job.unprotected_since),
    });
    merged(replication_job(job), status)
}

/// With `of_node`, only the jobs of the node in the path.
async fn jobs(c: &Context, vmid: u32, of_node: bool) -> Result<ListReplicationJobsResponse> {
    let channel = if of_node { c.channel() } else { c.local() };
    let mut client = ReplicationJobServiceClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
    let request = api::ListReplicationJobsRequest { vmid, local_only: of_node };
    Ok(client.list_replication_jobs(request).await?.into_inner())
}

/// The job in the path, and the file's digest.
async fn job(c: &Context) -> Result<(ReplicationJob, String)> {
    let id = id(c)?;
    let ListReplicationJobsResponse { jobs, digest } = jobs(c, id.vmid.get(), false).await?;
    let found = jobs.into_iter().find(|job| job.number == id.number);
    Ok((found.ok_or_else(|| Error::failed(format!("no such replication job '{id}'")))?, digest))
}

async fn list(c: Context) -> Result<Value> {
    Ok(jobs(&c, 0, false).await?.jobs.iter().map(replication_job).collect())
}

async fn read(c: Context) -> Result<Value> {
    let (job, digest) = job(&c).await?;
    Ok(merged(replication_job(&job), json!({"digest": digest})))
}

async fn set(c: Context, add: bool) -> Result<Value> {
    let (id, settings) = (id(&c)?, section::settings(&c, &["id", "type", "source"])?);
    let entries = settings.into_iter().filter(|(key, _)| key != "source");
    let request = api::SetReplicationJobRequest {
        vmid: id.vmid.get(),
        number: Some(id.number),
        entries: entries.map(|(key, value)| ConfigEntry { key, value }).collect(),
        add,
        digest: c.text("digest"),
        ..Default::default()
    };
    ReplicationJobServiceClient::new(c.local()).set_replication_job(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    let (id, keep, force) = (id(&c)?, c.flag("keep"), c.flag("force"));
    let request = api::DeleteReplicationJobRequest { vmid: id.vmid.get(), number: id.number, keep, force };
    ReplicationJobServiceClient::new(c.local()).delete_replication_job(request).await?;
    Ok(Value::Null)
}

async fn list_status(c: Context) -> Result<Value> {
    Ok(jobs(&c, c.uint("guest")?.unwrap_or(0), true).await?.jobs.iter().map(describe).collect())
}

async fn status(c: Context) -> Result<Value> {
    Ok(describe(&job(&c).await?.0))
}

async fn log(c: Context) -> Result<Value> {
    let id = id(&c)?;
    let request = api::GetReplicationLogRequest { vmid: id.vmid.get(), number: id.number };
    let lines =
        ReplicationJobServiceClient::new(c.local()).get_replication_log(request).await?.into_inner().lines;
    c.set_total(lines.len() as u64);
    let limit = match c.uint("limit")?.unwrap_or(LOG_LIMIT) {
        0 => usize::MAX,
        limit => limit,
    };
    let page = lines.iter().zip(1_u64..).skip(c.uint("start")?.unwrap_or(0)).take(limit);
    Ok(page.map(|(text, number)| json!({"n": number, "t": text})).collect())
}

async fn run(c: Context) -> Result<Value> {
    let id = id(&c)?;
    let request = api::RunReplicationJobRequest { vmid: id.vmid.get(), number: id.number, wait: false };
    ReplicationJobServiceClient::new(c.local()).run_replication_job(request).await?;
    Ok(Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(mode: ReplicationMode, state: ReplicationState, settings: &[(&str, &str)]) -> ReplicationJob {
        let entry = |(key, value): &(&str, &str)| ConfigEntry { key: (*key).into(), value: (*value).into() };
        ReplicationJob {
            id: "100-1".into(),
            vmid: 100,
            number: 1,
            guest_type: GuestType::VirtualMachine.into(),
            entries: settings.iter().map(entry).collect(),
            mode: mode.into(),
            state: state.into(),
            source: "hp2".into(),
            target: "hp1".into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_job_has_the_members_and_types_of_proxmox_ve_and_its_present_nodes() {
        let settings =
            [("target", "hp2"), ("source", "hp1"), ("rate", "1.5"), ("disable", "1"), ("comment", "7")];
        let job = ReplicationJob {
            last_sync: Some(prost_types::Timestamp { seconds: 900, nanos: 0 }),
            duration: Some(prost_types::Duration { seconds: 2, nanos: 500_000_000 }),
            unprotected_message: "its replication job is disabled".into(),
            ..job(ReplicationMode::Scheduled, ReplicationState::Disabled, &settings)
        };
        let expected = json!({
            "id": "100-1", "type": "local", "guest": 100, "jobnum": 1, "source": "hp2", "target": "hp1", "rate": 1.5,
            "disable": 1, "comment": "7", "vmtype": "qemu", "last_sync": 900, "last_try": 0, "duration": 2.5,
            "fail_count": 0, "state": "disabled", "recoverable": 0,
        });
        assert_eq!(describe(&job), expected);
    }

    #[test]
    fn a_stale_synchronous_job_has_an_error() {
        let stale = job(ReplicationMode::Sync, ReplicationState::Stale, &[("mode", "sync")]);
        let described = describe(&ReplicationJob { unprotected_message: "lost".into(), ..stale });
        assert_eq!((&described["error"], &described["mode"]), (&json!("lost"), &json!("sync")));
    }
}
