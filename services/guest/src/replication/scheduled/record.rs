//! Changes of a guest's record.

use quorate_client::Transaction;
use quorate_formats::replication::{
    JobId, Mode,
    scheduled::{JobState, Record},
};
use quorate_types::Vmid;

use super::busy;
use crate::{
    error::Error,
    registry::Guests,
    replication::store::{self, Read, Stored},
};

/// Attempts of a compare-and-swap.
const ATTEMPTS: usize = 5;

/// Changes the record, if there is one, and returns the result.
pub(super) async fn update(
    guests: &Guests,
    vmid: Vmid,
    change: impl Fn(&mut Record) -> Result<(), Error>,
) -> Result<Option<Record>, Error> {
    for _ in 0..ATTEMPTS {
        let Some(stored) = store::scheduled_record(guests, vmid, Read::Latest).await? else {
            return Ok(None);
        };
        let mut next = stored.value.clone();
        change(&mut next)?;
        if next == stored.value || write(guests, vmid, &next, stored.version, Transaction::default()).await? {
            return Ok(Some(next));
        }
    }
    Err(busy(vmid, "its replication record keeps changing; retry"))
}

/// Changes the state of a job that still replicates from this node to `target`.
pub(super) async fn update_job(
    guests: &Guests,
    (id, target): (JobId, &str),
    change: impl Fn(&mut JobState),
) -> Result<(), Error> {
    let gone = || busy(id.vmid, format!("job {id} no longer replicates from this node to node '{target}'"));
    let updated = update(guests, id.vmid, |record| {
        let is_ours = record.source == guests.node;
        let state = record.jobs.get_mut(&id.number).filter(|state| is_ours && state.target == target);
        state.map(&change).ok_or_else(gone)
    });
    updated.await?.map(drop).ok_or_else(gone)
}

/// Commits `transaction` with a record that replaces `version`; `false` if another write was first.
pub(super) async fn write(
    guests: &Guests,
    vmid: Vmid,
    record: &Record,
    version: u64,
    mut transaction: Transaction,
) -> Result<bool, Error> {
    store::put_record(guests, &mut transaction, (Mode::Scheduled, vmid), record.print(), version).await?;
    commit(guests, transaction).await
}

/// Returns `false` if another write was first.
pub(super) async fn commit(guests: &Guests, transaction: Transaction) -> Result<bool, Error> {
    match guests.store.transact(transaction).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_conflict() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The record of a guest that this node owns, or the one that it would get.
pub(super) async fn read_or_new(guests: &Guests, vmid: Vmid, how: Read) -> Result<Stored<Record>, Error> {
    let stored = store::scheduled_record(guests, vmid, how).await?;
    Ok(stored.unwrap_or_else(|| Stored { value: Record::new(&guests.node), version: 0 }))
}
