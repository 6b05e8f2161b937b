//! A temporary file on a storage, which the journal of partial files deletes after a crash.
//!
//! It has a name, because tools cannot reopen a deleted file on CIFS.

use std::{
    fs::File,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::journal::Entry;
use crate::{error::Error, guests::Guests};

/// An empty file that only root can read. Dropping this deletes it in the background.
pub(crate) struct ScratchFile {
    guests: Arc<Guests>,
    path: PathBuf,
    /// `None` once the deletion has begun.
    entry: Option<Entry>,
}

impl ScratchFile {
    /// Creates the file in the directory of `neighbour`, under a hidden name.
    pub(crate) async fn beside(guests: &Arc<Guests>, neighbour: &Path) -> Result<Self, Error> {
        let token = rand::random::<u64>();
        let path = neighbour.with_file_name(format!(".scratch-{token:016x}"));
        let storage = guests.storage_holding(&path).await.map(|entry| entry.name).unwrap_or_default();
        let entry = guests.transfers.record(token, &storage, &path)?;
        let scratch = Self { guests: guests.clone(), path: path.clone(), entry: Some(entry) };
        let create = move || {
            let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
            created.map(drop).map_err(Error::file(path))
        };
        guests.place_of(&scratch.path).await.io(create).await.map(|()| scratch)
    }

    /// Where it is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the file, in the background if its storage is offline.
    pub(crate) async fn delete(mut self) {
        if let Some(entry) = self.entry.take() {
            entry.discard(&self.guests).await;
        }
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            entry.discard_later(self.guests.clone());
        }
    }
}
