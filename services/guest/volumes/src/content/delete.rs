//! Deleting a file that no guest needs.

use quorate_formats::content::{FileId, FileType};
use quorate_storage::content;

use crate::{Contents, Error};

impl Contents {
    /// Deletes a file. With `force`, a guest's reference to it does not prevent that.
    pub async fn delete_file(&self, id: FileId, force: bool) -> Result<(), Error> {
        let storage = self.storages.storage(id.storage()).await?;
        if !force && matches!(id.kind(), FileType::Iso | FileType::Snippet) {
            self.check_file_is_unused(&id, storage.entry.is_shared()).await?;
        }
        let directory = storage.directory()?.to_owned();
        let volume = id.to_string();
        storage
            .call(move |_| {
                content::remove(&directory, &id)?;
                if id.kind() == FileType::Backup {
                    content::remove_if_present(&directory.join(format!("dump/{}.inherited", id.name())))?;
                }
                Ok(())
            })
            .await?;
        tracing::info!(volume, "file deleted");
        Ok(())
    }

    /// On a storage that is not shared, the same name is another file on each node.
    async fn check_file_is_unused(&self, id: &FileId, is_shared: bool) -> Result<(), Error> {
        for (vmid, placement) in self.node.placements().await? {
            if !is_shared && placement.node != self.node.name {
                continue;
            }
            let Some(file) = self.node.store.get(&placement.config_path(vmid)).await? else { continue };
            if let Some(key) = id.key_in(&file.text()) {
                let reason = format!(
                    "is used by guest {vmid} or one of its snapshots ({key}); remove it there first, or use --force"
                );
                return Err(Error::VolumeReferenced { volume: id.to_string(), reason });
            }
        }
        Ok(())
    }
}
