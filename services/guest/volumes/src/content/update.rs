//! Changing the notes and the protection of a backup, which are files beside an archive, and labels in a repository.

use std::{io::ErrorKind, path::Path};

use quorate_daemon::atomic_file;
use quorate_formats::content::{FileId, FileType};
use quorate_proto::guest::v1::UpdateContentRequest;
use quorate_storage::content;

use crate::{Contents, Error};

/// The limit of new notes, in bytes.
const NOTES_MAX: usize = 2 << 10;

impl Contents {
    /// Changes the attributes that the request sets.
    pub async fn update_backup(&self, request: UpdateContentRequest) -> Result<(), Error> {
        let UpdateContentRequest { volume_id, notes, protected } = request;
        let invalid = |field, reason: &str| Error::InvalidField { field, reason: reason.to_owned() };
        let id = volume_id.parse::<FileId>().ok().filter(|id| id.kind() == FileType::Backup);
        let id = id.ok_or_else(|| invalid("volume_id", "only a backup has notes and protection"))?;
        let changed = |present: &str| match notes.filter(|notes| notes != present) {
            Some(notes) if notes.len() > NOTES_MAX => Err(invalid("notes", "too long: the limit is 2 KiB")),
            notes => Ok(notes),
        };
        if let Some(vault) = self.storages.vault(id.storage()).await? {
            let stored = vault.find(&id).await?;
            let notes = changed(&vault.describe(&stored).notes)?;
            return vault.update(stored, notes, protected).await;
        }
        let storage = self.storages.storage(id.storage()).await?;
        let directory = storage.directory()?.to_owned();
        let archive = storage.call(move |_| content::describe(&directory, &id)).await?;
        storage.check_file(&archive.path).await?;
        let notes = changed(&archive.notes)?;
        let update = move || {
            if let Some(protected) = protected {
                replace(&archive.path.with_added_extension("protected"), protected.then_some(""))?;
            }
            let Some(notes) = notes else { return Ok(()) };
            replace(
                &archive.path.with_added_extension("notes"),
                (!notes.is_empty()).then_some(notes.as_str()),
            )
        };
        storage.io(update).await?;
        tracing::info!(volume = volume_id, protected, "backup updated");
        Ok(())
    }
}

/// Writes or removes a file, without following a link of that name.
fn replace(path: &Path, text: Option<&str>) -> Result<(), Error> {
    match text.map_or_else(|| atomic_file::remove(path), |text| atomic_file::write(path, text)) {
        // Not every network file system can sync a directory.
        Err(error) if error.kind() != ErrorKind::InvalidInput => Err(Error::file(path)(error)),
        _ => Ok(()),
    }
}
