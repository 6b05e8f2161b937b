//! Deleting a file that no guest needs.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf};

use quorate_formats::{
    content::{FileId, FileType},
    storage::{Storage, StorageConfig},
};
use quorate_storage::{Location, content};

use crate::{Contents, Error, volume::removal::on_share};

impl Contents {
    /// Deletes a file. With `force`, a guest's reference to it does not prevent that.
    pub async fn delete_file(&self, id: FileId, force: bool) -> Result<(), Error> {
        if let Some(vault) = self.storages.vault(id.storage()).await? {
            return vault.delete(&[&vault.find(&id).await?]).await;
        }
        let storage = self.storages.storage(id.storage()).await?;
        if !force && matches!(id.kind(), FileType::Iso | FileType::Snippet) {
            self.check_file_is_unused(&id, &storage.entry).await?;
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

    /// Also looks for the file's IDs on other storages, as two can have one directory.
    async fn check_file_is_unused(&self, id: &FileId, own: &Storage) -> Result<(), Error> {
        let storages = self.storages.storage_config().await?;
        for file in self.volumes.guest_files().await? {
            let (vmid, placement, text) =
                (file.vmid, &file.placement, String::from_utf8_lossy(&file.content));
            for entry in storages.all() {
                // On storages that are not shared, the same name is another file on each node.
                if placement.node != self.node.name && !own.is_shared() && !entry.is_shared() {
                    continue;
                }
                let Some(other) = FileId::of_file(&entry.name, id.kind(), id.name()) else { continue };
                let Some(key) = other.key_in(&text) else { continue };
                if !self.is_one_directory(&storages, [own, entry], id.kind()).await {
                    continue;
                }
                let reason = format!(
                    "is used by guest {vmid} or one of its snapshots ({key}); remove it there first, or use --force"
                );
                return Err(Error::VolumeReferenced { volume: id.to_string(), reason });
            }
        }
        Ok(())
    }

    /// Whether two storages keep files of this kind in one directory: by their definitions, or through a link or a bind mount.
    async fn is_one_directory(
        &self,
        storages: &StorageConfig,
        [own, other]: [&Storage; 2],
        kind: FileType,
    ) -> bool {
        let place = |entry: &Storage| -> Option<PathBuf> {
            let path = Location::of(entry).ok()?.path;
            Some(on_share(storages, &path).unwrap_or(path))
        };
        if place(own) == place(other) {
            return true;
        }
        let inode = self.inode_of_directory(&own.name, kind).await;
        inode.is_some() && inode == self.inode_of_directory(&other.name, kind).await
    }

    async fn inode_of_directory(&self, storage: &str, kind: FileType) -> Option<(u64, u64)> {
        let storage = self.storages.storage(storage).await.ok()?;
        let directory = storage.directory().ok()?.join(kind.directory());
        let found = storage.io(move || Ok(fs::metadata(directory).ok())).await.ok()??;
        Some((found.dev(), found.ino()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::testing::{FakeStore, volumes};

    #[tokio::test]
    async fn an_attached_iso_image_is_not_deleted_through_another_storage() {
        let configd = FakeStore::default();
        let storages = [("a", "a"), ("twin", "a"), ("link", "link"), ("other", "other")];
        configd.put(
            "storage.cfg",
            storages.map(|(name, path)| format!("dir: {name}\n\tpath /{path}\n\n")).concat(),
        );
        configd.put("nodes/hp1/qemu-server/100.conf", "ide2: a:iso/x.iso,media=cdrom\n");
        let (root, volumes) = volumes("hp1", &configd, Weak::new());
        for directory in ["a", "other"].map(|path| root.path().join(path).join("template/iso")) {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("x.iso"), "").unwrap();
        }
        std::os::unix::fs::symlink("a", root.path().join("link")).unwrap();
        let contents = Contents::new(volumes);
        for (name, _) in storages {
            let deleted = contents.delete_file(format!("{name}:iso/x.iso").parse().unwrap(), false).await;
            assert_eq!(
                matches!(deleted, Err(Error::VolumeReferenced { .. })),
                name != "other",
                "{name}: {deleted:?}"
            );
        }
        assert!(root.path().join("a/template/iso/x.iso").exists());
        assert!(!root.path().join("other/template/iso/x.iso").exists());
    }
}
