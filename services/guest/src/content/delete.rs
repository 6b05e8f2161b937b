//! `pvesm free`: deleting a file or a guest's volume that no guest needs.

use quorate_formats::{
    content::{FileId, FileType},
    guest::{VmConfig, VolumeId},
};
use quorate_storage::content;

use crate::{access::Access, error::Error, guests::Guests, life_cycle::check_lock};

impl Guests {
    /// Deletes a file or a volume. With `force`, a reference to a file, or that of a volume's stopped owner, does not prevent it.
    pub(crate) async fn delete_content(
        &self,
        volume_id: &str,
        force: bool,
        access: Access,
    ) -> Result<(), Error> {
        if FileId::is_meant(volume_id) {
            let id: FileId = volume_id.parse()?;
            access.check_file(id.kind())?;
            return self.delete_file(id, force).await;
        }
        let volume: VolumeId = volume_id.parse()?;
        self.check_owner_is_idle(&volume).await?;
        if !force {
            self.volume_users().await?.check(&volume, None)?;
        }
        self.check_owner_is_here(&volume).await?;
        if self.free_requested(&volume).await? {
            Ok(())
        } else {
            Err(Error::VolumeUnknown(volume.to_string()))
        }
    }

    /// A restore, clone or migration creates volumes before a configuration refers to them.
    async fn check_owner_is_idle(&self, volume: &VolumeId) -> Result<(), Error> {
        let Some(vmid) = volume.owner() else { return Ok(()) };
        // `qm set` and a container's snapshot fill their volumes under this lock alone.
        drop(self.lock_guest(vmid).await);
        if self.tasks.is_busy(vmid) {
            return Err(Error::TaskRunning(vmid.get()));
        }
        let Some(placement) = self.placement(vmid).await? else { return Ok(()) };
        let file = self.store.get_linearizable(&placement.config_path(vmid)).await?;
        let config = file.and_then(|file| VmConfig::parse(&file.content).ok());
        config.map_or(Ok(()), |config| check_lock(vmid, &config, false))
    }

    /// Only a guest's own node knows its tasks and its process. On LVM, that node would go on writing to the extents of a deleted
    /// volume, which another guest can get.
    async fn check_owner_is_here(&self, volume: &VolumeId) -> Result<(), Error> {
        let Some(vmid) = volume.owner() else { return Ok(()) };
        if !self.storage_entry(volume.storage()).await?.is_shared() {
            return Ok(());
        }
        // A linearizable read, since the replica may lack a guest that is being created.
        match self.load_latest_config(vmid).await {
            Ok(_) | Err(Error::GuestUnknown(_) | Error::ConfigSyntax { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn delete_file(&self, id: FileId, force: bool) -> Result<(), Error> {
        let storage = self.storage(id.storage()).await?;
        if !force && matches!(id.kind(), FileType::Iso | FileType::Snippet) {
            self.check_file_is_unused(&id, storage.entry.is_shared()).await?;
        }
        let directory = storage.directory()?.to_owned();
        let volume = id.to_string();
        storage.call(move |_| content::remove(&directory, &id)).await?;
        tracing::info!(volume, "file deleted");
        Ok(())
    }

    /// On a storage that is not shared, the same name is another file on each node.
    async fn check_file_is_unused(&self, id: &FileId, is_shared: bool) -> Result<(), Error> {
        for (vmid, placement) in self.placements().await? {
            if !is_shared && placement.node != self.node {
                continue;
            }
            let Some(file) = self.store.get(&placement.config_path(vmid)).await? else { continue };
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
