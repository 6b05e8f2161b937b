//! Changes of a guest's record.

use guestd_registry::Registry;
use quorate_client::Transaction;
use quorate_formats::replication::{
    JobId, Mode,
    scheduled::{JobState, Record, Replica},
};
use quorate_types::Vmid;

use super::busy;
use crate::{
    Result,
    store::{self, Read, Stored},
};

/// Attempts of a compare-and-swap.
const ATTEMPTS: usize = 5;

/// Changes the record, if there is one, and returns the result.
pub(super) async fn update(
    registry: &Registry,
    vmid: Vmid,
    change: impl Fn(&mut Record) -> Result<()>,
) -> Result<Option<Record>> {
    for _ in 0..ATTEMPTS {
        let Some(stored) = store::scheduled_record(registry, vmid, Read::Latest).await? else {
            return Ok(None);
        };
        let mut next = stored.value.clone();
        change(&mut next)?;
        if next == stored.value
            || write(registry, vmid, &next, stored.version, Transaction::default()).await?
        {
            return Ok(Some(next));
        }
    }
    Err(busy(vmid, "its replication record keeps changing; retry"))
}

/// Changes the state of a job that still replicates from this node to `target`.
pub(super) async fn update_job(
    registry: &Registry,
    (id, target): (JobId, &str),
    change: impl Fn(&mut JobState),
) -> Result<()> {
    let gone = || busy(id.vmid, format!("job {id} no longer replicates from this node to node '{target}'"));
    let updated = update(registry, id.vmid, |record| {
        let is_ours = record.source == registry.node;
        let state = record.jobs.get_mut(&id.number).filter(|state| is_ours && state.target == target);
        state.map(&change).ok_or_else(gone)
    });
    updated.await?.map(drop).ok_or_else(gone)
}

/// Removes these volumes from a job's recorded replica, so that no failover uses them. That also makes the job due.
pub(super) async fn withdraw(registry: &Registry, job: (JobId, &str), volumes: &[String]) -> Result<()> {
    let withdraw = |replica: &mut Replica| replica.volumes.retain(|id| !volumes.contains(id));
    update_job(registry, job, |state| state.replica.iter_mut().for_each(withdraw)).await
}

/// Commits `transaction` with a record that replaces `version`; `false` if another write was first.
pub(super) async fn write(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    version: u64,
    mut transaction: Transaction,
) -> Result<bool> {
    if version == 0 {
        store::ensure_directory(registry, Mode::Scheduled).await?;
    }
    store::put_scheduled(&mut transaction, vmid, record, version);
    store::try_commit(registry, transaction).await
}

/// The record of a guest that this node owns, or the one that it would get.
pub(super) async fn read_or_new(registry: &Registry, vmid: Vmid, how: Read) -> Result<Stored<Record>> {
    let stored = store::scheduled_record(registry, vmid, how).await?;
    Ok(stored.unwrap_or_else(|| Stored { value: Record::new(&registry.node), version: 0 }))
}
