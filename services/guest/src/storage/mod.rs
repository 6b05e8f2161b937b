//! Storages and their volumes, as guests use them. The plugins of [`quorate_storage`] do the work on the storage itself.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | what `storage.cfg` allows on a storage |
//! | `online.rs`, `gate.rs` | the calls that reach a storage; their threads and deadline |
//! | `place.rs` | the same deadline for a path, or for several storages |
//! | `health.rs` | whether each storage is online |
//! | `volumes.rs` | allocating, listing and opening volumes |
//! | `journal.rs` | the volumes that a crash would orphan |
//! | `activation.rs`, `cluster_lock.rs` | deactivating idle volumes; the lock of shared LVM |
//! | `small.rs` | reading and writing VM state in a raw volume |
//! | `copy.rs`, `transfer.rs` | copying a volume on this node; streaming it to another |
//! | `import.rs`, `move_disk.rs`, `resize.rs`, `unlink.rs` | `import-from` and `qm disk` |
//! | `locks.rs` | images that another process or host holds |
//! | `removal.rs` | the only code that deletes volumes, and the search for guests and images that need them |
//! | `templates.rs` | `qm template`, and what keeps templates and their base images unchanged |

pub(crate) mod activation;
mod cluster_lock;
pub(crate) mod copy;
mod gate;
pub(crate) mod health;
mod import;
pub(crate) mod journal;
mod locks;
mod move_disk;
mod online;
mod place;
mod removal;
mod resize;
mod small;
mod templates;
#[cfg(test)]
mod tests;
mod transfer;
mod unlink;
mod volumes;

use std::path::PathBuf;

use guest_core::container::Template;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        references::{self, Disk, Reference, Target},
    },
    paths,
    settings::STORAGE,
    storage::{Snapshots, Storage as Entry, StorageConfig},
};
use quorate_storage::Location;

use self::online::unusable;
pub(crate) use self::{
    activation::ActiveVolumes,
    cluster_lock::StorageLocks,
    journal::VolumeJournal,
    locks::{Probes, lock_conflict, supports_direct_io},
    online::{Gates, OnlineStorage},
    place::{Held, Place},
    resize::grown_size,
    templates::{check_not_template, needs_base_images},
    volumes::run_qemu_img,
};
use crate::{error::Error, guests::Guests};

/// Whether all nodes see a referenced volume, according to its line or to `storage.cfg`.
pub(crate) fn is_shared(storages: &StorageConfig, reference: &Reference) -> bool {
    reference.is_shared
        || reference.storage().and_then(|name| storages.get(name)).is_some_and(Entry::is_shared)
}

/// Whether no plugin can reach a volume that is not a file: its storage is missing from `storage.cfg`, or of an unsupported type.
pub(crate) fn lacks_plugin(storages: &StorageConfig, volume: &VolumeId) -> bool {
    !volume.is_file() && storages.get(volume.storage()).is_none_or(|entry| !STORAGE.implements(&entry.kind))
}

/// Whether a volume's storage takes its snapshots, rather than QEMU.
pub(crate) fn has_native_snapshots(storages: &StorageConfig, volume: &VolumeId) -> bool {
    storages.get(volume.storage()).is_some_and(|entry| entry.capabilities().snapshots == Snapshots::Native)
}

/// Whether a volume's storage has base images and linked clones.
pub(crate) fn has_linked_clones(storages: &StorageConfig, volume: &VolumeId) -> bool {
    storages.get(volume.storage()).is_none_or(|entry| entry.capabilities().has_linked_clones)
}

/// Runs blocking work off the runtime's thread. For work on a storage, see [`OnlineStorage::io`].
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and drops this task.
        Err(_) => std::future::pending().await,
    }
}

impl Guests {
    pub(crate) async fn storage_config(&self) -> Result<StorageConfig, Error> {
        match self.store.get(paths::STORAGE_CFG).await? {
            Some(file) => Ok(StorageConfig::parse(&file.content)?),
            None => Ok(StorageConfig::default()),
        }
    }

    /// Whether a storage is enabled for this node and of a supported type, be it online or not.
    fn is_meant_to_use(&self, entry: &Entry) -> bool {
        entry.is_for(&self.node) && (!entry.capabilities().has_files || Location::of(entry).is_ok())
    }

    /// Whether this node is configured to keep VM disks on a storage, be it online or not.
    pub(crate) async fn takes_images(&self, name: &str) -> Result<bool, Error> {
        let config = self.storage_config().await?;
        Ok(config
            .get(name)
            .is_some_and(|entry| self.is_meant_to_use(entry) && entry.content().contains(&"images")))
    }

    /// The attached disks of a VM that `wanted` selects; an unsupported one is an error that ends with `remedy`.
    pub(crate) async fn disks(
        &self,
        config: &VmConfig,
        wanted: fn(&Reference) -> bool,
        remedy: &str,
    ) -> Result<Vec<Disk>, Error> {
        match references::disks(config, wanted) {
            Ok(disks) => Ok(disks),
            Err(reference) => Err(self.unsupported(&reference, remedy).await),
        }
    }

    /// The error for a reference that a command cannot handle; `remedy` completes the message.
    pub(crate) async fn unsupported(&self, reference: &Reference, remedy: &str) -> Error {
        let storage = match reference.storage() {
            Some(name) => self.storage(name).await.err(),
            None => None,
        };
        let cause = match (storage, &reference.target) {
            (Some(error), _) => error.to_string(),
            (None, Target::HostPath) => {
                "this command does not handle devices and paths of the host".to_owned()
            }
            (None, Target::Volume(_)) => "its key or its line is invalid".to_owned(),
            (None, _) => "only raw and qcow2 images are supported".to_owned(),
        };
        let (key, volume) = (reference.label(), reference.text.clone());
        Error::VolumeUnsupported { key, volume, reason: format!("{cause}; {remedy}") }
    }

    /// Path of a container template on this node.
    pub(crate) async fn template_path(&self, template: &Template) -> Result<PathBuf, Error> {
        let storage = self.storage(&template.storage).await?;
        let path = storage.directory()?.join(template.relative_path());
        storage.check_file(&path).await?;
        Ok(path)
    }

    /// A storage that is online and takes backups.
    pub(crate) async fn backup_storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let storage = self.storage(name).await?;
        if !storage.entry.content().contains(&"backup") {
            return Err(unusable(
                &storage.entry,
                "its content in storage.cfg does not include 'backup'".to_owned(),
            ));
        }
        Ok(storage)
    }
}
