//! The steps that precede a start of the guest, or a copy, change, deletion or rollback of its volumes. The caller holds the
//! guest lock.

use guestd_registry::Registry;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId, references},
    paths,
    replication::scheduled::Replica,
};
use quorate_types::{Reason, Vmid};
use replication_core::scheduled::{Volume, receiver};

use super::{busy, datasets, record, scheduler, takeover, target::Target};
use crate::{
    Replication, Result,
    error::rejected,
    store::{self, Read},
};

/// How much earlier than its section a snapshot may seem to be, as after a correction of the clock.
const CLOCK_SLACK_SECONDS: u64 = 1;
/// The slack with a synchronous job, whose replica takes its snapshots by its own clock.
const SYNC_CLOCK_SLACK_SECONDS: u64 = 60;

/// Completes a takeover, or a move of the configuration by hand: reverses the job, and reverts all volumes to the recorded
/// snapshot. The caller has just read the configuration linearizably.
pub async fn settle_takeover(replication: &Replication, vmid: Vmid) -> Result<()> {
    let registry = &replication.registry;
    let record = store::scheduled_record(registry, vmid, Read::Local).await?.map(|stored| stored.value);
    if record.is_some_and(|record| record.source != registry.node || record.rollback.is_some()) {
        complete_takeover(replication, vmid).await?;
    }
    check_newest(registry, vmid).await?;
    takeover::note_newest(registry, vmid).await;
    Ok(())
}

/// Fails if a job has run before, the record does not know of that, and its target may have the newer copy. After a restore of
/// the config store, the guest may have run there last. This precedes each run too, and does not need the guest lock.
pub(super) async fn check_newest(registry: &Registry, vmid: Vmid) -> Result<()> {
    let mut jobs = scheduler::parsable_jobs_of(registry, vmid).await?;
    jobs.retain(|job| job.removal.is_none());
    if jobs.is_empty() || registry.is_running(vmid) {
        return Ok(());
    }
    let record = record::read_or_new(registry, vmid, Read::Local).await?.value;
    // An attempt gets its time only after this check has passed for all jobs, and a takeover chooses the copy for all of them.
    if record.jobs.values().any(|it| it.last_attempt.is_some() || it.replica.is_some() || it.is_diverged) {
        return Ok(());
    }
    for job in &jobs {
        let (id, Some(node)) = (job.id, job.target_from(&registry.node)) else { continue };
        let storages = datasets::zfs_storages(registry, vmid).await?;
        let ours = datasets::list(registry, vmid, &storages).await?;
        if ours.iter().all(|volume| volume.times(id).next().is_none()) {
            continue;
        }
        let mut theirs = Target::of_job(registry, id, node).list(storages).await;
        // So few bytes may be only the bookkeeping of ZFS. If they are data, a run still preserves them.
        for copy in theirs.iter_mut().flatten().filter(|copy| copy.written_bytes <= datasets::BOOKKEEPING_MAX)
        {
            copy.written_bytes = 0;
        }
        let is_ahead = |copy: &Volume| ours.iter().any(|own| own.id == copy.id && copy.is_ahead_of(own, id));
        let finding = match theirs {
            Ok(theirs) if !theirs.iter().any(is_ahead) => continue,
            Ok(_) => {
                let kind = registry.load_config(vmid).await?.kind;
                let [from, to] =
                    [registry.node.as_str(), node].map(|node| paths::guest_config(node, kind, vmid));
                format!(
                    "has newer data than this node; to use that, run 'pvesr delete {id} --force' and 'pvecm cfg mv {from} {to}'"
                )
            }
            Err(error) => {
                format!("may have newer data, but cannot be asked ({}); retry when it can", chain(&error))
            }
        };
        let cause = format!(
            "job {id} has no record of its runs, and node '{node}' {finding}; to use the volumes on this node, run only \
             'pvesr delete {id} --force'"
        );
        return Err(rejected(vmid, Reason::ReplicationRecordInvalid, cause));
    }
    Ok(())
}

async fn complete_takeover(replication: &Replication, vmid: Vmid) -> Result<()> {
    let registry = &replication.registry;
    // The mirror of an uncommitted migration has left any part of its writes in the volumes.
    if registry.hung(vmid).is_some() || registry.vm(vmid).is_some_and(|vm| vm.run_state().incoming.is_some())
    {
        return Err(busy(vmid, "its takeover waits until an earlier QEMU on this node has ended"));
    }
    let _turn = replication.scheduled.turns.claim(vmid).await;
    let config = registry.load_latest_config(vmid).await?.config;
    let adopted = record::update(registry, vmid, |record| {
        if record.source != registry.node {
            *record = record.taken_over(&registry.node);
        }
        Ok(())
    });
    let Some(replica) = adopted.await?.and_then(|record| record.rollback) else { return Ok(()) };
    // A guest that already runs here has arrived by a complete migration, so its volumes are newer than the snapshot.
    if !registry.vmids_with_process().contains(&vmid) {
        let required = store::selection(registry, vmid, &config).await?.required();
        for id in required.difference(&replica.volumes) {
            let message =
                format!("guest {vmid}: {id} is not part of the replica, so it may be missing or outdated");
            registry.cluster_log(Priority::Warning, message).await;
        }
        let named: Vec<VolumeId> = references::all(&config)
            .iter()
            .filter_map(|one| one.volume())
            .map(VolumeId::without_base)
            .collect();
        for id in &replica.volumes {
            let volume: VolumeId = id.parse()?;
            if named.contains(&volume) {
                revert(registry, vmid, &volume, &replica, required.contains(id)).await?;
            }
        }
        let message = format!(
            "guest {vmid}: its volumes on this node are at the replicated snapshot '{}'",
            replica.snapshot
        );
        registry.cluster_log(Priority::Notice, message).await;
    }
    takeover::note(registry, vmid, &replica).await?;
    let cleared = record::update(registry, vmid, |record| {
        record.rollback.take_if(|pending| record.source == registry.node && *pending == replica);
        Ok(())
    });
    cleared.await.map(drop)
}

async fn revert(
    registry: &Registry,
    vmid: Vmid,
    volume: &VolumeId,
    replica: &Replica,
    is_required: bool,
) -> Result<()> {
    let mut found = datasets::find(registry, vmid, volume).await?;
    if let Some(found) = &mut found
        && let Err(error) = datasets::discount_bookkeeping(registry, volume, found).await
    {
        // The guest must still start. At worst, a copy without writes is set aside unnecessarily.
        tracing::warn!(%volume, error = chain(&error), "cannot tell whether a replica has been written to");
    }
    if found.is_none() && is_required {
        let cause = format!(
            "{volume} does not exist; if 'pvesm list {}' shows it as {}-diverged-TIME, give it back its name with 'zfs rename'",
            volume.storage(),
            volume.name()
        );
        return Err(rejected(vmid, Reason::ReplicaCopyInvalid, cause));
    }
    let has_run_here = takeover::follows(registry, vmid, replica).await?;
    match found.and_then(|found| receiver::take_over(&found, &replica.snapshot, has_run_here)) {
        Some(preparation) => datasets::prepare(registry, vmid, volume, preparation).await.map(drop),
        None if !is_required => Ok(()),
        None => {
            let cause = format!(
                "{volume} lacks the replicated snapshot '{}', so its disks may be from different times; to start it anyway, \
                 delete its jobs with 'pvesr delete --force'",
                replica.snapshot
            );
            Err(rejected(vmid, Reason::ReplicaCopyInvalid, cause))
        }
    }
}

/// Ends a running transfer, and withdraws from all replicas these volumes, which are about to be deleted, replaced or reverted.
pub(crate) async fn before_write(replication: &Replication, vmid: Vmid, volumes: &[VolumeId]) -> Result<()> {
    let registry = &replication.registry;
    if volumes.is_empty() || store::scheduled_record(registry, vmid, Read::Local).await?.is_none() {
        return Ok(());
    }
    let storages = registry.storages.storage_config().await?;
    if !volumes.iter().any(|volume| datasets::is_zfs(&storages, volume.storage())) {
        return Ok(());
    }
    settle_takeover(replication, vmid).await?;
    let _turn = replication.scheduled.turns.claim(vmid).await;
    let withdrawn = record::update(registry, vmid, |record| {
        for volume in volumes {
            record.forget_volume(&volume.without_base().to_string());
        }
        Ok(())
    });
    withdrawn.await.map(drop)
}

/// Ends a transfer that would keep ZFS from deleting this snapshot.
pub async fn before_snapshot_deletion(replication: &Replication, vmid: Vmid, name: &str) {
    let turns = &replication.scheduled.turns;
    if turns.is_sending(vmid, name) {
        drop(turns.claim(vmid).await);
    }
}

/// Rejects the use of a snapshot whose volumes have an earlier one of that name instead. A failover leaves the earlier one if the
/// snapshot was deleted and taken again after the last run.
pub async fn check_snapshot(registry: &Registry, vmid: Vmid, name: &str, section: &VmConfig) -> Result<()> {
    let is_sync = store::sync_record(registry, vmid, Read::Local).await?.is_some();
    let slack = if is_sync { SYNC_CLOCK_SLACK_SECONDS } else { CLOCK_SLACK_SECONDS };
    let (storages, taken) = (registry.storages.storage_config().await?, section.number("snaptime", 0));
    let disks = references::active(section);
    let volumes =
        disks.iter().filter(|one| one.is_attached() && !one.is_read_only).filter_map(|one| one.volume());
    for volume in volumes.filter(|volume| datasets::is_zfs(&storages, volume.storage())) {
        let created = datasets::snapshot_time(registry, volume, name).await?;
        if let Some(created) = created.filter(|created| created.saturating_add(slack) < taken) {
            let cause = format!(
                "{volume} has an earlier snapshot '{name}', taken {} s before the guest's, which was not replicated before a \
                 failover; delete the snapshot, or remove its 'snaptime' from the configuration to use the earlier disks",
                taken - created
            );
            return Err(rejected(vmid, Reason::ReplicaCopyInvalid, cause));
        }
    }
    Ok(())
}
