//! `pvesm jobs`: the scheduled backups and snapshots.

use std::collections::BTreeMap;

use quorate_proto::guest::v1::{
    self as api, BackupRunState, ListBackupJobsRequest, backup_job_service_client::BackupJobServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, tabulate, vmid_list},
    time,
};

/// The result, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Report {
    jobs: Vec<Job>,
    snapshot_jobs: Vec<Job>,
    not_backed_up: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct Job {
    id: String,
    enabled: bool,
    problem: String,
    settings: BTreeMap<String, String>,
    next_run: Option<Time>,
    guests: Vec<Guest>,
    unknown_vmids: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct Guest {
    vmid: u32,
    node: String,
    current: Option<Run>,
    last: Option<Run>,
    last_success: Option<Time>,
}

#[derive(Debug, Serialize)]
struct Run {
    state: &'static str,
    scheduled: Option<Time>,
    node: String,
    detail: String,
}

/// Serialized as RFC 3339.
#[derive(Debug, Clone, Copy)]
struct Time(jiff::Timestamp);

impl Time {
    fn of(time: Option<prost_types::Timestamp>) -> Option<Self> {
        time::timestamp(time.as_ref()).map(Self)
    }

    fn local(time: Option<Self>) -> String {
        time.map_or_else(|| "-".to_owned(), |time| time::local(time.0))
    }
}

impl Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl From<api::BackupRun> for Run {
    fn from(run: api::BackupRun) -> Self {
        let state = match run.state() {
            BackupRunState::Unspecified => "unknown",
            BackupRunState::Queued => "queued",
            BackupRunState::Running => "running",
            BackupRunState::Succeeded => "succeeded",
            BackupRunState::Failed => "failed",
            BackupRunState::Missed => "missed",
        };
        Self { state, scheduled: Time::of(run.scheduled), node: run.node, detail: run.detail }
    }
}

impl From<api::BackupJob> for Job {
    fn from(job: api::BackupJob) -> Self {
        let guests = job.guests.into_iter().map(|guest| Guest {
            vmid: guest.vmid,
            node: guest.node,
            current: guest.current.map(Run::from),
            last: guest.last.map(Run::from),
            last_success: Time::of(guest.last_success),
        });
        Self {
            id: job.id,
            enabled: job.enabled,
            problem: job.problem,
            // The first line of a repeated key applies.
            settings: job.entries.into_iter().rev().map(|entry| (entry.key, entry.value)).collect(),
            next_run: Time::of(job.next_run),
            guests: guests.collect(),
            unknown_vmids: job.unknown_vmids,
        }
    }
}

pub(super) async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut service =
        BackupJobServiceClient::new(client.channel()).max_decoding_message_size(super::RESPONSE_MAX);
    let response = service.list_backup_jobs(client.request(ListBackupJobsRequest {})).await?.into_inner();
    let report = Report {
        jobs: response.jobs.into_iter().map(Job::from).collect(),
        snapshot_jobs: response.snapshot_jobs.into_iter().map(Job::from).collect(),
        not_backed_up: response.not_backed_up,
    };
    out.answer(&report, || {
        let mut parts: Vec<String> = report.jobs.iter().map(|job| describe("Job", job)).collect();
        parts.extend(report.snapshot_jobs.iter().map(|job| describe("Snapshot job", job)));
        if !report.not_backed_up.is_empty() {
            parts.push(format!("Guests without a backup job: {}\n", vmid_list(&report.not_backed_up)));
        }
        if parts.is_empty() { "No backup jobs.\n".to_owned() } else { parts.join("\n") }
    })
}

fn describe(noun: &str, job: &Job) -> String {
    let setting = |key: &str| printable(job.settings.get(key).map_or("", String::as_str));
    let state = match (job.enabled, job.problem.as_str()) {
        (false, _) => "disabled".to_owned(),
        (true, "") => format!("schedule '{}', next run {}", setting("schedule"), Time::local(job.next_run)),
        (true, problem) => format!("does not run: {problem}"),
    };
    let comment =
        if setting("comment").is_empty() { String::new() } else { format!(" ({})", setting("comment")) };
    let mut text = format!("{noun} {}{comment}: {state}\n", printable(&job.id));
    if job.enabled && !job.guests.is_empty() {
        let mut rows = Vec::new();
        for guest in &job.guests {
            let run = guest.current.as_ref().or(guest.last.as_ref());
            rows.push(vec![
                guest.vmid.to_string(),
                guest.node.clone(),
                run.map_or("-", |run| run.state).to_owned(),
                Time::local(run.and_then(|run| run.scheduled)),
                Time::local(guest.last_success),
                run.map(|run| printable(&run.detail).into_owned()).unwrap_or_default(),
            ]);
        }
        text += &tabulate(&["VMID", "Node", "State", "Scheduled", "Last success", "Detail"], rows);
    }
    if !job.unknown_vmids.is_empty() {
        text += &format!("Listed, but not in the cluster: {}\n", vmid_list(&job.unknown_vmids));
    }
    text
}
