//! The calls behind `pvesr`.

use std::{fs, io, path::PathBuf, time::Duration};

use guestd_registry::{Registry, task::ProgressSink};
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::{
    guest::VmConfig,
    replication::{JobId, Mode},
};
use quorate_proto::guest::v1 as api;
use quorate_types::{Reason, Vmid};
use tokio::sync::oneshot;
use tonic::Code;

use super::{
    busy, record,
    run::{Survey, job_volumes},
    target::Target,
};
use crate::{
    Error, Replication, Result,
    error::{failed, rejected},
    jobs::job_error,
    store::{self, Read},
    timestamp,
};

/// The requests for a job that may wait for its next run.
const REQUESTS_MAX: usize = 64;
/// How long the shutdown of the host waits for the last runs.
pub const LAST_RUNS_WAIT: Duration = Duration::from_secs(120);

/// Rejects a job that could not run, and returns a warning for each disk that it would not protect.
pub(crate) async fn check(
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
    target: &str,
) -> Result<Vec<String>> {
    let (wanted, mut obstacles) = job_volumes(registry, vmid, config).await?;
    let storages = registry.storages.storage_config().await?;
    for name in super::datasets::storages_of(wanted.values()) {
        if !storages.get(&name).is_some_and(|entry| entry.is_for(target)) {
            obstacles.push(format!("storage '{name}' is not enabled on node '{target}'; add the node to it"));
        }
    }
    if wanted.is_empty() && obstacles.is_empty() {
        obstacles.push("it has no local volume to replicate".to_owned());
    }
    if !obstacles.is_empty() {
        return Err(rejected(vmid, Reason::ReplicationUnsupported, obstacles.join("; ")));
    }
    let selection = store::selection(registry, vmid, config).await?;
    let unprotected = selection.excluded.iter().chain(&selection.unsupported);
    Ok(unprotected
        .map(|one| format!("{one} is not replicated, so HA cannot restart the guest on the replica"))
        .collect())
}

/// Adds the progress, the next run and the cause of a delay, which are not in the record.
pub(crate) fn describe(replication: &Replication, id: JobId, job: &mut api::ReplicationJob) {
    let jobs = replication.scheduled.jobs.lock();
    let Some(status) = jobs.get(&id) else { return };
    let is_active = !matches!(job.state(), api::ReplicationState::Disabled | api::ReplicationState::Removing);
    if let Some(report) = status.report.as_ref().filter(|_| status.is_running && is_active) {
        job.set_state(api::ReplicationState::Syncing);
        job.progress = Some(api::ReplicationProgress { phase: "sending".to_owned(), ..report.progress() });
        return;
    }
    job.next_sync = status.due.map(|due| timestamp(due.max(now())));
    if let Some(delay) = status.delay.as_ref().filter(|_| job.error.is_empty()) {
        job.error.clone_from(&delay.cause);
    }
}

/// Starts a run that takes its snapshot after this call.
pub(crate) async fn run_now(replication: &Replication, id: JobId, wait: bool) -> Result<()> {
    let registry = &replication.registry;
    let jobs = store::jobs(registry, Read::Latest).await?.value.jobs();
    if !jobs.iter().any(|job| job.id == id && job.mode == Mode::Scheduled && job.is_active()) {
        return Err(failed(id.vmid, format!("job {id} is disabled, invalid or being deleted")));
    }
    registry.load_config(id.vmid).await?;
    store::scheduled_record(registry, id.vmid, Read::Local).await?;
    let (state, (request, outcome)) = (&replication.scheduled, oneshot::channel());
    {
        let mut jobs = state.jobs.lock();
        let status = jobs.entry(id).or_default();
        status.requests.retain(|request| !request.is_closed());
        if status.requests.len() >= REQUESTS_MAX {
            return Err(busy(id.vmid, format!("too many calls wait for job {id}")));
        }
        status.requests.push(request);
        status.is_new = true;
    }
    state.wake.notify_one();
    if !wait {
        return Ok(());
    }
    let outcome = outcome.await.unwrap_or_else(|_| Err("it has moved or ended before its run".to_owned()));
    outcome.map_err(|cause| job_error(id, Code::FailedPrecondition, Reason::ReplicationFailed, cause))
}

/// Replicates the last writes of the guests that were shut down with the host. Until that has succeeded, the record keeps HA from
/// restarting the guests without those writes.
pub async fn send_last_writes(replication: &Replication) {
    let registry = &replication.registry;
    let statuses = replication.scheduled.jobs.lock().keys().copied().collect::<Vec<JobId>>();
    let last_run = |id: JobId| async move {
        let run = async {
            let record = record::read_or_new(registry, id.vmid, Read::Local).await?.value;
            let Some(state) = record.jobs.get(&id.number).filter(|state| state.replica.is_some()) else {
                return Ok(());
            };
            let time = now();
            record::update_job(registry, (id, &state.target), |state| state.shutdown_time = Some(time))
                .await?;
            // A snapshot of the same second would count as an earlier one.
            tokio::time::sleep(Duration::from_secs(1)).await;
            run_now(replication, id, true).await
        };
        let cause = match tokio::time::timeout(LAST_RUNS_WAIT, run).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => chain(&error),
            Err(_) => format!("it takes more than {} s", LAST_RUNS_WAIT.as_secs()),
        };
        let message = format!("replication job {id} lacks the last writes before the shutdown: {cause}");
        registry.cluster_log(Priority::Warning, message).await;
    };
    futures_util::future::join_all(statuses.into_iter().map(last_run)).await;
}

pub(super) fn log_path(registry: &Registry, id: JobId) -> PathBuf {
    registry.root.replication_dir(id.vmid).join(format!("job-{}.log", id.number))
}

/// The log of a job's running or last run on this node.
pub(crate) async fn log(replication: &Replication, id: JobId) -> Result<Vec<String>> {
    let report = replication.scheduled.jobs.lock().get(&id).and_then(|status| status.report.clone());
    if let Some(report) = report {
        return Ok(report.lines());
    }
    let path = log_path(&replication.registry, id);
    let read = move || match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(Error::file(path)),
    };
    Ok(guestd_volumes::blocking(read).await?.lines().map(str::to_owned).collect())
}

/// Checks that both nodes have the recorded snapshot of each volume, with the same GUID. ZFS has verified the data by its
/// checksums, so no bytes are compared.
pub(crate) async fn verify(replication: &Replication, id: JobId, progress: &ProgressSink) -> Result<u64> {
    let registry = &replication.registry;
    let (vmid, turns) = (id.vmid, &replication.scheduled.turns);
    let turn = turns.try_claim(vmid).ok_or_else(|| busy(vmid, "it is being replicated; retry"))?;
    let record = record::read_or_new(registry, vmid, Read::Latest).await?.value;
    let state = record.jobs.get(&id.number).filter(|_| record.source == registry.node);
    let Some((node, replica)) = state.and_then(|state| Some((&state.target, state.replica.as_ref()?))) else {
        let cause = format!("job {id} has no complete replica yet");
        return Err(rejected(vmid, Reason::ReplicaNotCurrent, cause));
    };
    let config = registry.load_config(vmid).await?.config;
    let (wanted, _) = job_volumes(registry, vmid, &config).await?;
    let target = Target::of_job(registry, id, node);
    let survey = turn.run(Survey::take(&target, &config, &wanted)).await?;
    let mut differing = Vec::new();
    for volume in replica.volumes.iter().filter(|volume| wanted.contains_key(*volume)) {
        let [ours, theirs] = [&survey.source, &survey.target]
            .map(|all| Some(all.iter().find(|one| one.id == *volume)?.named(&replica.snapshot)?.guid));
        if ours.is_some() && ours == theirs {
            progress.log(format!("{volume}: both nodes have snapshot '{}'", replica.snapshot));
        } else {
            differing.push(volume.clone());
        }
    }
    record::withdraw(registry, (id, node), &differing).await?;
    if differing.is_empty() {
        return Ok(0);
    }
    let (volumes, name) = (differing.join(", "), &replica.snapshot);
    let message =
        format!("guest {vmid}: the nodes do not share snapshot '{name}' of {volumes}; the job runs again");
    Err(Error::new(Code::DataLoss, Reason::ReplicaDiffers, message))
}
