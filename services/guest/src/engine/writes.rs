//! The transactions that change a guest's configuration together with the records that own parts of it.
//!
//! The caller holds the guest lock.

use std::collections::BTreeSet;

use engine_core::{Record, SNAPSHOT_STATE, Snapshot};
use quorate_client::Transaction;
use quorate_formats::{
    guest::{VmConfig, VolumeId, references},
    paths::DELETIONS,
};
use quorate_types::Vmid;
use tonic::Code;

use super::Operation;
use crate::{
    error::{Error, VolumeError},
    ops::{cloud_init, configure::live_change},
    registry::{Guests, LoadedConfig},
    replication::sync::ops::guard,
};

/// Retries of an attach that has lost against a deletion by `pvesm free`.
const DELETION_RETRIES: usize = 10;

/// What a transaction does to the guest's lines in `user.cfg`.
#[derive(Clone, Copy)]
pub(crate) enum Permissions<'a> {
    Keep,
    /// It joins this pool, unless the name is empty.
    Join(&'a str),
    Drop,
}

/// Sets a config lock, and updates `loaded`. Version 0 stands for a free VMID. `also` adds to the record.
pub(crate) async fn lock(
    guests: &Guests,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    name: &str,
    also: impl FnOnce(&mut Record),
) -> Result<(), Error> {
    let mut next = Record { lock: Some(name.to_owned()), is_new: loaded.version == 0, ..operation.record() };
    also(&mut next);
    loaded.config.set("lock", name);
    acquire(guests, operation, loaded, next, Record::without_lock).await
}

/// Stores a configuration from which the operator has removed the lock, which its operation thereby loses.
pub(crate) async fn unlock(guests: &Guests, vmid: Vmid, loaded: &LoadedConfig) -> Result<(), Error> {
    let mut transaction = Transaction::default();
    for other in guests.volumes.journal.entries(Some(vmid)).await? {
        other.replace(&other.record.clone().without_lock(), &mut transaction)?;
    }
    let operation = guests.volumes.journal.begin(vmid);
    write(guests, &operation, operation.record(), (loaded, &loaded.config), transaction, Permissions::Keep)
        .await
}

/// Lists a snapshot as incomplete, and updates `loaded`. Unless a commit completes the section, the snapshot is then deleted.
pub(crate) async fn mark_snapshot(
    guests: &Guests,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    (snapshot, mut section, state): (Snapshot, VmConfig, &str),
    next: Record,
) -> Result<(), Error> {
    section.set(SNAPSHOT_STATE, state);
    let name = snapshot.name.clone();
    loaded.config.set_snapshot(&name, &section);
    let next = Record { snapshot: Some(snapshot), ..next };
    acquire(guests, operation, loaded, next, |other| other.without_snapshot(&name)).await
}

/// Commits a transaction together with the operation's next record.
pub(crate) async fn transact(
    guests: &Guests,
    operation: &Operation,
    next: Record,
    base: Transaction,
    permissions: Permissions<'_>,
) -> Result<(), Error> {
    let vmid = operation.vmid();
    let attempt = || async {
        let mut transaction = base.clone();
        operation.stage(&next, &mut transaction).await?;
        match permissions {
            Permissions::Drop => guests.drop_permissions(transaction, vmid).await,
            Permissions::Join(pool) if !pool.is_empty() => guests.join_pool(transaction, vmid, pool).await,
            _ if transaction.is_empty() => Ok(()),
            _ => Ok(guests.store.transact(transaction).await.map(drop)?),
        }
    };
    let only_deletes =
        operation.is_finished() && !next.is_empty() && next.phase == engine_core::Phase::Committed;
    match attempt().await {
        // Beside nodes of release 0.2.0, a full store has no room for records. That must not prevent a deletion.
        Err(Error::ConfigStore(status)) if only_deletes && status.code() == Code::ResourceExhausted => {
            operation.keep_local();
            attempt().await?;
        }
        result => result?,
    }
    guests.notify_changed(vmid);
    Ok(operation.confirm(next)?)
}

/// Like [`transact`], and replaces `loaded` by `config`.
///
/// The configuration comes before the writes in `others`, because configd reports only the first conflict. A request that loses
/// its VMID to another node must learn that, and not that the winner's record has changed.
pub(crate) async fn write(
    guests: &Guests,
    operation: &Operation,
    next: Record,
    (loaded, config): (&LoadedConfig, &VmConfig),
    others: Transaction,
    permissions: Permissions<'_>,
) -> Result<(), Error> {
    let (vmid, text) = (operation.vmid(), config.to_string());
    let mut attached = &disks_in(text.as_bytes()) - &disks_in(&loaded.text);
    let own = operation.record().volumes;
    attached.retain(|volume| !own.contains(volume) && !next.volumes.contains(volume));
    let detached = cloud_init::detached_volumes(vmid, &loaded.text, text.as_bytes());
    let mut changes = Transaction::default();
    if text.as_bytes() != loaded.text || !next.is_empty() {
        changes.put(guests.config_path(loaded.kind, vmid), text, Some(loaded.version));
    }
    changes.append(others);
    let _permit = guard::admit(guests, vmid, (loaded, config), &mut changes).await?;
    let (journal, mut retries) = (&guests.volumes.journal, 0..DELETION_RETRIES);
    loop {
        let (mut transaction, mut deletions) = (changes.clone(), 0);
        if !attached.is_empty() {
            deletions = journal.deletions().await?;
            transaction.append(check_new_references(guests, vmid, config, &attached).await?);
            if crate::ops::disk::borrowed::check_exclusive(guests, vmid, &attached).await? {
                // A concurrent attachment then repeats its checks.
                transaction.put(DELETIONS, operation.id().to_owned(), Some(deletions));
            } else {
                transaction.check(DELETIONS, deletions);
            }
        }
        match transact(guests, operation, next.clone(), transaction, permissions).await {
            Ok(()) => break,
            Err(Error::ConfigStore(status))
                if quorate_client::Error::from((*status).clone()).is_conflict() => {}
            Err(error) => return Err(error),
        }
        // `pvesm free` may have deleted any other volume.
        if attached.is_empty() || journal.deletions().await? == deletions || retries.next().is_none() {
            return Err(Error::DigestMismatch(vmid.get()));
        }
    }
    guests.volumes.discard(&detached).await;
    Ok(())
}

/// Rejects the new `volumes` of a configuration if one is being deleted, or is a disk that has been deleted since it was validated.
///
/// An operation's deletion begins with a write of the owner's configuration, and only then looks for other users. The returned
/// checks therefore fail the transaction if the configuration of another owner has changed. `pvesm free` writes [`DELETIONS`]
/// instead, whose version the caller has read before.
async fn check_new_references(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    volumes: &BTreeSet<VolumeId>,
) -> Result<Transaction, Error> {
    let mut preconditions = Transaction::default();
    for volume in volumes {
        if let Some(owner) = volume.owner().filter(|owner| *owner != vmid)
            && let Some(placement) = guests.placement(owner).await?
        {
            let path = placement.config_path(owner);
            let file = guests.store.get(&path).await?.ok_or(Error::DigestMismatch(vmid.get()))?;
            preconditions.check(path, file.version);
        }
        guests.volumes.check_attachable(volume).await?;
        // An unused disk may name a missing volume.
        let is_disk = references::all(config)
            .iter()
            .any(|one| !one.is_unused() && one.volume().is_some_and(|named| named.without_base() == *volume));
        if is_disk && let Err(error @ VolumeError::VolumeUnknown(_)) = guests.volumes.volume(volume).await {
            return Err(error.into());
        }
    }
    Ok(preconditions)
}

/// The guests' volumes that a configuration file names, without their bases. Cloud-init drives are left out: a start recreates them.
fn disks_in(file: &[u8]) -> BTreeSet<VolumeId> {
    let references = references::in_file(file);
    let volumes = references.iter().filter_map(|one| one.volume());
    volumes.filter(|one| one.owner().is_some() && !one.is_cloudinit()).map(VolumeId::without_base).collect()
}

/// Stores `loaded` with `next`, and takes from the guest's other records what `next` now owns.
async fn acquire(
    guests: &Guests,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    next: Record,
    revoke: impl Fn(Record) -> Record,
) -> Result<(), Error> {
    live_change::check_settled(guests, operation.vmid(), &loaded.config, |_| true)?;
    let (vmid, mut transaction) = (operation.vmid(), Transaction::default());
    for other in
        guests.volumes.journal.entries(Some(vmid)).await?.iter().filter(|other| other.id != operation.id())
    {
        let revoked = revoke(other.record.clone());
        // No transaction can take over a mirror, or change a record on this node's disk.
        if other.record.mirror && other.record.node == guests.node
            || other.version.is_none() && revoked.lock != other.record.lock
        {
            return Err(Error::TaskRunning(vmid.get()));
        }
        other.replace(&revoked, &mut transaction)?;
    }
    write(guests, operation, next, (loaded, &loaded.config), transaction, Permissions::Keep).await?;
    *loaded = guests.load_config(vmid).await?;
    Ok(())
}
