//! `/cluster/jobs`: snapshot jobs, the scheduled synchronization of realms, and the preview of a schedule.

use jiff::{Timestamp, tz::TimeZone};
use quorate_formats::{
    jobs::{Kind, calendar::CalendarEvent, events::next_after},
    settings::{REALM_SYNC, SNAPSHOT_JOBS, excerpt},
    syntax::property,
};
use quorate_proto::{
    access::v1::{self as api, realm_service_client::RealmServiceClient},
    guest::v1::{self as guest, backup_job_service_client::BackupJobServiceClient},
};
use serde_json::{Value, json};

use super::{backup, section};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, non_empty, object},
};

const JOB: &str = "/cluster/jobs/realm-sync/{id}";
const SNAPSHOT_JOB: &str = "/cluster/jobs/snapshot/{id}";

pub(super) fn routes() -> Vec<Route> {
    let settings = || {
        let own = [
            Param::string("realm"),
            Param::string("schedule"),
            Param::boolean("enabled"),
            Param::string("comment"),
        ];
        own.into_iter().chain(section::params(&REALM_SYNC, false))
    };
    vec![
        Route::get("/cluster/jobs/schedule-analyze", "List the next times of a schedule.", analyze).params([
            Param::string("schedule").required(),
            Param::integer("starttime").min(0).describe("In Unix seconds. Default: now."),
            Param::integer("iterations").min(1).max(100).describe("Default: 10."),
        ]),
        Route::get("/cluster/jobs/realm-sync", "List the jobs that synchronize realms.", list),
        Route::get(JOB, "Read a job that synchronizes a realm.", read),
        Route::post(JOB, "Synchronize a realm on a schedule.", |c| set(c, true)).params(settings()),
        Route::put(JOB, "Change a job that synchronizes a realm.", |c| set(c, false))
            .params(settings())
            .params([Param::list("delete").describe("Settings to remove.")]),
        Route::delete(JOB, "Delete a job that synchronizes a realm.", delete),
        Route::get("/cluster/jobs/snapshot", "List the snapshot jobs.", list_snapshot_jobs),
        Route::get(SNAPSHOT_JOB, "Read a snapshot job.", read_snapshot_job),
        Route::post(SNAPSHOT_JOB, "Take and prune snapshots on a schedule.", |c| set_snapshot_job(c, true))
            .params(section::params(&SNAPSHOT_JOBS.keys, false)),
        Route::put(SNAPSHOT_JOB, "Change a snapshot job.", |c| set_snapshot_job(c, false))
            .params(section::params(&SNAPSHOT_JOBS.keys, true)),
        Route::delete(SNAPSHOT_JOB, "Delete a snapshot job; its snapshots stay.", delete_snapshot_job),
        Route::post(
            "/cluster/jobs/snapshot/{id}/run",
            "Queue a run, which starts within 30 s.",
            queue_snapshot_job,
        ),
    ]
}

async fn list_snapshot_jobs(c: Context) -> Result<Value> {
    let guest::ListBackupJobsResponse { snapshot_jobs, digest, .. } = backup::jobs(&c).await?;
    Ok(snapshot_jobs.into_iter().map(|job| backup::describe(Kind::Snapshot, job, &digest)).collect())
}

async fn read_snapshot_job(c: Context) -> Result<Value> {
    let (id, listed) = (c.text("id"), backup::jobs(&c).await?);
    let found = listed.snapshot_jobs.into_iter().find(|job| job.id == id);
    found
        .map(|job| backup::describe(Kind::Snapshot, job, &listed.digest))
        .ok_or_else(|| Error::failed(format!("snapshot job '{}' does not exist", excerpt(&id))))
}

async fn set_snapshot_job(c: Context, add: bool) -> Result<Value> {
    let settings = section::settings(&c, &["id"])?.into_iter();
    let entries = settings.map(|(key, value)| guest::ConfigEntry { key, value }).collect();
    let request = guest::SetSnapshotJobRequest { id: c.text("id"), entries, add, digest: c.text("digest") };
    BackupJobServiceClient::new(c.local()).set_snapshot_job(request).await?;
    Ok(Value::Null)
}

async fn delete_snapshot_job(c: Context) -> Result<Value> {
    let request = guest::DeleteSnapshotJobRequest { id: c.text("id") };
    BackupJobServiceClient::new(c.local()).delete_snapshot_job(request).await?;
    Ok(Value::Null)
}

async fn queue_snapshot_job(c: Context) -> Result<Value> {
    let request = guest::QueueSnapshotJobRequest { id: c.text("id") };
    BackupJobServiceClient::new(c.local()).queue_snapshot_job(request).await?;
    Ok(Value::Null)
}

async fn analyze(c: Context) -> Result<Value> {
    let event: CalendarEvent =
        c.text("schedule").parse().map_err(|error| Error::param("schedule", format!("{error}")))?;
    let (start, zone) =
        (c.int("starttime").unwrap_or_else(|| Timestamp::now().as_second()), TimeZone::system());
    let times = std::iter::successors(Some(start), |time| next_after(&event, *time, &zone)).skip(1);
    let entry = |time| {
        let utc = Timestamp::from_second(time).ok()?.strftime("%a %b %e %H:%M:%S %Y").to_string();
        Some(json!({ "timestamp": time, "utc": utc }))
    };
    Ok(times.take(c.uint("iterations")?.unwrap_or(10)).filter_map(entry).collect())
}

fn describe(job: api::RealmSyncJob) -> Value {
    let is_enabled = job.settings.get("enabled").and_then(|text| property::boolean(text)) != Some(false);
    let mut described = section::object(&REALM_SYNC, job.settings.into_iter());
    described["id"] = json!(job.id);
    described["type"] = json!("realm-sync");
    described["enabled"] = json!(flag(is_enabled));
    described["next-run"] = json!(job.next_run.map(|time| time.seconds));
    described["problem"] = json!(non_empty(&job.problem));
    object(described)
}

async fn jobs(c: &Context) -> Result<Vec<api::RealmSyncJob>> {
    let response =
        RealmServiceClient::new(c.local()).list_realm_sync_jobs(api::ListRealmSyncJobsRequest {}).await?;
    Ok(response.into_inner().jobs)
}

async fn list(c: Context) -> Result<Value> {
    Ok(jobs(&c).await?.into_iter().map(describe).collect())
}

async fn read(c: Context) -> Result<Value> {
    let id = c.text("id");
    let found = jobs(&c).await?.into_iter().find(|job| job.id == id);
    found
        .map(describe)
        .ok_or_else(|| Error::failed(format!("realm-sync job '{}' does not exist", excerpt(&id))))
}

async fn set(c: Context, add: bool) -> Result<Value> {
    let settings = section::settings(&c, &["id"])?.into_iter().collect();
    let request = api::SetRealmSyncJobRequest { id: c.text("id"), settings, add };
    RealmServiceClient::new(c.local()).set_realm_sync_job(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    RealmServiceClient::new(c.local())
        .delete_realm_sync_job(api::DeleteRealmSyncJobRequest { id: c.text("id") })
        .await?;
    Ok(Value::Null)
}
