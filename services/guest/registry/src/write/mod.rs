//! The one function that puts, moves or deletes a guest's configuration: [`Registry::write`].
//!
//! Whatever must change together with the configuration, such as a lease or a record, joins its transaction.

mod access;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeSet;

use engine_core::{Phase, Record};
use futures_util::future::BoxFuture;
use guestd_volumes::Operation;
use quorate_client::{Contention, Transaction};
use quorate_formats::{
    guest::{VmConfig, VolumeId},
    paths::{self, DELETIONS},
};
use tonic::Code;

use crate::{Error, LoadedConfig, Registry};

pub use self::access::{GuestLock, Permit, WriteAccess, WriteGuard};

/// What happens to a configuration.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// The file stays as it is, even if it was edited by hand. Only its version is checked.
    Keep,
    /// It gets this content. The owner's write has to pass the [`WriteGuard`].
    Replace(&'a VmConfig),
    /// Another node becomes the owner. The caller adds the lease and the records of replication, which move with the guest.
    Move {
        /// The new owner. If it is the present one, the file stays in its place.
        to: &'a str,
        /// The new content, if it changes.
        config: Option<&'a VmConfig>,
    },
    /// The guest ceases to exist.
    Delete,
}

/// What a write does to the guest's lines in `user.cfg`.
#[derive(Clone, Copy)]
pub enum Permissions<'a> {
    /// They stay.
    Keep,
    /// The guest joins this pool, unless the name is empty.
    Join(&'a str),
    /// They are removed.
    Drop,
}

/// A change of a configuration, with everything that is committed in the same transaction.
pub struct Write<'a> {
    access: &'a WriteAccess,
    loaded: &'a LoadedConfig,
    change: Change<'a>,
    others: Transaction,
    record: Option<(&'a Operation, Record)>,
    permissions: Permissions<'a>,
}

impl<'a> Write<'a> {
    /// Adds writes and checks of other files.
    #[must_use]
    pub fn with(mut self, others: Transaction) -> Self {
        self.others.append(others);
        self
    }

    /// Adds the next record of an operation. Only such a write may attach an existing volume, which it then keeps from being
    /// deleted concurrently.
    #[must_use]
    pub fn recording(self, operation: &'a Operation, next: Record) -> Self {
        Self { record: Some((operation, next)), ..self }
    }

    /// Adds a change of the guest's pool or ACL entries.
    #[must_use]
    pub fn permissions(self, permissions: Permissions<'a>) -> Self {
        Self { permissions, ..self }
    }

    /// The volumes that `config` newly refers to, and that the operation has not created.
    fn attached(&self, config: &VmConfig) -> BTreeSet<VolumeId> {
        let Some((operation, next)) = &self.record else { return BTreeSet::new() };
        let mut attached =
            &volumes::disks_in(config.to_string().as_bytes()) - &volumes::disks_in(&self.loaded.text);
        let own = operation.record().volumes;
        attached.retain(|volume| !own.contains(volume) && !next.volumes.contains(volume));
        attached
    }
}

impl Registry {
    /// Commits a write and notifies the watchers. Returns the config store's version after it, or 0 if nothing had to be written.
    ///
    /// The future is boxed because nearly every operation awaits it, and the guard can lead to another write.
    ///
    /// # Errors
    /// A [conflict](Error::conflict) if one of the files is not as it was read; the errors of the [`WriteGuard`].
    pub fn write<'a>(&'a self, write: Write<'a>) -> BoxFuture<'a, Result<u64, Error>> {
        Box::pin(async move {
            let (vmid, loaded) = (write.loaded.vmid, write.loaded);
            // The configuration comes first, because configd reports only the first conflict. A request that loses its VMID to
            // another node must learn that, and not that the winner's record has changed.
            let mut transaction = self.stage(&write).await?;
            transaction.append(write.others.clone());
            let (Some((_, guard)), Change::Replace(config)) = (&write.access.owner, write.change) else {
                return self.commit(&write, transaction).await;
            };
            let _permit = guard.admit((loaded, config), &mut transaction).await?;
            let version = self.commit_attaching(&write, config, transaction).await?;
            let detached = volumes::detached_cloud_init(vmid, &loaded.text, config.to_string().as_bytes());
            self.volumes.discard(&detached).await;
            Ok(version)
        })
    }

    /// Like [`Self::write`], and reports each conflict as a concurrent change of the configuration.
    pub async fn store_config(&self, write: Write<'_>) -> Result<(), Error> {
        let vmid = write.loaded.vmid;
        match self.write(write).await {
            Err(error) if error.conflict().is_some() => Err(Error::DigestMismatch(vmid.get())),
            written => written.map(drop),
        }
    }

    /// The part of the transaction that concerns the configuration's file.
    async fn stage(&self, write: &Write<'_>) -> Result<Transaction, Error> {
        let (loaded, path, mut transaction) = (write.loaded, write.loaded.path(), Transaction::default());
        match write.change {
            Change::Keep | Change::Move { config: None, .. } => transaction.check(&path, loaded.version),
            Change::Move { config: Some(config), .. } => {
                transaction.put(&path, config.to_string(), Some(loaded.version));
            }
            Change::Replace(config) => {
                // A record that owns something always changes the file's version, so that other guests' attachments notice it.
                let (text, owns) =
                    (config.to_string(), write.record.as_ref().is_some_and(|(_, next)| !next.is_empty()));
                if text.as_bytes() != loaded.text || owns {
                    transaction.put(&path, text, Some(loaded.version));
                } else if !write.others.is_empty() {
                    transaction.check(&path, loaded.version);
                }
            }
            Change::Delete => transaction.delete(&path, Some(loaded.version)),
        }
        if let Change::Move { to, .. } = write.change
            && to != loaded.node
        {
            self.store.ensure_dir(&paths::guest_directory(to, loaded.kind)).await?;
            transaction.rename(path, paths::guest_config(to, loaded.kind, loaded.vmid));
        }
        Ok(transaction)
    }

    /// Like [`Self::commit`], and fails if a volume that `config` attaches is deleted meanwhile.
    async fn commit_attaching(
        &self,
        write: &Write<'_>,
        config: &VmConfig,
        base: Transaction,
    ) -> Result<u64, Error> {
        let (vmid, attached) = (write.loaded.vmid, write.attached(config));
        let Some((operation, _)) = write.record.as_ref().filter(|_| !attached.is_empty()) else {
            return self.commit(write, base).await;
        };
        let (journal, mut contention) = (&self.volumes.journal, Contention::default());
        loop {
            let (mut transaction, deletions) = (base.clone(), journal.deletions().await?);
            transaction.append(volumes::check_new_references(self, vmid, config, &attached).await?);
            if volumes::check_exclusive(self, vmid, &attached).await? {
                // A concurrent attachment then repeats its checks.
                transaction.put(DELETIONS, operation.id().to_owned(), Some(deletions));
            } else {
                transaction.check(DELETIONS, deletions);
            }
            let result = self.commit(write, transaction).await;
            // The conflict may be due to `pvesm free`, which has deleted some other volume.
            let is_conflict = result.as_ref().is_err_and(|error| error.conflict().is_some());
            if !is_conflict || journal.deletions().await? == deletions || !contention.retry().await {
                return result;
            }
        }
    }

    /// Commits `base` together with the write's record and permissions.
    async fn commit(&self, write: &Write<'_>, base: Transaction) -> Result<u64, Error> {
        let vmid = write.loaded.vmid;
        let attempt = || async {
            let mut transaction = base.clone();
            if let Some((operation, next)) = &write.record {
                operation.stage(next, &mut transaction).await?;
            }
            match write.permissions {
                Permissions::Drop => self.drop_permissions(transaction, vmid).await,
                Permissions::Join(pool) if !pool.is_empty() => self.join_pool(transaction, vmid, pool).await,
                _ if transaction.is_empty() => Ok(0),
                _ => Ok(self.store.transact(transaction).await?.version),
            }
        };
        let version = match (attempt().await, &write.record) {
            // A full store that has no room for the record must not prevent a deletion.
            (Err(Error::ConfigStore(status)), Some((operation, next)))
                if status.code() == Code::ResourceExhausted
                    && operation.is_finished()
                    && !next.is_empty()
                    && next.phase == Phase::Committed =>
            {
                operation.keep_local();
                attempt().await?
            }
            (result, _) => result?,
        };
        self.notify_changed(vmid);
        if let Some((operation, next)) = &write.record {
            operation.confirm(next.clone())?;
        }
        Ok(version)
    }
}
