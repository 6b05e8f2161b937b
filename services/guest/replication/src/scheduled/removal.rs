//! The end of a job: its replica, its snapshots, its state and its section.

use std::{collections::BTreeSet, time::Duration};

use guestd_registry::{MIGRATION_ID, Registry};
use quorate_client::{Priority, Transaction};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{self, JobId, Mode, Removal},
};
use quorate_types::Vmid;

use super::{
    busy,
    control::log_path,
    datasets, record,
    run::{Survey, job_volumes},
    takeover,
    target::Target,
    turn::Turn,
};
use crate::{
    Replication, Result, files,
    store::{self, Read},
};

/// How long the destruction of a guest waits for each target.
const DESTROY_WAIT: Duration = Duration::from_secs(60);

/// Deletes a job's volumes on its target, and returns why some stay.
async fn delete_replica(registry: &Registry, id: JobId, node: &str) -> Result<Vec<String>> {
    record::update_job(registry, (id, node), |state| state.replica = None).await?;
    let config = registry.load_latest_config(id.vmid).await?.config;
    let (wanted, _) = job_volumes(registry, id.vmid, &config).await?;
    let target = Target::of_job(registry, id, node);
    let survey = Survey::take(&target, &config, &wanted).await?;
    let copies = survey.run().copies(id);
    let unproven =
        survey.target.iter().filter(|copy| wanted.contains_key(&copy.id) && !copies.contains(&copy.id));
    let mut left: Vec<String> = unproven
        .map(|copy| format!("{} stays on node '{node}': it may have data that the guest lacks", copy.id))
        .collect();
    left.extend(target.delete(copies).await?);
    Ok(left)
}

/// Deletes the replicas of a guest that is being destroyed, and returns why some stay. The caller holds the guest lock.
pub(crate) async fn remove_replicas(replication: &Replication, vmid: Vmid) -> Vec<String> {
    let registry = &replication.registry;
    takeover::note_departure(registry, vmid).await;
    let record = match store::scheduled_record(registry, vmid, Read::Local).await {
        Ok(Some(stored)) => stored.value,
        Ok(None) => return Vec::new(),
        Err(error) => return vec![format!("its replicas stay: {}", chain(&error))],
    };
    let (_turn, mut left) = (replication.scheduled.turns.claim(vmid).await, Vec::new());
    for (number, state) in record.jobs {
        let deleted = delete_replica(registry, JobId { vmid, number }, &state.target);
        let cause = match tokio::time::timeout(DESTROY_WAIT, deleted).await {
            Ok(Ok(causes)) => {
                left.extend(causes);
                continue;
            }
            Ok(Err(error)) => chain(&error),
            Err(_) => "the node does not respond".to_owned(),
        };
        left.push(format!("the replica on node '{}' stays: {cause}", state.target));
    }
    left
}

/// Deletes a job's snapshots on this node, and returns why some stay.
pub(super) async fn delete_snapshots(
    registry: &Registry,
    id: JobId,
    required: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let volumes = datasets::list_all(registry, id.vmid, required).await?;
    datasets::delete_snapshots(registry, &volumes, |name| {
        JobId::of_snapshot(name).is_some_and(|(job, _)| job == id)
    })
    .await
}

/// Cleans up after a job that is marked for removal or has left the file, and then deletes it.
pub(super) async fn remove(registry: &Registry, turn: &Turn, id: JobId, removal: Removal) -> Result<()> {
    let vmid = id.vmid;
    let config = registry.load_latest_config(vmid).await?.config;
    // The replica may be about to become the guest's only copy.
    if config.get(MIGRATION_ID).is_some() {
        return Err(busy(vmid, "it is being migrated"));
    }
    let record = record::read_or_new(registry, vmid, Read::Latest).await?.value;
    if record.rollback.is_some() && record.source == registry.node {
        return Err(busy(vmid, "its takeover by this node is not complete"));
    }
    let mut left = Vec::new();
    // After a move by hand, the other node may have the only current data.
    if let Some(state) = record.jobs.get(&id.number).filter(|_| record.source == registry.node) {
        record::update_job(registry, (id, &state.target), |state| state.replica = None).await?;
        if removal == Removal::Full && registry.cluster_nodes().await?.contains_key(&state.target) {
            left = turn.run(delete_replica(registry, id, &state.target)).await?;
        }
        let (wanted, _) = job_volumes(registry, vmid, &config).await?;
        left.extend(delete_snapshots(registry, id, &datasets::storages_of(wanted.values())).await?);
    }
    forget(registry, id).await?;
    for cause in left {
        registry.cluster_log(Priority::Warning, format!("replication job {id}: {cause}")).await;
    }
    registry.cluster_log(Priority::Info, format!("replication job {id} is deleted")).await;
    if let Err(error) = files::remove(log_path(registry, id)).await {
        tracing::debug!(%id, error = chain(&error), "cannot delete the log of a replication job");
    }
    Ok(())
}

/// Deletes the section and the state in one transaction.
async fn forget(registry: &Registry, id: JobId) -> Result<()> {
    let (mut jobs, mut transaction) = (store::jobs(registry, Read::Latest).await?, Transaction::default());
    let is_marked = jobs.value.jobs().iter().any(|job| job.id == id && job.removal.is_some());
    if jobs.value.contains(id) && !is_marked {
        return Ok(());
    }
    if jobs.value.remove(id) {
        transaction.put(REPLICATION_CFG, jobs.value.to_string(), Some(jobs.version));
    } else {
        transaction.check(REPLICATION_CFG, jobs.version);
    }
    let mut stored = record::read_or_new(registry, id.vmid, Read::Latest).await?;
    stored.value.jobs.remove(&id.number);
    let is_written = if stored.value.jobs.is_empty() && stored.value.rollback.is_none() {
        if stored.version != 0 {
            transaction.delete(replication::path(Mode::Scheduled, id.vmid), Some(stored.version));
        }
        store::try_commit(registry, transaction).await?
    } else {
        record::write(registry, id.vmid, &stored.value, stored.version, transaction).await?
    };
    if is_written { Ok(()) } else { Err(busy(id.vmid, "its jobs have just changed")) }
}
