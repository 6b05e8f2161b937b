//! The storages of `storage.cfg`. The plugins of [`quorate_storage`] do the work on the storage itself.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | what `storage.cfg` allows on a storage |
//! | `config.rs` | changes of `storage.cfg` |
//! | `online.rs`, `gate.rs` | the calls that reach a storage; their threads and deadline |
//! | `place.rs` | the same deadline for a path, or for several storages |
//! | `health.rs` | whether each storage is online |
//! | `fingerprint.rs` | whether its volumes have changed |
//! | `cluster_lock.rs` | the lock of shared LVM |
//! | `files.rs` | container templates and snippets |
//! | `snapshots.rs` | the snapshots of single volumes |

mod cluster_lock;
mod config;
mod files;
mod fingerprint;
mod gate;
mod health;
pub(crate) mod online;
pub(crate) mod place;
pub(crate) mod snapshots;

use std::sync::Arc;

use quorate_client::ConfigStore;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        references::{self, Disk, Reference, Target},
        volume::Format,
    },
    paths,
    storage::{Snapshots, Storage as Entry, StorageConfig},
};
use quorate_storage::Location;
use quorate_types::GuestKind;

use self::{
    cluster_lock::StorageLocks,
    online::{Gates, unusable},
};
use crate::{Error, Node, OnlineStorage};

/// Whether all nodes see a referenced volume, according to its line or to `storage.cfg`.
pub fn is_shared(storages: &StorageConfig, reference: &Reference) -> bool {
    reference.is_shared
        || reference.storage().and_then(|name| storages.get(name)).is_some_and(Entry::is_shared)
}

/// Whether no plugin can reach a volume that is not a file: its storage is missing from `storage.cfg`, or of an unsupported type.
pub fn lacks_plugin(storages: &StorageConfig, volume: &VolumeId) -> bool {
    !volume.is_file() && storages.get(volume.storage()).is_none_or(|entry| !entry.kind().is_supported())
}

/// Whether a volume's storage takes its snapshots, rather than QEMU.
pub fn has_native_snapshots(storages: &StorageConfig, volume: &VolumeId) -> bool {
    storages.get(volume.storage()).is_some_and(|entry| entry.capabilities().snapshots == Snapshots::Native)
}

/// Whether a volume's storage has base images and linked clones.
pub fn has_linked_clones(storages: &StorageConfig, volume: &VolumeId) -> bool {
    storages.get(volume.storage()).is_none_or(|entry| entry.capabilities().has_linked_clones)
}

/// The storages, as this node reaches them.
pub struct Storages {
    /// This node.
    pub node: Node,
    /// The threads and the state of each storage.
    gates: Gates,
    /// The cluster locks of shared storages.
    locks: Arc<StorageLocks>,
    /// The guests as of the last fingerprint.
    index: parking_lot::Mutex<Arc<fingerprint::Index>>,
    /// Notified at each ping, so that the monitor shares its probe.
    pinged: tokio::sync::Notify,
}

impl Storages {
    /// Touches no storage yet.
    pub fn new(node: Node) -> Arc<Self> {
        Arc::new(Self {
            index: parking_lot::Mutex::default(),
            pinged: tokio::sync::Notify::new(),
            gates: Gates::default(),
            locks: StorageLocks::new(ConfigStore::local(&node.root)),
            node,
        })
    }

    /// `storage.cfg`, from this node's replica.
    pub async fn storage_config(&self) -> Result<StorageConfig, Error> {
        match self.node.store.get(paths::STORAGE_CFG).await? {
            Some(file) => Ok(StorageConfig::parse(&file.content)?),
            None => Ok(StorageConfig::default()),
        }
    }

    /// Whether a storage is enabled for this node and of a supported type, be it online or not.
    pub fn is_meant_to_use(&self, entry: &Entry) -> bool {
        entry.is_for(&self.node.name) && (!entry.capabilities().has_files || Location::of(entry).is_ok())
    }

    /// Whether this node is configured to keep VM disks on a storage, be it online or not.
    pub async fn takes_images(&self, name: &str) -> Result<bool, Error> {
        let config = self.storage_config().await?;
        Ok(config
            .get(name)
            .is_some_and(|entry| self.is_meant_to_use(entry) && entry.content().contains(&"images")))
    }

    /// The attached disks of a VM that `wanted` selects; an unsupported one is an error that ends with `remedy`.
    pub async fn disks(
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
    pub async fn unsupported(&self, reference: &Reference, remedy: &str) -> Error {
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

    /// A storage that is online and takes backups.
    pub async fn backup_storage(&self, name: &str) -> Result<OnlineStorage, Error> {
        let storage = self.storage(name).await?;
        if !storage.entry.content().contains(&"backup") {
            return Err(unusable(
                &storage.entry,
                "its content in storage.cfg does not include 'backup'".to_owned(),
            ));
        }
        Ok(storage)
    }

    /// Fails unless the `content` of a storage allows a new disk of this kind of guest.
    pub async fn check_content(&self, name: &str, kind: GuestKind) -> Result<(), Error> {
        let storage = self.storage(name).await?;
        let content = storage.entry.content();
        // The default storage has no `rootdir`.
        if content.contains(&"images") || kind == GuestKind::Container && content.contains(&"rootdir") {
            return Ok(());
        }
        let wanted = if kind == GuestKind::Container { "rootdir" } else { "images" };
        let reason = format!("its content in storage.cfg does not include '{wanted}'");
        Err(Error::StorageUnusable { name: name.to_owned(), reason })
    }

    /// The format that a copy of a disk gets on a storage: its own, if the storage has that.
    pub async fn format_on(&self, storage: &str, format: Format) -> Result<Format, Error> {
        Ok(if self.storage_entry(storage).await?.capabilities().has_files { format } else { Format::Raw })
    }
}
