//! The right to write one record.

use std::{io, sync::Arc};

use engine_core::{Phase, Record};
use parking_lot::Mutex;
use quorate_client::{File, Transaction};
use quorate_daemon::{status, telemetry::chain};
use quorate_formats::{
    guest::VolumeId,
    paths::{DELETIONS, OPERATIONS},
};
use quorate_storage::content::remove_if_present;
use quorate_types::{Reason, Vmid};
use tonic::Code;

use super::{Journal, path, put};
use crate::{Error, Storages};

/// An operation that runs or is being reconciled. Once this is dropped, the background empties its record.
pub struct Operation {
    journal: Arc<Journal>,
    id: String,
    state: Mutex<State>,
}

#[derive(Clone)]
struct State {
    record: Record,
    /// What the config store was last known to have.
    stored: Option<Record>,
    /// A write has failed, and may have been applied.
    is_uncertain: bool,
    is_local: bool,
}

impl Operation {
    pub(super) fn begin(journal: &Arc<Journal>, vmid: Option<Vmid>) -> Self {
        let record = Record::new(&journal.node.name, vmid);
        let id = format!("{}-{:016x}", record.vmid, rand::random::<u64>());
        journal.active.lock().insert(id.clone());
        let state = State { record, stored: None, is_uncertain: false, is_local: false };
        Self { journal: journal.clone(), id, state: Mutex::new(state) }
    }

    /// `None` if the record has an operation.
    pub(super) fn adopt(journal: &Arc<Journal>, id: String, record: Record, is_local: bool) -> Option<Self> {
        journal.active.lock().insert(id.clone()).then_some(())?;
        // Its last operation may have changed it since it was listed.
        let record = if is_local { journal.local.get(&id) } else { record };
        let state = State { record, stored: None, is_uncertain: !is_local, is_local };
        Some(Self { journal: journal.clone(), id, state: Mutex::new(state) })
    }

    /// `VMID-TOKEN`.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Its guest.
    ///
    /// # Panics
    /// If it works on a file only.
    pub fn vmid(&self) -> Vmid {
        self.state.lock().record.guest().expect("the operation has a guest")
    }

    /// What it owns.
    pub fn record(&self) -> Record {
        self.state.lock().record.clone()
    }

    /// What it may destroy.
    pub fn receipt(&self) -> Record {
        let State { record, is_local, .. } = self.state.lock().clone();
        if is_local { record } else { self.journal.receipts.get(&self.id) }
    }

    /// Whether it certainly owns nothing.
    pub fn is_finished(&self) -> bool {
        let state = self.state.lock();
        state.record.is_empty() && state.stored.is_none() && !state.is_uncertain
    }

    /// Keeps the record on this node's disk. The config store must not have it.
    pub fn keep_local(&self) {
        self.keep_receipt(Record::default());
        let mut state = self.state.lock();
        assert!(state.stored.is_none(), "a record has one home");
        (state.is_local, state.is_uncertain) = (true, false);
    }

    /// Takes the names of volumes that do not exist yet.
    pub async fn reserve(&self, volumes: &[VolumeId]) -> Result<(), Error> {
        let mut next = self.record();
        next.reserve(volumes);
        self.save(next).await
    }

    /// Stores a record that lists `volume`, and rewrites [`DELETIONS`] in the same transaction.
    pub(super) async fn announce_deletion(&self, volume: &VolumeId) -> Result<(), Error> {
        // An entry that precedes the write gets no receipt, so the reconciler never deletes this volume.
        self.state.lock().record.reserve(std::slice::from_ref(volume));
        let (next, mut transaction) = (self.record(), Transaction::default());
        self.stage(&next, &mut transaction).await?;
        transaction.put(DELETIONS, self.id.clone(), None);
        self.journal.node.store.transact(transaction).await?;
        self.confirm(next)
    }

    /// Gives up a name that was not needed, with the next write.
    pub(crate) fn unreserve(&self, volume: &VolumeId) {
        self.state.lock().record.volumes.remove(volume);
    }

    /// Keeps a rollback whose lock was never confirmed from being completed. The write may still arrive, but the command
    /// fails with the disks unchanged, and the guest goes on writing to them.
    pub fn withdraw_rollback(&self) {
        if self.record().rollback.is_none() {
            self.keep_receipt(Record { rollback: None, ..self.receipt() });
        }
    }

    /// Replaces the record.
    pub async fn save(&self, next: Record) -> Result<(), Error> {
        let mut transaction = Transaction::default();
        self.stage(&next, &mut transaction).await?;
        if !transaction.is_empty() {
            self.journal.node.store.transact(transaction).await?;
        }
        self.confirm(next)
    }

    /// Adds the write of `next` to a transaction. Call [`Self::confirm`] once that is committed.
    pub async fn stage(&self, next: &Record, transaction: &mut Transaction) -> Result<(), Error> {
        let State { record, stored, is_local, .. } = self.state.lock().clone();
        if is_local && record.is_empty() {
            return self.confirm(next.clone());
        }
        if is_local || stored.is_none() && next.is_empty() {
            return Ok(());
        }
        self.state.lock().is_uncertain = true;
        let store = &self.journal.node.store;
        let file = store.get(&path(&self.id)).await?;
        if self.parse(file.as_ref())? != stored {
            let message = format!("guest {} was unlocked or taken over during its task; retry", next.vmid);
            return Err(status::error(
                Code::Aborted,
                Reason::DigestMismatch,
                message,
                [("vmid", next.vmid.to_string())],
            )
            .into());
        }
        if file.is_none() {
            store.ensure_dir(OPERATIONS).await?;
        }
        self.keep_receipt(next.receipt_before_write(&record, self.receipt()));
        put(transaction, &self.id, next, file.map_or(0, |file| file.version))
    }

    /// Completes a write that was [staged](Self::stage).
    pub fn confirm(&self, next: Record) -> Result<(), Error> {
        let is_local = self.state.lock().is_local;
        let stored = Some(next.clone()).filter(|next| !is_local && !next.is_empty());
        *self.state.lock() = State { record: next.clone(), stored, is_uncertain: false, is_local };
        if is_local {
            return self.journal.local.set(&self.id, next);
        }
        self.keep_receipt(next.receipt_after_write(self.receipt()));
        Ok(())
    }

    /// Reads the record again. This needs quorum, and brings the replica up to date.
    pub async fn reload(&self) -> Result<(), Error> {
        let stored = self.parse(self.journal.node.store.get_linearizable(&path(&self.id)).await?.as_ref())?;
        let is_local = self.state.lock().is_local;
        if !is_local {
            let record = stored.clone().unwrap_or_else(|| self.record().remnant());
            if stored.is_none() || record.phase != Phase::Running {
                self.keep_receipt(record.receipt_after_write(self.receipt()));
            }
            *self.state.lock() = State { record, stored, is_uncertain: false, is_local };
        }
        Ok(())
    }

    /// Deletes the record's file, if it still exists.
    pub async fn delete_file(&self, storages: &Storages) -> Result<(), Error> {
        let Some(engine_core::PartialFile { storage, path }) = self.record().file else { return Ok(()) };
        let (place, file) = (storages.place_of(&path).await, path.clone());
        // On a read-only file system, even the removal of a missing file fails.
        let remove = move || match file.symlink_metadata().map_err(|error| error.kind()) {
            Err(io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(()),
            _ => Ok(remove_if_present(&file)?),
        };
        if storage.is_empty() {
            place.io(remove).await?;
        } else {
            match storages.storage(&storage).await {
                Ok(storage) => storage.io(remove).await?,
                // A replica that is not in sync may lack the storage.
                Err(Error::StorageUnknown(_)) if self.journal.node.store.is_writable().await => {
                    tracing::warn!(storage, path = %path.display(), "the storage was removed; a partial file may be left");
                }
                Err(error) => return Err(error),
            }
        }
        self.save(Record { file: None, ..self.record() }).await
    }

    fn parse(&self, file: Option<&File>) -> Result<Option<Record>, Error> {
        let parsed = file.map(|file| Record::parse(path(&self.id), &file.content)).transpose();
        parsed.map_err(|error| Error::file(path(&self.id))(io::Error::other(error)))
    }

    /// A full disk must not prevent the command that frees space.
    fn keep_receipt(&self, receipt: Record) {
        if let Err(error) = self.journal.receipts.set(&self.id, receipt) {
            tracing::warn!(
                id = self.id,
                error = chain(&error),
                "cannot write a receipt: a crash would leave unused volumes"
            );
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.journal.active.lock().remove(&self.id);
        if !self.is_finished() {
            self.journal.abandoned.notify_one();
        }
    }
}
