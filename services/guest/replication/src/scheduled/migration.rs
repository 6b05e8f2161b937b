//! Migrations that send ZFS volumes with their snapshots.
//!
//! To a job's target, the transfer is a run of that job, and the source keeps its volumes as the new replica. Any other volume
//! gets a snapshot of the migration, which is deleted afterwards.

use std::{sync::Arc, time::Duration};

use guestd_registry::{Error as GuestError, MIGRATION_ID, Registry};
use quorate_client::{Priority, Transaction};
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    replication::{Job, JobId, scheduled::Record},
};
use quorate_proto::guest::v1::{self as api, VolumeTransfer, replica_purpose::Purpose};
use quorate_storage::datasets::is_migration_snapshot;
use quorate_types::Vmid;

use super::{
    busy, datasets,
    owner::settle_takeover,
    record,
    report::Report,
    run::{Survey, Transfer, Wanted, job_volumes},
    scheduler, takeover,
    target::Target,
    tracker,
    turn::Turn,
};
use crate::{
    Replication, Result,
    error::failed,
    store::{self, Read},
};

/// How long a preflight check waits for the target, with the guest lock.
const CHECK_WAIT: Duration = Duration::from_secs(20);
/// The attempts to delete what an aborted migration has sent, and the pause between two: the target's QEMU may still run.
const DISCARD_ATTEMPTS: u32 = 10;
const DISCARD_PAUSE: Duration = Duration::from_secs(3);

/// The volumes that a migration has sent outside of any job, which an abort must delete.
pub(super) struct Sent {
    node: String,
    migration_id: String,
    volumes: Vec<String>,
}

/// The guest's record, with a state for each job.
async fn record_with_jobs(registry: &Registry, vmid: Vmid) -> Result<(Record, Vec<Job>)> {
    let mut record = record::read_or_new(registry, vmid, Read::Local).await?.value;
    let jobs = scheduler::parsable_jobs_of(registry, vmid).await?;
    if record.source != registry.node {
        record = record.taken_over(&registry.node);
    }
    scheduler::add_states(&mut record, &jobs);
    Ok((record, jobs))
}

fn job_to(record: &Record, node: &str) -> Option<u32> {
    record.jobs.iter().find(|(_, state)| state.target == node).map(|(number, _)| *number)
}

/// Marks the volumes that are sent with their snapshots, and adds the obstacles to that. The caller holds the guest lock.
pub(crate) async fn plan(
    replication: &Replication,
    vmid: Vmid,
    request: &api::BeginMigrationRequest,
    begun: &mut api::BeginMigrationResponse,
) -> Result<()> {
    let registry = &replication.registry;
    let storages = registry.storages.storage_config().await?;
    let (record, jobs) = record_with_jobs(registry, vmid).await?;
    let is_on_zfs = |one: &api::GuestVolume| {
        one.volume_id.parse().is_ok_and(|volume: VolumeId| datasets::is_zfs(&storages, volume.storage()))
    };
    if !begun.volumes.iter().any(is_on_zfs)
        || store::sync_record(registry, vmid, Read::Local).await?.is_some()
    {
        return Ok(());
    }
    if !request.check_only {
        settle_takeover(replication, vmid).await?;
    }
    let config = registry.load_config(vmid).await?.config;
    let replicated =
        if record.jobs.is_empty() { Wanted::new() } else { job_volumes(registry, vmid, &config).await?.0 };
    let job = job_to(&record, &request.target);
    if let Some(job) = jobs.iter().find(|one| Some(one.id.number) == job && one.removal.is_some()) {
        begun.obstacles.push(format!("replication job {} is being deleted; retry once it is gone", job.id));
    }
    let mut others = Wanted::new();
    for moved in &mut begun.volumes {
        let volume = moved.volume_id.parse::<VolumeId>()?.without_base();
        let storage =
            Some(request.target_storage.as_str()).filter(|name| !name.is_empty()).unwrap_or(volume.storage());
        let is_replicated = replicated.contains_key(&volume.to_string());
        if moved.shared
            || moved.read_only
            || !is_on_zfs(moved)
            || volume.is_cloudinit()
            || volume.owner() != Some(vmid)
        {
            continue;
        }
        if is_replicated && storage != volume.storage() {
            begun.obstacles.push(format!(
                "disk {} ({volume}) is replicated, so it cannot change its storage in a migration; omit the target storage",
                moved.key
            ));
        } else if is_replicated
            || (datasets::is_zfs(&storages, storage)
                && !registry.storages.native_snapshots(&volume).await?.is_empty())
        {
            moved.set_transfer(VolumeTransfer::Snapshots);
            moved.stays_as_replica = is_replicated && job.is_some();
            if !moved.stays_as_replica {
                let id = format!("{storage}:{}", volume.file_name());
                if let Some(other) = others.insert(id.clone(), volume.clone()) {
                    begun.obstacles.push(format!(
                        "{other} and {volume} would both become {id}; omit the target storage"
                    ));
                }
            }
        }
    }
    let of_job = job.map(|number| (Purpose::Job(number), replicated));
    for (purpose, wanted) in
        of_job.into_iter().chain([(Purpose::MigrationId(request.migration_id.clone()), others)])
    {
        if !wanted.is_empty() {
            let target = Target::new(registry, vmid, &request.target, purpose);
            begun.obstacles.extend(find_obstacle(&target, (&config, &record), &wanted).await);
        }
    }
    Ok(())
}

/// Why the volumes could not be sent to the target. An unreachable target is left to migrationd, which reports it as a temporary
/// obstacle.
async fn find_obstacle(
    target: &Target<'_>,
    (config, record): (&VmConfig, &Record),
    wanted: &Wanted,
) -> Option<String> {
    match tokio::time::timeout(CHECK_WAIT, Survey::take(target, config, wanted)).await.ok()? {
        Ok(mut survey) => {
            survey.record.clone_from(record);
            survey.run().check().err().map(|obstacle| obstacle.to_string())
        }
        Err(error) => {
            tracing::info!(
                vmid = target.vmid.get(),
                error = chain(&error),
                "cannot list the target's snapshots"
            );
            None
        }
    }
}

/// Ends any run of the guest's jobs, and has QEMU record the writes from now on.
pub(super) async fn begin_sending(
    replication: &Replication,
    vmid: Vmid,
    request: &api::SendVolumesRequest,
) -> Result<Turn> {
    let registry = &replication.registry;
    let _guest_lock = registry.lock_guest(vmid).await;
    let loaded = registry.load_latest_config(vmid).await?;
    if loaded.config.get(MIGRATION_ID) != Some(&request.migration_id) {
        return Err(busy(vmid, format!("migration '{}' has not locked it", request.migration_id)));
    }
    if request.require_stopped && registry.vmids_with_process().contains(&vmid) {
        return Err(GuestError::Running(vmid.get()).into());
    }
    let turn = replication.scheduled.turns.claim(vmid).await;
    if !request.trackers.is_empty() {
        tracker::start(&*registry.running_vm(vmid)?, &request.trackers).await?;
    }
    Ok(turn)
}

/// Snapshots the volumes, and sends what the target lacks.
pub(super) async fn send(
    replication: &Replication,
    turn: &Turn,
    request: &api::SendVolumesRequest,
    report: &Report,
) -> Result<()> {
    let (registry, vmid) = (&replication.registry, turn.vmid);
    let target = |purpose| Target {
        network: request.network.clone(),
        bytes_per_second: Some(request.bytes_per_second).filter(|limit| *limit > 0),
        ..Target::new(registry, vmid, &request.target, purpose)
    };
    let migration = Some(request.migration_id.as_str());
    let mut others = Wanted::new();
    for (from, to) in &request.volumes {
        others.insert(to.clone(), from.parse::<VolumeId>()?.without_base());
    }
    let (record, jobs) = record_with_jobs(registry, vmid).await?;
    if let Some(number) = job_to(&record, &request.target) {
        scheduler::store_states(registry, vmid, &jobs).await?;
        let (replicated, _) = job_volumes(registry, vmid, &registry.load_config(vmid).await?.config).await?;
        report.log(format!("running replication job {}", JobId { vmid, number }));
        Transfer { turn, target: target(Purpose::Job(number)), migration, volumes: None, report }
            .run()
            .await?;
        others.retain(|id, volume| replicated.get(id) != Some(volume));
    }
    if others.is_empty() {
        return Ok(());
    }
    let target = target(Purpose::MigrationId(request.migration_id.clone()));
    let (node, migration_id) = (request.target.clone(), request.migration_id.clone());
    let sent = Sent { node, migration_id, volumes: others.keys().cloned().collect() };
    replication.scheduled.sent.lock().insert(vmid, sent);
    Transfer { turn, target, migration, volumes: Some(others), report }.run().await
}

/// Adds the reversal of the job to the transaction that moves the guest. The caller holds the guest lock.
pub(crate) async fn commit(
    replication: &Replication,
    vmid: Vmid,
    target: &str,
    transaction: &mut Transaction,
) -> Result<()> {
    let registry = &replication.registry;
    // From here on, the target's journal deletes the sent volumes after an abort.
    replication.scheduled.sent.lock().remove(&vmid);
    let Some(stored) = store::scheduled_record(registry, vmid, Read::Local).await? else { return Ok(()) };
    let record = match stored.value {
        // The guest has no volume on ZFS. Otherwise the planning of the migration would have completed the takeover.
        record if record.source != registry.node => {
            Record { rollback: None, ..record.taken_over(&registry.node) }
        }
        record => record,
    };
    let (wanted, _) = job_volumes(registry, vmid, &registry.load_config(vmid).await?.config).await?;
    if record.rollback.is_some() && !wanted.is_empty() {
        return Err(failed(vmid, "its takeover by this node is not complete"));
    }
    // Both nodes have the recorded snapshot, and this one keeps the job's volumes.
    let mut kept = job_to(&record, target).and_then(|number| record.jobs[&number].replica.clone());
    kept.iter_mut().for_each(|replica| replica.volumes.retain(|id| wanted.contains_key(id)));
    let next = Record { rollback: None, ..record.migrated(target, kept) };
    store::put_scheduled(transaction, vmid, &next, stored.version);
    Ok(())
}

/// Cleans up in the background, on the source after an abort and on the target after the commit.
pub fn clean_up_snapshots(replication: &Arc<Replication>, vmid: Vmid) {
    let sent = replication.scheduled.sent.lock().remove(&vmid);
    replication.scheduled.created.lock().remove(&vmid);
    let replication = replication.clone();
    tokio::spawn(async move {
        takeover::note_newest(&replication.registry, vmid).await;
        if let Err(error) = delete_own_snapshots(&replication, vmid).await {
            tracing::info!(
                vmid = vmid.get(),
                error = chain(&error),
                "cannot delete the snapshots of a migration"
            );
        }
        if let Some(sent) = sent {
            discard(&replication.registry, vmid, sent).await;
        }
    });
}

async fn delete_own_snapshots(replication: &Replication, vmid: Vmid) -> Result<()> {
    let registry = &replication.registry;
    let names = datasets::zfs_storages(registry, vmid).await?;
    let has_any = |volume: &replication_core::scheduled::Volume| {
        volume.snapshots.iter().any(|snapshot| is_migration_snapshot(&snapshot.name))
    };
    if !datasets::list(registry, vmid, &names).await?.iter().any(has_any) {
        return Ok(());
    }
    let guest_lock = registry.lock_guest(vmid).await;
    if registry.load_latest_config(vmid).await?.config.get(MIGRATION_ID).is_some() {
        return Ok(());
    }
    let _turn = replication.scheduled.turns.claim(vmid).await;
    drop(guest_lock);
    let volumes = datasets::list(registry, vmid, &names).await?;
    datasets::delete_snapshots(registry, &volumes, is_migration_snapshot).await.map(drop)
}

async fn discard(registry: &Registry, vmid: Vmid, Sent { node, migration_id, volumes }: Sent) {
    let target = Target::new(registry, vmid, &node, Purpose::MigrationId(migration_id));
    let mut left = Vec::new();
    for _ in 0..DISCARD_ATTEMPTS {
        match target.delete(volumes.clone()).await {
            Ok(causes) => {
                left = causes;
                break;
            }
            Err(error) => left = vec![format!("{} may stay: {}", volumes.join(", "), chain(&error))],
        }
        tokio::time::sleep(DISCARD_PAUSE).await;
    }
    for cause in left {
        let message = format!("guest {vmid}: after its migration was aborted, {cause}");
        registry.cluster_log(Priority::Warning, message).await;
    }
}
