//! Deletes a job, or all jobs of a guest. HA stops using the replica in the same transaction.

use guestd_registry::Registry;
use quorate_client::{Priority, Transaction};
use quorate_daemon::clock::now;
use quorate_formats::{
    paths::REPLICATION_CFG,
    replication::{self, Config, JobId, Mode, scheduled::Record as ScheduledRecord, sync::Cause},
};
use quorate_proto::guest::v1::{DeleteReplicationJobRequest, DeleteReplicationJobResponse};
use quorate_types::Vmid;

use super::{commit, edit::Records, find, invalid, job_id, mode_of, unknown};
use crate::{
    Replication, Result, scheduled,
    store::{self, Read, Stored},
    sync,
};

/// Deletes a job, or marks it for its guest's node to delete.
pub(super) async fn delete(
    registry: &Registry,
    request: &DeleteReplicationJobRequest,
) -> Result<DeleteReplicationJobResponse> {
    let id = job_id(request.vmid, request.number)?;
    let pending = commit(registry, || plan(registry, id, request)).await?;
    let event = match (pending, request.keep || request.force) {
        (true, false) => "is being deleted, with its replica",
        (true, true) => "is being deleted; its replica is kept",
        (false, _) => "was deleted; any replica is kept",
    };
    registry.cluster_log(Priority::Info, format!("replication job {id} {event}")).await;
    Ok(DeleteReplicationJobResponse { pending })
}

/// Returns the transaction of a deletion, and whether the job stays in the file until the guest's node has cleaned up.
async fn plan(
    registry: &Registry,
    id: JobId,
    request: &DeleteReplicationJobRequest,
) -> Result<(Transaction, bool)> {
    let Stored { value: mut config, version } = store::jobs(registry, Read::Latest).await?;
    let (definition, mut transaction) = (find(&config, id), Transaction::default());
    let mut pending = false;
    if request.force || registry.placement(id.vmid).await?.is_none() {
        config.remove(id);
        drop_records(registry, id, &config, &mut transaction).await?;
        if definition.is_none() && transaction.is_empty() {
            return Err(unknown(id));
        }
    } else {
        let definition = definition.ok_or_else(|| unknown(id))?;
        let (mode, records) = (mode_of(&definition), Records::read(registry, id.vmid).await?);
        // An invalid second job must not withdraw the replica of the valid one.
        let is_displaced = mode == Mode::Sync
            && config.jobs().iter().any(|job| job.id.vmid == id.vmid && job.id != id && job.mode == mode);
        let has_record = !is_displaced && records.target(id, mode).is_some();
        match config.set(id, [("remove_job", if request.keep { "local" } else { "full" })]) {
            Ok(_) => pending = true,
            Err(_) if request.keep || !has_record => drop(config.remove(id)),
            Err(cause) => {
                let cause = format!("{cause}; correct that first, or keep its replica with --keep");
                return Err(invalid(id, cause));
            }
        }
        if has_record {
            withdraw(id, mode, records, &mut transaction);
        }
    }
    transaction.put(REPLICATION_CFG, config.to_string(), Some(version));
    Ok((transaction, pending))
}

/// Adds the write after which HA no longer uses a job's replica.
fn withdraw(id: JobId, mode: Mode, records: Records, transaction: &mut Transaction) {
    match (mode, records.sync, records.scheduled) {
        (Mode::Sync, Some(Stored { value, version }), _) => {
            store::put_sync(transaction, id.vmid, &value.stale(Cause::Planned, now()), version);
        }
        (Mode::Scheduled, _, Some(Stored { mut value, version })) => {
            value.jobs.entry(id.number).and_modify(|state| state.replica = None);
            store::put_scheduled(transaction, id.vmid, &value, version);
        }
        _ => {}
    }
}

/// Adds the writes that remove a job from its guest's records, even from damaged ones. `rest` has the other jobs.
async fn drop_records(
    registry: &Registry,
    id: JobId,
    rest: &Config,
    transaction: &mut Transaction,
) -> Result<()> {
    let others = rest.definitions();
    let is_used =
        |mode| others.iter().any(|it| it.id.is_some_and(|it| it.vmid == id.vmid) && mode_of(it) == mode);
    let path = replication::path(Mode::Sync, id.vmid);
    if let Some(file) = registry.store.get(&path).await?.filter(|_| !is_used(Mode::Sync)) {
        transaction.delete(path, Some(file.version));
    }
    let path = replication::path(Mode::Scheduled, id.vmid);
    let Some(file) = registry.store.get(&path).await? else { return Ok(()) };
    match ScheduledRecord::parse(&path, &file.content) {
        Ok(mut record) => match record.jobs.remove(&id.number) {
            None => {}
            Some(_) if record.jobs.is_empty() => transaction.delete(path, Some(file.version)),
            Some(_) => transaction.put(path, record.print(), Some(file.version)),
        },
        // The other jobs then find their replicas again by the snapshots.
        Err(_) => transaction.delete(path, Some(file.version)),
    }
    Ok(())
}

/// Deletes the replicas of a guest that is being destroyed, and logs those that stay. The caller holds the guest lock.
pub async fn remove_replicas(replication: &Replication, vmid: Vmid) {
    let mut left = sync::upkeep::remove_replicas(replication, vmid).await;
    left.extend(scheduled::removal::remove_replicas(replication, vmid).await);
    if !left.is_empty() {
        let remedy = "a node deletes a synchronous one when it returns; delete any other with 'pvesm free'";
        let message = format!("guest {vmid}: replicas stay: {}; {remedy}", left.join("; "));
        replication.registry.cluster_log(Priority::Warning, message).await;
    }
}

/// Adds the writes that remove a guest's jobs and records, so that the next guest with its VMID inherits none.
///
/// A file that cannot be parsed is left as it is: it must not prevent the creation or the deletion of every guest.
pub async fn forget_guest(registry: &Registry, vmid: Vmid, transaction: &mut Transaction) -> Result<()> {
    if let Some(file) = registry.store.get(REPLICATION_CFG).await? {
        match Config::parse(&file.content) {
            Ok(mut config) => {
                if config.remove_guest(vmid) {
                    transaction.put(REPLICATION_CFG, config.to_string(), Some(file.version));
                }
            }
            Err(error) => {
                let message =
                    format!("{REPLICATION_CFG}: {error}; remove any job of guest {vmid} when you correct it");
                registry.cluster_log(Priority::Warning, message).await;
            }
        }
    }
    for path in [Mode::Sync, Mode::Scheduled].map(|mode| replication::path(mode, vmid)) {
        if registry.store.get(&path).await?.is_some() {
            // The deletion accepts any version, because the replica's node may still write the record.
            transaction.delete(path, None);
        }
    }
    Ok(())
}
