//! Storages and their volumes, as guests use them. The plugins of [`quorate_storage`] do the work on the storage itself.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | the storages of `storage.cfg`, and whether each is online |
//! | `volumes.rs` | allocating, listing and opening volumes |
//! | `copy.rs`, `transfer.rs` | copying a volume on this node; streaming it to another |
//! | `import.rs`, `move_disk.rs`, `resize.rs` | `import-from` and `qm disk` |
//! | `locks.rs` | images that another process or host holds |
//! | `removal.rs` | the only code that deletes volumes, and the search for guests and images that need them |
//! | `templates.rs` | `qm template`, and what keeps templates and their base images unchanged |

pub(crate) mod copy;
mod import;
mod locks;
mod move_disk;
mod removal;
mod resize;
mod templates;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
mod volumes;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use guest_core::container::Template;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        references::{self, Disk, Reference, Target},
    },
    paths,
    storage::{Storage as Entry, StorageConfig},
};
use quorate_proto::guest::v1::Storage;
use quorate_storage::{Location, Plugin};

pub(crate) use self::{
    locks::{Probes, lock_conflict, supports_direct_io},
    resize::grown_size,
    templates::{check_not_template, needs_base_images},
    volumes::run_qemu_img,
};
use crate::{error::Error, guests::Guests};

/// A storage that was online when it was looked up.
#[derive(Debug, Clone)]
pub(crate) struct OnlineStorage {
    /// Its section of `storage.cfg`.
    pub(crate) entry: Entry,
    /// Its directory, which need not exist before the first use.
    pub(crate) directory: PathBuf,
    plugin: Arc<dyn Plugin>,
    creates_subdirs: bool,
    locks_images: bool,
}

impl OnlineStorage {
    /// A content directory such as `images`, which is created if the storage allows that.
    pub(crate) fn prepare(&self, subdir: &str) -> Result<PathBuf, Error> {
        let path = self.directory.join(subdir);
        if !self.creates_subdirs && !path.is_dir() {
            let reason = format!("{} does not exist, and storage.cfg forbids creating it", path.display());
            return Err(unusable(&self.entry, reason));
        }
        fs::create_dir_all(&path).map_err(Error::file(&path))?;
        Ok(path)
    }

    /// Rejects a file in one of its content directories that is a symbolic link out of the storage.
    pub(crate) fn check_file(&self, path: &Path) -> Result<(), Error> {
        Ok(quorate_storage::check_file(&self.directory, path)?)
    }

    /// Calls its plugin, off the runtime's thread.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Plugin) -> Result<T, quorate_storage::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let plugin = self.plugin.clone();
        Ok(blocking(move || work(&*plugin)).await?)
    }
}

fn unusable(entry: &Entry, reason: String) -> Error {
    Error::StorageUnusable { name: entry.name.clone(), reason }
}

/// Whether all nodes see a referenced volume, according to its line or to `storage.cfg`.
pub(crate) fn is_shared(storages: &StorageConfig, reference: &Reference) -> bool {
    reference.is_shared
        || reference.storage().and_then(|name| storages.get(name)).is_some_and(Entry::is_shared)
}

/// Runs file system calls off the runtime's thread: a share may take long to respond.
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

    /// Looks up a storage and verifies that it is online. Every access to a storage's files starts here.
    pub(crate) async fn storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let config = self.storage_config().await?;
        let entry = config.get(name).ok_or_else(|| Error::StorageUnknown(name.to_owned()))?;
        self.activate(entry).await
    }

    /// Calls the plugin of a volume's storage. The caller has checked that no guest needs what the call changes.
    pub(crate) async fn with_plugin<T: Send + 'static>(
        &self,
        volume: &VolumeId,
        work: impl FnOnce(&dyn Plugin, &VolumeId) -> Result<T, quorate_storage::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (storage, volume) = (self.storage(volume.storage()).await?, volume.clone());
        storage.call(move |plugin| work(plugin, &volume)).await
    }

    /// The storage's location, if this node is meant to use it.
    fn location(&self, entry: &Entry) -> Result<Location, String> {
        let location = Location::of(entry)?;
        if !entry.is_for(&self.node) {
            return Err("storage.cfg disables it, or does not name this node".to_owned());
        }
        Ok(location)
    }

    async fn activate(&self, entry: &Entry) -> Result<OnlineStorage, Error> {
        let location = self.location(entry).map_err(|reason| unusable(entry, reason))?;
        // Nodes that share a machine have the paths of storage.cfg below their roots.
        let root = self.root.as_path().to_owned();
        let Location { creates_subdirs, locks_images, .. } = location;
        let directory = root.join(&location.path);
        let section = entry.clone();
        let plugin = blocking(move || quorate_storage::activate(&section, &root)).await?;
        Ok(OnlineStorage { entry: entry.clone(), directory, plugin, creates_subdirs, locks_images })
    }

    /// Whether this node is configured to keep VM disks on a storage, be it online or not.
    pub(crate) async fn takes_images(&self, name: &str) -> Result<bool, Error> {
        let config = self.storage_config().await?;
        let fits = |entry: &Entry| self.location(entry).is_ok() && entry.content().contains(&"images");
        Ok(config.get(name).is_some_and(fits))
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
        let path = storage.directory.join(template.relative_path());
        storage.check_file(&path)?;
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

    /// The storages of `storage.cfg` as this node sees them, by name.
    pub(crate) async fn storages(&self) -> Result<Vec<Storage>, Error> {
        let mut storages = Vec::new();
        for entry in self.storage_config().await?.all() {
            storages.push(self.describe(entry).await);
        }
        storages.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(storages)
    }

    async fn describe(&self, entry: &Entry) -> Storage {
        let path = self.location(entry).map(|location| self.root.as_path().join(location.path));
        let mut storage = Storage {
            name: entry.name.clone(),
            r#type: entry.kind.clone(),
            path: path.map(|path| path.display().to_string()).unwrap_or_default(),
            content: entry.content().into_iter().map(str::to_owned).collect(),
            shared: entry.is_shared(),
            bwlimit: entry.settings.get("bwlimit").cloned().unwrap_or_default(),
            ..Storage::default()
        };
        let space = match self.activate(entry).await {
            Ok(online) => online.call(|plugin| plugin.status()).await,
            Err(error) => Err(error),
        };
        match space {
            Ok(quorate_storage::Space { total_bytes, free_bytes }) => {
                storage.active = true;
                storage.total_bytes = total_bytes;
                storage.free_bytes = free_bytes;
            }
            Err(Error::StorageUnusable { reason, .. }) => storage.problem = reason,
            Err(error) => storage.problem = chain(&error),
        }
        storage
    }
}
