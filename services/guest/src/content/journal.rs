//! The records of partial files: `var/lib/quorate/guestd/transfers/TOKEN.json`.
//!
//! A record is written before its file is created, and removed once the file is published or deleted. The next guestd deletes the
//! files of leftover records as soon as their storage is online.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_daemon::{atomic_file::AtomicWrite, telemetry::chain};
use quorate_state::Format;
use quorate_storage::content::remove_if_present;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{error::Error, guests::Guests};

/// The most uploads and downloads at a time. Each holds a few MiB.
pub(crate) const TRANSFERS_MAX: usize = 16;
/// The interval between attempts to delete a partial file.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The uploads and downloads of this node.
#[derive(Debug)]
pub(crate) struct Transfers {
    directory: PathBuf,
    slots: Arc<Semaphore>,
}

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Partial {
    /// Empty for a directory of the host.
    storage: String,
    path: PathBuf,
}

/// A record on disk.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    record: PathBuf,
    partial: Partial,
}

impl Transfers {
    /// Keeps its records in `state/transfers`.
    pub(crate) fn new(state: &Path) -> Self {
        Self { directory: state.join("transfers"), slots: Arc::new(Semaphore::new(TRANSFERS_MAX)) }
    }

    /// Admits a transfer for as long as the permit is held.
    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.slots.clone().try_acquire_owned().map_err(|_| Error::TooManyTransfers)
    }

    /// Records durably that a partial file is about to be created.
    pub(super) fn record(&self, token: u64, storage: &str, path: &Path) -> Result<Entry, Error> {
        let record = self.directory.join(format!("{token:016x}.json"));
        let partial = Partial { storage: storage.to_owned(), path: path.to_owned() };
        let text = serde_json::to_vec(&Format::V1.marked(&partial)).map_err(std::io::Error::from);
        text.and_then(|text| AtomicWrite::new().create_parents().write(&record, text))
            .map_err(Error::file(&record))?;
        Ok(Entry { record, partial })
    }

    fn leftovers(&self) -> Vec<Entry> {
        let records = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let read = |record: PathBuf| match Format::V1
            .parse(record.display(), &fs::read(&record).unwrap_or_default())
        {
            Ok(partial) => Some(Entry { record, partial }),
            Err(error) => {
                tracing::error!(path = %record.display(), %error, "cannot read the record: a partial file may be left");
                None
            }
        };
        records
            .filter(|record| record.extension().is_some_and(|extension| extension == "json"))
            .filter_map(read)
            .collect()
    }
}

impl Entry {
    /// Removes the record of a file that no longer exists under its hidden name.
    pub(super) fn forget(&self) {
        let _ = fs::remove_file(&self.record);
    }

    /// Deletes the partial file, in the background if its storage is offline.
    pub(super) async fn discard(self, guests: &Arc<Guests>) {
        if self.try_discard(guests).await.is_err() {
            self.discard_later(guests.clone());
        }
    }

    /// Deletes the partial file as soon as its storage is online.
    pub(super) fn discard_later(self, guests: Arc<Guests>) {
        tokio::spawn(async move {
            while let Err(error) = self.try_discard(&guests).await {
                let (path, error) = (self.partial.path.display(), chain(&error));
                tracing::debug!(%path, error, "cannot delete a partial file; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }

    async fn try_discard(&self, guests: &Guests) -> Result<(), Error> {
        let path = self.partial.path.clone();
        if self.partial.storage.is_empty() {
            guests.place_of(&path).await.io(move || Ok(remove_if_present(&path)?)).await?;
            self.forget();
            return Ok(());
        }
        match guests.storage(&self.partial.storage).await {
            Ok(storage) => storage.call(move |_| remove_if_present(&path)).await?,
            // A replica that is not in sync may lack the storage.
            Err(Error::StorageUnknown(storage)) if guests.store.is_writable().await => {
                tracing::warn!(storage, path = %path.display(), "the storage was removed; a partial file may be left");
            }
            Err(error) => return Err(error),
        }
        self.forget();
        Ok(())
    }
}

/// Starts deleting the partial files of an earlier guestd. Call it before serving.
pub(crate) fn discard_leftovers(guests: &Arc<Guests>) {
    for entry in guests.transfers.leftovers() {
        tracing::info!(path = %entry.partial.path.display(), "deleting the file of an interrupted transfer");
        entry.discard_later(guests.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str =
        r#"{"format_version":1,"storage":"nas","path":"/mnt/pve/nas/import/.upload-7-a.raw"}"#;

    #[test]
    fn version_1_is_written_and_read_and_a_newer_record_is_left_alone() {
        let state = tempfile::tempdir().unwrap();
        let transfers = Transfers::new(state.path());
        let entry = transfers.record(7, "nas", Path::new("/mnt/pve/nas/import/.upload-7-a.raw")).unwrap();
        assert_eq!(fs::read_to_string(&entry.record).unwrap(), VERSION_1);
        fs::write(transfers.directory.join("8.json"), VERSION_1.replace(":1,", ":2,")).unwrap();
        assert_eq!(Transfers::new(state.path()).leftovers(), [entry]);
    }
}
