//! The status of a job, as far as the config store records it. Every node computes the same.

use std::{collections::BTreeMap, time::Duration};

use guestd_registry::rpc::{guest_type, timestamp};
use quorate_formats::{
    replication::{
        Definition, Job, Mode, Selection,
        promotion::{self, Cluster, Rejection},
        scheduled,
        sync::{self, Cause, State},
    },
    syntax::{property, text},
};
use quorate_proto::guest::v1::{ConfigEntry, ReplicationJob, ReplicationMode, ReplicationState};
use quorate_types::GuestKind;

use super::{edit::Records, mode_of, setting};

/// A job's guest, as the config store records it.
pub(super) struct Guest {
    pub(super) node: String,
    pub(super) kind: GuestKind,
    pub(super) selection: Selection,
    pub(super) records: Records,
}

/// The cluster's quorum rule and nodes.
pub(super) struct Context {
    pub(super) cluster: Cluster,
    /// Whether each node is online.
    pub(super) nodes: BTreeMap<String, bool>,
}

/// A job as its section defines it, without a status.
pub(super) fn defined(definition: &Definition) -> ReplicationJob {
    let entry = |(key, value): &(String, String)| ConfigEntry {
        key: key.clone(),
        value: if key == "comment" { text::percent_decode(value) } else { value.clone() },
    };
    let mode = match definition.job.as_ref().map(|job| job.mode) {
        Ok(Mode::Sync) => ReplicationMode::Sync,
        Ok(Mode::Scheduled) => ReplicationMode::Scheduled,
        Err(_) => ReplicationMode::Unspecified,
    };
    ReplicationJob {
        id: definition.id.map_or_else(|| definition.name.clone(), |id| id.to_string()),
        vmid: definition.id.map_or(0, |id| id.vmid.get()),
        number: definition.id.map_or(0, |id| id.number),
        entries: definition.settings.iter().map(entry).collect(),
        mode: mode.into(),
        enabled: setting(definition, "disable").and_then(property::boolean) != Some(true),
        target: setting(definition, "target").unwrap_or_default().to_owned(),
        ..ReplicationJob::default()
    }
}

/// Marks a job that cannot run.
pub(super) fn blocked(status: ReplicationJob, problem: String) -> ReplicationJob {
    ReplicationJob {
        state: ReplicationState::Failed.into(),
        unprotected_message: "its replication job cannot run".to_owned(),
        problem,
        ..status
    }
}

/// A job of an existing guest.
pub(super) fn recorded(definition: &Definition, guest: &Guest, context: &Context) -> ReplicationJob {
    let (mut status, owner) = (defined(definition), guest.node.as_str());
    owner.clone_into(&mut status.source);
    status.set_guest_type(guest_type(guest.kind));
    let recorded = definition.id.and_then(|id| guest.records.target(id, mode_of(definition)));
    let job = match &definition.job {
        Ok(job) => job,
        Err(problem) => return blocked(status, problem.clone()),
    };
    let Some(target) = recorded.or_else(|| job.target_from(owner)) else {
        let remedy = format!("run 'pvesr delete {} --force', and create it with another target", job.id);
        return blocked(status, format!("its target is the guest's own node; {remedy}"));
    };
    target.clone_into(&mut status.target);
    let selected = guest.selection.volumes.iter().filter(|it| it.is_required || job.mode == Mode::Scheduled);
    status.volumes = selected.map(|selected| selected.id()).collect();
    let omitted = guest.selection.excluded.iter().chain(&guest.selection.unsupported);
    status.warnings =
        omitted.map(|it| format!("{it} is not replicated, so HA cannot use the replica")).collect();
    let obstacle = match job.mode {
        Mode::Sync => of_sync(&mut status, guest, context.cluster),
        Mode::Scheduled => of_scheduled(&mut status, job, guest),
    };
    let obstacle = match context.nodes.get(target) {
        _ if job.removal.is_some() => {
            status.set_state(ReplicationState::Removing);
            Some("its replication job is being deleted".to_owned())
        }
        None => {
            let remedy = format!("run 'pvesr delete {} --force'", job.id);
            return blocked(status, format!("node '{target}' is not a member of the cluster; {remedy}"));
        }
        _ if job.is_disabled => {
            status.set_state(ReplicationState::Disabled);
            // A job that was disabled by hand keeps its record until the guest's node has noticed.
            obstacle.map(|_| "its replication job is disabled".to_owned())
        }
        Some(false) => obstacle.or_else(|| Some(format!("node '{target}' is offline"))),
        Some(true) => obstacle,
    };
    status.recoverable = obstacle.is_none();
    status.unprotected_message = obstacle.unwrap_or_default();
    status
}

/// Fills in the state of a synchronous job, and returns why HA could not use its replica.
fn of_sync(status: &mut ReplicationJob, guest: &Guest, cluster: Cluster) -> Option<String> {
    let Some(record) = guest.records.sync.as_ref().map(|stored| &stored.value) else {
        status.set_state(ReplicationState::Pending);
        return Some(Cause::Created.to_string());
    };
    let is_new =
        record.min_stamp.is_none() && record.unprotected.is_some_and(|it| it.cause == Cause::Created);
    status.set_state(match record.state {
        State::Current => ReplicationState::Current,
        State::Syncing => ReplicationState::Syncing,
        State::Stale if is_new => ReplicationState::Pending,
        State::Stale => ReplicationState::Stale,
    });
    status.diverged = record.is_diverged;
    if let Some(sync::Unprotected { since, cause }) = record.unprotected {
        status.unprotected_since = Some(timestamp(since));
        cause.as_str().clone_into(&mut status.unprotected_cause);
        return Some(cause.to_string());
    }
    let rejection = promotion::recover(record, &status.source, &guest.selection, &record.replica, cluster);
    rejection.err().map(|rejection| rejection.to_string())
}

/// Fills in the state of a scheduled job, and returns why HA could not use its replica.
fn of_scheduled(status: &mut ReplicationJob, job: &Job, guest: &Guest) -> Option<String> {
    let record = guest.records.scheduled.as_ref().map(|stored| &stored.value);
    let new = scheduled::JobState::default();
    let state = record.and_then(|record| record.jobs.get(&job.id.number)).unwrap_or(&new);
    status.set_state(match (state.failures, &state.replica) {
        (1.., _) => ReplicationState::Failed,
        (0, Some(_)) => ReplicationState::Current,
        (0, None) => ReplicationState::Pending,
    });
    status.last_sync = state.replica.as_ref().map(|replica| timestamp(replica.time));
    status.last_attempt = state.last_attempt.map(timestamp);
    status.duration =
        state.last_attempt.and_then(|_| Duration::from_millis(state.duration_ms).try_into().ok());
    (status.failures, status.error) = (state.failures, state.error.clone());
    let jobs = std::slice::from_ref(job);
    match record.map(|it| it.recover(&status.source, &guest.selection, jobs, &status.target)) {
        Some(Ok(_)) => None,
        None | Some(Err(Rejection::NoReplica { .. })) => {
            Some(format!("node '{}' has no complete replica yet", status.target))
        }
        Some(Err(rejection)) => Some(rejection.to_string()),
    }
}
