//! `pvesr list`, `status` and `read`. The tables have the columns of Proxmox VE.

use std::collections::BTreeMap;

use jiff::Timestamp;
use quorate_daemon::status;
use quorate_formats::{
    ha::Sid,
    replication::{JobId, config::DEFAULT_SCHEDULE},
};
use quorate_proto::guest::v1::{
    ListReplicationJobsRequest, ListReplicationJobsResponse, ReplicationJob, ReplicationMode,
    ReplicationProgress, ReplicationState,
};
use quorate_proto::ha::v1::GetStatusRequest;
use quorate_types::Reason;
use serde_json::{Map, Value, json};
use tonic::Code;

use super::service;
use crate::{
    client::Client,
    error::Error,
    ha::protection::Protection,
    number,
    output::{Output, note, printable, tabulate, warn},
    time,
};

/// Show the state of the jobs of this node's guests.
#[derive(Debug, clap::Args)]
pub(super) struct StatusArgs {
    /// Only the jobs of this guest, on whichever node it is
    #[arg(long, value_name = "VMID", value_parser = number::positive)]
    guest: Option<u32>,
    /// The jobs of all nodes
    #[arg(long)]
    all: bool,
}

async fn jobs(client: &Client, vmid: u32, local_only: bool) -> Result<ListReplicationJobsResponse, Error> {
    let request = client.request(ListReplicationJobsRequest { vmid, local_only });
    Ok(service(client).list_replication_jobs(request).await?.into_inner())
}

pub(super) async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let jobs = jobs(client, 0, false).await?.jobs;
    out.answer(&jobs.iter().map(document).collect::<Vec<_>>(), || list_table(&jobs))?;
    for job in jobs.iter().filter(|job| !job.problem.is_empty() && !out.is_json()) {
        warn(format!("job {} cannot run: {}", job.id, job.problem));
    }
    Ok(())
}

pub(super) async fn status(args: &StatusArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let jobs = jobs(client, args.guest.unwrap_or(0), !args.all && args.guest.is_none()).await?.jobs;
    let verdicts = if jobs.is_empty() { Verdicts::new() } else { verdicts(client).await };
    let with_verdict = |job: &ReplicationJob| {
        let mut document = document(job);
        document["protection"] = json!(verdicts.get(&job.vmid));
        document
    };
    let documents: Vec<Value> = jobs.iter().map(with_verdict).collect();
    out.answer(&documents, || status_table(&jobs, &verdicts, Timestamp::now()))?;
    for job in jobs.iter().filter(|_| !out.is_json()) {
        notes(job).for_each(|text| note(format!("job {}: {text}", job.id)));
    }
    Ok(())
}

/// The verdicts on the HA guests, by VMID.
type Verdicts = BTreeMap<u32, Protection>;

/// The jobs are shown even if had does not respond.
async fn verdicts(client: &Client) -> Verdicts {
    match client.ha().get_status(client.request(GetStatusRequest {})).await {
        Ok(response) => {
            let services = response.into_inner().services.into_iter();
            services
                .filter_map(|it| Some((it.sid.parse::<Sid>().ok()?.vmid(), it.protection?.into())))
                .collect()
        }
        Err(error) => {
            warn(format!("cannot tell whether HA protects these guests: {}", error.message()));
            Verdicts::new()
        }
    }
}

pub(super) async fn read(id: JobId, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let ListReplicationJobsResponse { jobs, digest } = jobs(client, id.vmid.get(), false).await?;
    let Some(job) = jobs.iter().find(|job| job.number == id.number) else {
        let message = format!("replication job {id}: there is no such job; 'pvesr list' shows the jobs");
        return Err(Error::from(status::plain(Code::NotFound, Reason::ReplicationJobUnknown, message)));
    };
    let mut settings = quorate_rest::replication_job(job);
    settings["digest"] = digest.into();
    out.answer(&settings, || format!("{settings:#}\n"))
}

/// `REPLICATION_STATE_CURRENT` as `current`.
fn name(constant: &str) -> String {
    constant.rsplit('_').next().unwrap_or_default().to_ascii_lowercase()
}

/// A job, as `-o json` prints it.
fn document(job: &ReplicationJob) -> Value {
    let time = |time: Option<prost_types::Timestamp>| time::rfc3339(time.as_ref());
    // The first line of a repeated key applies.
    let settings: Map<String, Value> =
        job.entries.iter().rev().map(|entry| (entry.key.clone(), entry.value.clone().into())).collect();
    let progress = job.progress.as_ref().map(|it| {
        json!({
            "phase": it.phase, "done_bytes": it.done_bytes, "total_bytes": it.total_bytes,
            "bytes_per_second": it.bytes_per_second,
        })
    });
    json!({
        "id": job.id, "vmid": job.vmid, "number": job.number, "settings": settings, "enabled": job.enabled,
        "mode": (job.mode() != ReplicationMode::Unspecified).then(|| name(job.mode().as_str_name())),
        "state": name(job.state().as_str_name()), "problem": job.problem, "source": job.source, "target": job.target,
        "recoverable": job.recoverable, "unprotected_since": time(job.unprotected_since),
        "unprotected_cause": job.unprotected_cause, "unprotected_message": job.unprotected_message,
        "progress": progress, "last_sync": time(job.last_sync), "last_attempt": time(job.last_attempt),
        "duration_ms": time::milliseconds(job.duration.as_ref()), "next_sync": time(job.next_sync),
        "failures": job.failures, "error": job.error, "restart_needed": job.restart_needed, "diverged": job.diverged,
        "volumes": job.volumes, "missing_snapshots": job.missing_snapshots,
        "source_unreachable": job.source_unreachable, "warnings": job.warnings,
    })
}

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = rows.map(|row| row.iter().map(|cell| printable(cell).into_owned()).collect());
    tabulate(&header, rows)
}

fn yes_no(value: bool) -> String {
    if value { "Yes" } else { "No" }.to_owned()
}

fn list_table(jobs: &[ReplicationJob]) -> String {
    let row = |job: &ReplicationJob| {
        let setting =
            |key: &str| job.entries.iter().find(|entry| entry.key == key).map(|entry| &*entry.value);
        let schedule = match job.mode() {
            ReplicationMode::Sync => "sync",
            _ => setting("schedule").unwrap_or(DEFAULT_SCHEDULE),
        };
        let (target, rate) = (format!("local/{}", job.target), setting("rate").unwrap_or("-"));
        [job.id.clone(), target, schedule.to_owned(), rate.to_owned(), yes_no(job.enabled)]
    };
    table(["JobID", "Target", "Schedule", "Rate", "Enabled"], jobs.iter().map(row))
}

/// A local time as one word.
fn word(time: Timestamp) -> String {
    time::local(time).replace(' ', "_")
}

fn status_table(jobs: &[ReplicationJob], verdicts: &Verdicts, now: Timestamp) -> String {
    let row = |job: &ReplicationJob| {
        let next = time::timestamp(job.next_sync.as_ref());
        let next = next.map(|next| if next > now { word(next) } else { "pending".to_owned() });
        let seconds =
            time::milliseconds(job.duration.as_ref()).map(|ms| format!("{}.{:03}", ms / 1000, ms % 1000));
        let [last, next, duration] = [time::timestamp(job.last_sync.as_ref()).map(word), next, seconds]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()));
        let (target, failures) = (format!("local/{}", job.target), job.failures.to_string());
        let state = state_under_ha(job, verdicts.get(&job.vmid));
        [job.id.clone(), yes_no(job.enabled), target, last, next, duration, failures, state]
    };
    let header = ["JobID", "Enabled", "Target", "LastSync", "NextSync", "Duration", "FailCount", "State"];
    table(header, jobs.iter().map(row))
}

/// The last column. The verdict on an HA guest replaces the job's own `OK` or `UNPROTECTED`, and follows any other state.
fn state_under_ha(job: &ReplicationJob, verdict: Option<&Protection>) -> String {
    let own = state(job);
    let Some(verdict) = verdict.filter(|verdict| verdict.is_warning()) else { return own };
    let verdict = format!("{}{}", verdict.state.to_ascii_uppercase(), verdict.details());
    if own == "OK" || own.starts_with("UNPROTECTED") { verdict } else { format!("{own}; {verdict}") }
}

/// The state of the job itself. Monitoring scripts accept `OK` and `SYNCING`.
fn state(job: &ReplicationJob) -> String {
    let is_sync = job.mode() == ReplicationMode::Sync;
    match job.state() {
        _ if !job.problem.is_empty() => format!("cannot run: {}", job.problem),
        ReplicationState::Removing => "REMOVING".to_owned(),
        ReplicationState::Syncing => job.progress.as_ref().map_or_else(|| "SYNCING".to_owned(), syncing),
        _ if is_sync && !job.recoverable => {
            let since =
                time::timestamp(job.unprotected_since.as_ref()).map(|it| format!(" since {}", word(it)));
            format!("UNPROTECTED{}: {}", since.unwrap_or_default(), job.unprotected_message)
        }
        _ if !is_sync && !job.error.is_empty() => job.error.clone(),
        _ => "OK".to_owned(),
    }
}

fn syncing(progress: &ReplicationProgress) -> String {
    let ReplicationProgress { phase, done_bytes, total_bytes, bytes_per_second } = progress;
    let amount = match done_bytes.saturating_mul(100).checked_div(*total_bytes) {
        Some(percent) => format!("{}% of {} MiB", percent.min(100), total_bytes >> 20),
        None => format!("{} MiB", done_bytes >> 20),
    };
    let rate = Some(bytes_per_second >> 20).filter(|rate| *rate > 0).map(|rate| format!(", {rate} MiB/s"));
    format!("SYNCING ({phase}, {amount}{})", rate.unwrap_or_default())
}

/// What the table has no column for.
fn notes(job: &ReplicationJob) -> impl Iterator<Item = String> {
    let ReplicationJob { id, vmid, source, target, error, .. } = job;
    let notes = [
        (
            job.restart_needed,
            format!("the VM is replicated only from its next start; run 'qm reboot {vmid}'"),
        ),
        (job.mode() == ReplicationMode::Sync && !error.is_empty(), format!("the last copy failed: {error}")),
        (
            job.diverged,
            format!(
                "node '{target}' keeps writes that the guest lacks, until 'pvesr update {id} --discard-replica'"
            ),
        ),
        (
            !job.missing_snapshots.is_empty(),
            format!("the replica lacks the snapshots {}", job.missing_snapshots.join(", ")),
        ),
        (job.source_unreachable, format!("node '{source}' does not respond, so this is the recorded state")),
    ];
    notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).chain(job.warnings.clone())
}

#[cfg(test)]
mod tests {
    use quorate_proto::guest::v1::ConfigEntry;

    use super::*;

    fn job(id: &str, mode: ReplicationMode, state: ReplicationState) -> ReplicationJob {
        let (id, target) = (id.to_owned(), "hp2".to_owned());
        let recoverable = state == ReplicationState::Current;
        ReplicationJob {
            id,
            target,
            mode: mode.into(),
            state: state.into(),
            enabled: true,
            recoverable,
            ..Default::default()
        }
    }

    fn at(seconds: i64) -> Option<prost_types::Timestamp> {
        Some(prost_types::Timestamp { seconds, nanos: 0 })
    }

    #[test]
    fn the_list_has_the_columns_of_proxmox_ve() {
        let entries = vec![ConfigEntry { key: "rate".into(), value: "10".into() }];
        let scheduled = job("101-0", ReplicationMode::Scheduled, ReplicationState::Disabled);
        let jobs = [
            job("100-0", ReplicationMode::Sync, ReplicationState::Current),
            ReplicationJob { entries, enabled: false, ..scheduled },
        ];
        let expected = "JobID  Target     Schedule  Rate  Enabled\n\
                        100-0  local/hp2  sync      -     Yes\n\
                        101-0  local/hp2  */15      10    No\n";
        assert_eq!(list_table(&jobs), expected);
    }

    #[test]
    fn a_status_is_one_word_in_each_column_but_the_last() {
        let failed = ReplicationJob {
            last_sync: at(1_000_000),
            next_sync: at(1_000_900),
            duration: Some(prost_types::Duration { seconds: 2, nanos: 50_000_000 }),
            failures: 1,
            error: "out of\nspace".into(),
            ..job("101-0", ReplicationMode::Scheduled, ReplicationState::Failed)
        };
        let text = status_table(&[failed], &Verdicts::new(), Timestamp::from_second(1_000_901).unwrap());
        let words: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert!(words[3].starts_with("1970-01-1") && words[3].contains('_'), "{text}");
        assert_eq!(words[4..], ["pending", "2.050", "1", "out", r"of\nspace"]);
    }

    #[test]
    fn a_job_is_not_ok_while_ha_does_not_protect_its_guest() {
        let verdict = |state: &str| Protection {
            state: state.into(),
            since: None,
            reason: "why".into(),
            remedy: "how".into(),
        };
        for (state, verdict, expected) in [
            (ReplicationState::Current, verdict("protected"), "OK"),
            (ReplicationState::Current, verdict("unprotected"), "UNPROTECTED: why; how"),
            (ReplicationState::Stale, verdict("blocked"), "BLOCKED: why; how"),
            (ReplicationState::Syncing, verdict("unprotected"), "SYNCING; UNPROTECTED: why; how"),
        ] {
            assert_eq!(state_under_ha(&job("100-0", ReplicationMode::Sync, state), Some(&verdict)), expected);
        }
    }

    #[test]
    fn a_synchronous_job_is_ok_only_while_ha_could_use_it() {
        let current = job("100-0", ReplicationMode::Sync, ReplicationState::Current);
        assert_eq!(state(&current), "OK");
        assert_eq!(
            (&document(&current)["state"], &document(&current)["mode"]),
            (&"current".into(), &"sync".into())
        );
        let offline = ReplicationJob {
            recoverable: false,
            unprotected_message: "node 'hp2' is offline".into(),
            ..current
        };
        assert_eq!(state(&offline), "UNPROTECTED: node 'hp2' is offline");
        let progress = ReplicationProgress {
            phase: "copying".into(),
            done_bytes: 1 << 28,
            total_bytes: 1 << 30,
            bytes_per_second: 80 << 20,
        };
        let copying =
            ReplicationJob { progress: Some(progress), state: ReplicationState::Syncing.into(), ..offline };
        assert_eq!(state(&copying), "SYNCING (copying, 25% of 1024 MiB, 80 MiB/s)");
    }
}
