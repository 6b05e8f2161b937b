//! An admitted operation's hold on its guest, and every write of a guest's configuration that an operation can make.

use std::ops::{Deref, DerefMut};

use engine_core::{PartialFile, Record, Snapshot};
use guestd_fencing::HaState;
use guestd_registry::{
    Change, Clearance, GuestLock, LoadedConfig, Permissions, Write, WriteAccess,
    engine::{self, Operation, Report},
};
use guestd_replication::guard;
use quorate_client::Transaction;
use quorate_formats::guest::{VmConfig, VolumeId};
use quorate_types::{GuestKind, Vmid};

use super::{Caller, Intent, Request, admit, write_access};
use crate::{
    error::{Error, RegistryError},
    guests::Guests,
};

/// The guest lock of an [`Admitted`].
pub(super) enum HeldLock<'a> {
    Own(GuestLock),
    Lent(&'a GuestLock),
}

/// A guest on which an operation may work. It holds the guest lock, and dereferences to the guest's configuration.
///
/// Change `config`, and then store it with one of the methods. Each fails with `DigestMismatch` if the file has changed
/// since it was read, so call [`Self::reload`] between two writes.
pub(crate) struct Admitted<'a> {
    pub(super) request: Request<'a>,
    pub(super) loaded: LoadedConfig,
    pub(super) clearance: Clearance,
    pub(super) lock: HeldLock<'a>,
}

/// An operation that has given up the guest lock for a long step, so that a stop need not wait for it.
#[must_use]
pub(crate) struct Released<'a> {
    guests: &'a Guests,
    /// The configuration at the time of the release.
    pub(crate) loaded: LoadedConfig,
}

impl<'a> Released<'a> {
    /// Takes the guest lock again, and reads the latest configuration. The config lock is no obstacle, as it is the operation's
    /// own. If the operator has removed that lock meanwhile, the operation's commit fails.
    pub(crate) async fn readmit(&self) -> Result<Admitted<'a>, Error> {
        admit(self.guests, (self.loaded.vmid, self.loaded.kind), Intent::Configure, Caller::Recovery).await
    }
}

impl Deref for Admitted<'_> {
    type Target = LoadedConfig;

    fn deref(&self) -> &LoadedConfig {
        &self.loaded
    }
}

impl DerefMut for Admitted<'_> {
    fn deref_mut(&mut self) -> &mut LoadedConfig {
        &mut self.loaded
    }
}

impl<'a> Admitted<'a> {
    pub(crate) fn guests(&self) -> &'a Guests {
        self.request.guests
    }

    pub(crate) fn vmid(&self) -> Vmid {
        self.request.vmid
    }

    /// The guest lock, for [`admit_holding`](super::admit_holding).
    pub(crate) fn guest_lock(&self) -> &GuestLock {
        match &self.lock {
            HeldLock::Own(lock) => lock,
            HeldLock::Lent(lock) => lock,
        }
    }

    /// The guest's HA state. If the admission has read it, this is the state on which it was based.
    pub(crate) async fn ha(&mut self) -> Result<HaState, Error> {
        self.request.ha().await
    }

    /// Admits a further intent, for an operation that learns from the configuration what it has to do.
    pub(crate) async fn widen(&mut self, intent: Intent, caller: Caller) -> Result<(), Error> {
        (self.request.intent, self.request.caller) = (intent, caller);
        self.request.examine_node().await?;
        self.clearance = self.request.examine_guest(&self.loaded).await?;
        Ok(())
    }

    /// Reads the latest configuration.
    pub(crate) async fn reload(&mut self) -> Result<(), Error> {
        self.loaded = self.guests().load_latest_config(self.vmid()).await?;
        Ok(())
    }

    /// Gives up the guest lock. Set a config [lock](Self::lock) first, which keeps other operations away meanwhile.
    pub(crate) fn release(self) -> Released<'a> {
        Released { guests: self.guests(), loaded: self.loaded }
    }

    /// Has the engine undo or complete an operation without giving up the guest lock in between. If that lock is only lent, this
    /// is left to its holder.
    pub(crate) async fn settle(self, operation: &Operation) -> Report<Error> {
        let guests = self.guests().shared();
        match self.lock {
            HeldLock::Own(lock) => engine::settle(&guests, operation, Some(lock)).await,
            HeldLock::Lent(_) => Report::default(),
        }
    }

    /// Withdraws the replicas of volumes that are about to be overwritten or renamed.
    pub(crate) async fn allow_overwrite(&self, volumes: &[VolumeId]) -> Result<(), Error> {
        Ok(guard::before_write(&self.guests().replication, self.vmid(), volumes).await.map(drop)?)
    }

    /// Stores a change that needs no record of the engine.
    pub(crate) async fn save(&self) -> Result<(), Error> {
        if self.is_unchanged() { Ok(()) } else { self.save_with(Transaction::default()).await }
    }

    /// Like [`Self::save`], in one transaction with `others`, whose conflicts are a `DigestMismatch` too. Of an
    /// unchanged configuration, only the version is checked, so that a file that was edited by hand keeps its form.
    pub(crate) async fn save_with(&self, others: Transaction) -> Result<(), Error> {
        if self.is_unchanged() {
            return self.store(self.access().write(self, Change::Keep).with(others)).await;
        }
        let operation = self.guests().volumes.journal.begin(self.vmid());
        self.write(&operation, operation.record(), others).await
    }

    /// Sets a config lock that belongs to `operation`, and reloads. `also` adds to the operation's record.
    pub(crate) async fn lock(
        &mut self,
        operation: &Operation,
        name: &str,
        also: impl FnOnce(&mut Record),
    ) -> Result<(), Error> {
        Ok(engine::lock(self.guests(), &self.access(), operation, &mut self.loaded, name, also).await?)
    }

    /// Removes the config lock for the operator. The operation that has set it thereby loses it.
    pub(crate) async fn unlock(&mut self) -> Result<Option<String>, Error> {
        let lock = self.config.remove("lock");
        self.config.remove(guest_core::admission::MIGRATION_ID);
        engine::unlock(self.guests(), &self.access(), &self.loaded).await?;
        Ok(lock)
    }

    /// Lists a snapshot as incomplete, and reloads. Unless a commit completes its section, the engine deletes the snapshot.
    pub(crate) async fn mark_snapshot(
        &mut self,
        operation: &Operation,
        snapshot: (Snapshot, VmConfig, &str),
        next: Record,
    ) -> Result<(), Error> {
        Ok(engine::mark_snapshot(self.guests(), &self.access(), operation, &mut self.loaded, snapshot, next)
            .await?)
    }

    /// The commit point of an operation. The engine then deletes the volumes in `released`.
    pub(crate) async fn commit(&self, operation: &Operation, released: &[VolumeId]) -> Result<(), Error> {
        self.write(operation, operation.record().committed(&self.config, released), Transaction::default())
            .await
    }

    /// Like [`Self::commit`], for an operation that has stopped its guest. With `starts`, the engine starts the guest unless the
    /// caller records the result of its own start.
    pub(crate) async fn commit_before_start(
        &self,
        operation: &Operation,
        released: &[VolumeId],
        starts: bool,
    ) -> Result<(), Error> {
        let tasks = &self.guests().tasks;
        if starts {
            tasks.request_restart(self.vmid())?;
        }
        let next = operation.record().committed_before_start(&self.config, released, starts);
        self.write(operation, next, Transaction::default()).await?;
        if !starts {
            tasks.forget_restart(self.vmid());
        }
        Ok(())
    }

    /// Gives the guest to another node, in one transaction with `others`. Returns the store's new version.
    pub(crate) async fn move_to(&self, to: &str, others: Transaction) -> Result<u64, RegistryError> {
        let (access, change) = (self.access(), Change::Move { to, config: Some(&self.config) });
        self.guests().write(access.write(self, change).with(others)).await
    }

    /// Deletes the guest with its permissions, in one transaction with `others`. The engine then deletes `volumes`.
    pub(crate) async fn delete(
        &self,
        operation: &Operation,
        volumes: &[VolumeId],
        others: Transaction,
    ) -> Result<(), Error> {
        let (access, next) = (self.access(), operation.record().committed(&VmConfig::default(), volumes));
        let deletion = access.write(self, Change::Delete).with(others);
        self.guests().write(deletion.recording(operation, next).permissions(Permissions::Drop)).await?;
        Ok(())
    }

    /// Like [`Self::delete`], for a placeholder. What other files store about its VMID is meant for the guest to come, and stays.
    pub(crate) async fn abandon(&self, operation: &Operation, volumes: &[VolumeId]) -> Result<(), Error> {
        let (access, next) = (self.access(), operation.record().committed(&VmConfig::default(), volumes));
        self.guests().write(access.write(self, Change::Delete).recording(operation, next)).await?;
        Ok(())
    }

    /// The digest of the configuration that was just written.
    pub(crate) async fn written_digest(&self) -> String {
        self.guests().written_digest(&self.path(), &self.config.to_string()).await
    }

    fn is_unchanged(&self) -> bool {
        VmConfig::parse(&self.text).is_ok_and(|stored| stored == self.config)
    }

    async fn write(&self, operation: &Operation, next: Record, others: Transaction) -> Result<(), Error> {
        self.store(self.access().save(self).with(others).recording(operation, next)).await
    }

    async fn store(&self, write: Write<'_>) -> Result<(), Error> {
        Ok(self.guests().store_config(write).await?)
    }

    fn access(&self) -> WriteAccess {
        write_access(self.guests(), self.clearance, self.guest_lock().clone())
    }
}

/// Sets the config lock `name` on a guest whose disks are read, into `file` if there is one, and gives up the guest lock.
/// Returns the configuration without the config lock.
pub(crate) async fn lock_to_read(
    guests: &Guests,
    operation: &Operation,
    kind: GuestKind,
    name: &str,
    file: Option<PartialFile>,
) -> Result<VmConfig, Error> {
    let mut guest = admit(guests, (operation.vmid(), kind), Intent::ReadDisks, Caller::USER).await?;
    let config = guest.config.clone();
    guest.lock(operation, name, |record| record.file = file).await?;
    Ok(config)
}
