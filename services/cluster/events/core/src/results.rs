//! The results of one node's backups, snapshot jobs and rolling updates.
//!
//! Source: vzdump(1), for `mailto`, `mailnotification` and `notification-mode`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    jobs::{
        Kind,
        record::{Outcome, Record, RunResult},
    },
    syntax::text,
};

use crate::{Message, Severity, message::digest};

/// `vzdump` starts one task for each guest. Tasks with a shorter pause between them, in seconds, share a message.
const SERIES_PAUSE: u64 = 4;
/// The most seconds that a result waits for the rest of its series.
const SERIES_MAX: u64 = 3600;

/// The settings of a job or a task, by key.
pub type Settings = BTreeMap<String, String>;

/// A task whose result has not been reported.
#[derive(Debug, Clone, Default)]
pub struct Task {
    /// Its UPID.
    pub upid: String,
    /// `vzdump` or `clusterupdate`.
    pub kind: String,
    /// The VMID, if it has one.
    pub guest: String,
    /// The user who started it.
    pub user: String,
    /// Its notification settings.
    pub settings: Settings,
    /// The Unix time of its end; `None` while it runs.
    pub ended: Option<u64>,
    /// Whether it has failed.
    pub failed: bool,
    /// Whether its cancellation was the cause.
    pub cancelled: bool,
    /// Its exit status.
    pub status: String,
    /// The end of its log.
    pub log: String,
}

/// Results that are complete.
#[derive(Debug)]
pub struct Report {
    /// Their UPIDs or [run keys](run_keys).
    pub covers: Vec<String>,
    /// `None` if their settings ask for none.
    pub message: Option<Message>,
}

impl Report {
    fn new(covers: Vec<String>, message: Message, settings: &Settings) -> Self {
        let setting = |key: &str| settings.get(key).map_or("", String::as_str);
        let mailto: Vec<String> = text::list(setting("mailto")).map(str::to_owned).collect();
        let is_wanted = setting("mailnotification") != "failure" || message.severity == Severity::Error;
        let mailto = match (setting("notification-mode"), mailto.is_empty()) {
            ("legacy-sendmail", true) | ("none", _) => None,
            // guestd sets this for the task that only ends a job's hook script.
            _ if setting("only-failure") == "1" && message.severity != Severity::Error => None,
            ("notification-system", _) | (_, true) => Some(Vec::new()),
            (_, false) => is_wanted.then_some(mailto),
        };
        let key = digest(&covers.join("\n"));
        Self { covers, message: mailto.map(|mailto| Message { mailto, key, ..message }) }
    }
}

/// The reports that are due at Unix time `time`.
pub fn of_tasks<'a>(node: &str, tasks: impl IntoIterator<Item = &'a Task>, time: u64) -> Vec<Report> {
    let mut groups: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        let alone = task.guest.is_empty().then_some(&task.upid);
        groups.entry((alone, &task.user, &task.settings)).or_default().push(task);
    }
    let has_aged = |task: &Task, age| task.ended.is_some_and(|ended| ended.abs_diff(time) >= age);
    let mut reports = Vec::new();
    for ((_, user, settings), mut series) in groups {
        if !series.iter().all(|it| has_aged(it, SERIES_PAUSE))
            && !series.iter().any(|it| has_aged(it, SERIES_MAX))
        {
            continue;
        }
        series.retain(|task| task.ended.is_some());
        series.sort_by_key(|task| !task.failed);
        let worst = series[0];
        let (severity, result) = match worst {
            Task { failed: false, .. } => (Severity::Info, "succeeded"),
            _ if series.iter().all(|task| task.cancelled || !task.failed) => {
                (Severity::Warning, "was cancelled")
            }
            _ => (Severity::Error, "failed"),
        };
        let (kind, title) = match worst.kind.as_str() {
            "vzdump" => ("vzdump", format!("Backup on {node} {result}")),
            _ => ("rolling-update", format!("Rolling update {result}")),
        };
        let mut body = format!("Started by {user}.\n\n");
        body.extend(series.iter().map(|task| match task.guest.as_str() {
            "" => format!("Result: {}\n", task.status),
            guest => format!("guest {guest}: {}\n", task.status),
        }));
        body.extend(series.iter().map(|task| format!("\nEnd of the log of {}\n{}\n", task.upid, task.log)));
        let covers = series.iter().map(|task| task.upid.clone()).collect();
        reports.push(Report::new(covers, Message::new(kind, severity, title, body), settings));
    }
    reports
}

/// The last outcome of a job for one guest.
struct Run<'a> {
    key: String,
    job: &'a str,
    vmid: u32,
    outcome: &'a Outcome,
}

fn runs<'a>(node: &'a str, records: &'a BTreeMap<u32, Record>) -> impl Iterator<Item = Run<'a>> {
    records.iter().flat_map(move |(vmid, record)| {
        record.jobs.iter().filter_map(move |(job, state)| {
            let outcome = state.last.as_ref().filter(|outcome| outcome.node == node)?;
            let key = format!("{job}/{vmid}/{}/{}", outcome.event, outcome.result.as_str());
            Some(Run { key, job, vmid: *vmid, outcome })
        })
    })
}

/// A key for each outcome of this node in the job records, which are indexed by VMID.
#[must_use]
pub fn run_keys(node: &str, records: &BTreeMap<u32, Record>) -> BTreeSet<String> {
    runs(node, records).map(|run| run.key).collect()
}

/// One report for each scheduled run that has ended for all `own_guests`. A guest that waits for its lock is reported later.
#[must_use]
pub fn of_jobs(
    node: &str,
    records: &BTreeMap<u32, Record>,
    own_guests: &BTreeSet<u32>,
    jobs: &BTreeMap<String, (Kind, Settings)>,
    reported: &BTreeSet<String>,
) -> Vec<Report> {
    let mut groups: BTreeMap<_, Vec<Run<'_>>> = BTreeMap::new();
    for run in runs(node, records).filter(|run| !reported.contains(&run.key)) {
        groups.entry((run.job, run.outcome.event)).or_default().push(run);
    }
    let mut reports = Vec::new();
    for ((job, event), mut ended) in groups {
        let mut open = own_guests.iter().filter_map(|vmid| records.get(vmid)?.jobs.get(job)?.run.as_ref());
        if open.any(|run| run.event == event && run.blocked_since.is_none()) {
            continue;
        }
        ended.sort_by_key(|run| run.outcome.result == RunResult::Succeeded);
        let (severity, result) =
            match ended.iter().filter(|run| run.outcome.result != RunResult::Succeeded).count() {
                0 => (Severity::Info, "succeeded".to_owned()),
                failed => (Severity::Error, format!("failed for {failed} of {} guests", ended.len())),
            };
        let line = |Run { vmid, outcome, .. }: &Run<'_>| {
            format!("guest {vmid} {}: {}", outcome.result.as_str(), outcome.detail)
        };
        let body = ended.iter().map(line).collect::<Vec<_>>().join("\n");
        let (kind, mut settings) = jobs.get(job).cloned().unwrap_or((Kind::Backup, Settings::new()));
        // Snapshots are frequent, so their successes are reported only on request.
        if kind == Kind::Snapshot && settings.get("mailnotification").is_none_or(|when| when != "always") {
            settings.insert("only-failure".to_owned(), "1".to_owned());
        }
        let noun = if kind == Kind::Snapshot { "Snapshot" } else { "Backup" };
        let message =
            Message::new(kind.section(), severity, format!("{noun} job '{job}' on {node} {result}"), body);
        let covers = ended.into_iter().map(|run| run.key).collect();
        reports.push(Report::new(covers, message.with("job-id", [job]), &settings));
    }
    reports
}
