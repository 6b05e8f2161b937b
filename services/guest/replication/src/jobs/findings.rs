//! Findings about replication. Each node reports the jobs of its own guests.
//!
//! clusterd reports a job that is invalid in itself, as it does every rejected setting.

use guest_core::schedule::next_after;
use guestd_registry::Registry;
use jiff::{Timestamp, tz::TimeZone};
use quorate_daemon::findings::{Finding, error, info, warning};
use quorate_formats::{
    ha::resources::RequestedState,
    replication::{Job, Mode, sync::Cause},
};
use quorate_proto::guest::v1::{ReplicationJob, ReplicationState};
use quorate_types::Reason;

use super::list::View;
use crate::{Replication, Result, sync::eligibility};

/// A scheduled job is overdue this many seconds after its time. It may have to wait for other jobs.
const OVERDUE_AFTER: i64 = 30 * 60;

/// Checks the jobs, and updates their metrics.
pub async fn check(replication: &Replication) -> Result<Vec<Finding>> {
    let registry = &replication.registry;
    let (view, now) = (View::read(registry).await?, Timestamp::now().as_second());
    let (mut findings, mut own) = (Vec::new(), Vec::new());
    for definition in &view.definitions {
        // Every node reports the job of a missing guest, and it is listed once.
        if view.owner(definition).is_some_and(|owner| owner != registry.node) {
            continue;
        }
        let mut status = view.status(replication, definition).await?;
        if let Ok(job) = &definition.job {
            if job.mode == Mode::Sync && job.is_active() && status.problem.is_empty() {
                status.problem = eligibility::start_obstacle(registry, job.id.vmid).await.unwrap_or_default();
            }
            let mut found = of_job(job, &status, registry.is_running(job.id.vmid), now);
            if found.is_none() && job.mode == Mode::Sync && job.is_active() {
                found = lacks_votes(registry, job, &status).await;
            }
            // had has the verdict on a guest that it is to run.
            let is_verdict = found.as_ref().is_some_and(|it| it.id == Reason::GuestUnprotected.as_str());
            if !is_verdict
                || replication.fencing.requested_state(job.id.vmid).await? != Some(RequestedState::Started)
            {
                findings.extend(found);
            }
        }
        own.extend((!status.source.is_empty()).then_some(status));
    }
    replication.metrics.set(&own);
    Ok(findings)
}

/// Warns if the cluster has shrunk so far that it loses quorum with either node of the job. The job continues, because its
/// replica still keeps the data.
async fn lacks_votes(registry: &Registry, job: &Job, status: &ReplicationJob) -> Option<Finding> {
    let obstacle = eligibility::vote_obstacle(registry, [&status.source, &status.target]).await?;
    let ((cause, remedy), id) = (obstacle.split_once("; ")?, job.id);
    let reason = format!("VM {} is replicated synchronously, but {cause}", id.vmid);
    let (object, remedy) = (format!("guest:{}", id.vmid), format!("{remedy}, or run 'pvesr delete {id}'"));
    Some(warning(Reason::GuestUnprotected, &status.source, &object, reason, &remedy))
}

fn time(time: &prost_types::Timestamp) -> String {
    Timestamp::from_second(time.seconds).map_or_else(|_| time.seconds.to_string(), |time| time.to_string())
}

pub(super) fn of_job(job: &Job, status: &ReplicationJob, is_running: bool, now: i64) -> Option<Finding> {
    let (id, node) = (job.id, &status.source);
    if !status.problem.is_empty() {
        let (cause, remedy) = status.problem.split_once("; ").unwrap_or((&status.problem, "correct that"));
        let reason = format!("replication job {id} cannot run: {cause}");
        return Some(error(Reason::ReplicationJobFailed, node, &format!("job:{id}"), reason, remedy));
    }
    match job.mode {
        _ if job.removal.is_some() => None,
        Mode::Sync => unprotected(job, status, is_running),
        Mode::Scheduled if job.is_disabled => None,
        Mode::Scheduled => failed_or_overdue(job, status, now),
    }
}

fn unprotected(job: &Job, status: &ReplicationJob, is_running: bool) -> Option<Finding> {
    if status.recoverable {
        return None;
    }
    let (id, vmid, target) = (job.id, job.id.vmid, &status.target);
    let since = status.unprotected_since.map(|since| format!(" since {}", time(&since))).unwrap_or_default();
    let mut reason =
        format!("VM {vmid} has no replica that HA could use{since}: {}", status.unprotected_message);
    if !status.error.is_empty() {
        reason += &format!("; the last copy failed: {}", status.error);
    }
    let is_first_copy = status.unprotected_cause == Cause::Created.as_str() && status.failures == 0;
    let (is_expected, remedy) = match status.state() {
        _ if job.is_disabled => (true, format!("run 'pvesr enable {id}'")),
        _ if status.diverged => (
            false,
            format!(
                "the copy on node '{target}' has writes that the VM lacks; save what you need from it, then run \
                 'pvesr update {id} --discard-replica'"
            ),
        ),
        _ if status.restart_needed => {
            (false, format!("replication begins at the next start; run 'qm reboot {vmid}'"))
        }
        ReplicationState::Current if status.unprotected_since.is_none() => {
            (false, "remove that cause".to_owned())
        }
        _ if !is_running => {
            (false, format!("wait for the copy; if 'pvesr status' shows no progress, run 'qm start {vmid}'"))
        }
        ReplicationState::Syncing | ReplicationState::Pending if status.failures == 0 => {
            (is_first_copy, "wait for the copy; 'pvesr status' shows its progress".to_owned())
        }
        _ => (false, format!("check node '{target}' and its storage; 'pvesr log {id}' has the details")),
    };
    let object = format!("guest:{vmid}");
    Some(match is_expected {
        true => info(Reason::GuestUnprotected, &status.source, &object, reason, &remedy),
        false => warning(Reason::GuestUnprotected, &status.source, &object, reason, &remedy),
    })
}

fn failed_or_overdue(job: &Job, status: &ReplicationJob, now: i64) -> Option<Finding> {
    let next = |after: i64| next_after(&job.schedule, after, &TimeZone::system());
    let due = match (status.last_sync, status.state()) {
        // A run may last until the next one is due, and a first copy for any time.
        (Some(last), ReplicationState::Syncing) => next(last.seconds).and_then(next),
        (None, ReplicationState::Syncing) => None,
        (Some(last), _) => next(last.seconds),
        (None, _) => status.next_sync.map(|time| time.seconds),
    };
    let fault = if status.failures > 0 {
        format!("has failed: {}", status.error)
    } else if due.is_some_and(|due| now > due.saturating_add(OVERDUE_AFTER)) {
        "is overdue".to_owned()
    } else if next(now).is_none() {
        format!("has no future run with the schedule '{}'", job.schedule_text)
    } else {
        return None;
    };
    let (id, target) = (job.id, &status.target);
    let replica = match &status.last_sync {
        Some(last) => format!("the replica on node '{target}' is from {}", time(last)),
        None => format!("node '{target}' has no complete replica"),
    };
    let remedy =
        format!("remove the cause, which 'pvesr log {id}' shows, then run 'pvesr schedule-now {id}'");
    let reason = format!("replication job {id} {fault}; {replica}");
    Some(warning(Reason::ReplicationJobFailed, &status.source, &format!("job:{id}"), reason, &remedy))
}
