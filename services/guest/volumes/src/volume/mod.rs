//! The guests' volumes.
//!
//! | file | holds |
//! |---|---|
//! | `mod.rs` | listing, opening and filling volumes |
//! | `configs.rs` | the configurations of all guests, as of their last change |
//! | `owners.rs` | what volumes need to know about guests |
//! | `removal.rs` | the only code that deletes volumes, and the search for guests and images that need them |
//! | `replicas.rs` | the copies of other nodes' guests, which only their jobs may delete |
//! | `allocation.rs` | new volumes and their names |
//! | `reserve.rs` | the free space that is left to running guests |
//! | `activation.rs` | deactivating idle volumes |
//! | `locks.rs` | images that another process or host holds |
//! | `small.rs` | reading and writing VM state in a raw volume |
//! | `transfer.rs` | streaming a volume to another node |

mod activation;
mod allocation;
pub(crate) mod configs;
pub(crate) mod locks;
pub(crate) mod owners;
pub(crate) mod removal;
mod replicas;
pub mod reserve;
mod small;
mod transfer;

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use quorate_formats::guest::VolumeId;
use quorate_program::{NO_DEADLINE, Program};
use quorate_proto::guest::v1::Volume;
use quorate_storage::{Image, Source, Transfer, Usage};
use quorate_types::Vmid;
use tonic::Status;

use self::{activation::ActiveVolumes, locks::Probes, reserve::Creations};
use crate::{Error, Journal, Node, OnlineStorage, Owners, Storages};

/// The volumes that this node reaches.
pub struct Volumes {
    /// Their storages.
    pub storages: Arc<Storages>,
    /// The records of operations.
    pub journal: Arc<Journal>,
    /// Queues the choice of names for each guest.
    allocations: parking_lot::Mutex<BTreeMap<Vmid, Arc<tokio::sync::Mutex<()>>>>,
    creations: Creations,
    /// Each running [`reserve::watch`] holds a clone.
    space_watches: Arc<()>,
    node: Node,
    /// Weak, as the guests own this.
    owners: Weak<dyn Owners>,
    /// The volumes that have to be deactivated after their use.
    active: ActiveVolumes,
    /// Opens of images that are blocked.
    probes: Probes,
    /// The configurations of the guests.
    known: parking_lot::Mutex<Arc<configs::Known>>,
}

impl Volumes {
    /// Reads the journal in the daemon's state directory.
    pub fn new(storages: Arc<Storages>, state: &Path, owners: Weak<dyn Owners>) -> Arc<Self> {
        Arc::new(Self {
            node: storages.node.clone(),
            journal: Journal::new(storages.node.clone(), state),
            allocations: Default::default(),
            creations: Creations::default(),
            space_watches: Arc::default(),
            storages,
            owners,
            active: ActiveVolumes::default(),
            probes: Probes::default(),
            known: Default::default(),
        })
    }

    /// Fails while the daemon exits. Its guests keep running, so no volume may then count as unused.
    fn owners(&self) -> Result<Arc<dyn Owners>, Error> {
        self.owners.upgrade().ok_or_else(|| Status::unavailable("guestd is stopping; retry").into())
    }

    /// Activates a volume, and checks it and its backing chain before anything opens it.
    pub async fn check_volume(&self, volume: &VolumeId) -> Result<Image, Error> {
        Ok(self.open_volume(volume).await?.1)
    }

    /// Like [`Self::check_volume`], and returns the storage, too.
    pub async fn open_volume(&self, volume: &VolumeId) -> Result<(OnlineStorage, Image), Error> {
        let (storage, id) = (self.storages.storage(volume.storage()).await?, volume.clone());
        self.active.note(volume, None).await;
        let image = storage.call(move |plugin| plugin.open(&id)).await?;
        Ok((storage, image))
    }

    /// Opens a snapshot of a volume for QEMU's tools.
    pub async fn open_snapshot(&self, volume: &VolumeId, name: &str) -> Result<Image, Error> {
        self.active.note(volume, Some(name)).await;
        let name = name.to_owned();
        self.storages.with_plugin(volume, move |plugin, volume| plugin.open_snapshot(volume, &name)).await
    }

    /// Opens a volume or its snapshot as a file, device or directory. An RBD image needs the kernel's driver for that.
    pub async fn map_volume(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<Image, Error> {
        self.active.note(volume, snapshot).await;
        let snapshot = snapshot.map(str::to_owned);
        self.storages.with_plugin(volume, move |plugin, volume| plugin.map(volume, snapshot.as_deref())).await
    }

    /// The path of a [mapped](Self::map_volume) volume.
    pub async fn volume_path(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        Ok(self.map_volume(volume, None).await?.path)
    }

    /// The file of a volume on a directory or share, whose bytes are copied without being interpreted.
    pub async fn volume_file(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        self.storages.with_plugin(volume, |plugin, volume| plugin.locate(volume)).await
    }

    /// Describes a volume. Its content is not validated: see [`Self::check_volume`].
    pub async fn volume(&self, volume: &VolumeId) -> Result<Volume, Error> {
        let (storage, id) = (self.storages.storage(volume.storage()).await?, volume.clone());
        let usage = storage.call(move |plugin| plugin.describe(&id)).await?;
        Ok(describe(&storage, volume, usage))
    }

    /// The volumes on a storage, of one guest or of all, by name.
    pub async fn volumes(&self, storage: &str, vmid: Option<Vmid>) -> Result<Vec<Volume>, Error> {
        let storage = self.storages.storage(storage).await?;
        let found = storage.call(move |plugin| plugin.inventory(vmid)).await?;
        Ok(found.into_iter().map(|(volume, usage)| describe(&storage, &volume, usage)).collect())
    }

    /// Grows a volume that no QEMU has open as a file, and returns its size.
    pub async fn grow_volume(&self, volume: &VolumeId, bytes: u64) -> Result<u64, Error> {
        self.storages
            .with_plugin(volume, move |plugin, volume| {
                plugin.resize(volume, bytes)?;
                Ok(plugin.describe(volume)?.virtual_bytes)
            })
            .await
    }

    /// Copies an image into a newly allocated volume. `observe` gets the fraction that is done, and can end the copy.
    pub async fn import(
        &self,
        source: Source,
        to: &VolumeId,
        bytes_per_second: u64,
        mut observe: impl FnMut(f64) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(), Error> {
        self.active.note(to, None).await;
        let copied = self.storages.with_plugin(to, move |plugin, volume| {
            plugin.import(&source, volume, Transfer { bytes_per_second, observe: &mut observe })
        });
        copied.await
    }

    /// Verifies that the target of a finished copy still exists. Writes to a deleted file succeed, so the copy cannot notice.
    pub async fn check_copy(&self, volume: &VolumeId) -> Result<(), Error> {
        match self.volume(volume).await {
            Err(Error::VolumeUnknown(_)) => {
                let reason = "it was deleted while it was being written; retry".to_owned();
                Err(Error::VolumeFailed { volume: volume.to_string(), reason })
            }
            found => found.map(drop),
        }
    }
}

fn describe(storage: &OnlineStorage, volume: &VolumeId, usage: Usage) -> Volume {
    let Usage { path, virtual_bytes, file_bytes, allocated_bytes } = usage;
    Volume {
        volume_id: volume.to_string(),
        path: path.display().to_string(),
        format: volume.format().name().to_owned(),
        virtual_bytes,
        file_bytes,
        allocated_bytes,
        vmid: volume.owner().map_or(0, Vmid::get),
        shared: storage.entry.is_shared(),
    }
}

/// Converts the raw image `from` into `to`, which has the format of `volume`, with further `options` of `qemu-img convert`.
pub async fn convert_raw(volume: &VolumeId, options: &[&str], from: &Path, to: &Path) -> Result<(), Error> {
    let convert =
        Program::new("qemu-img", "qemu-utils").args(["convert", "-f", "raw", "-O", volume.format().name()]);
    let converted = convert.args(options).args([from, to]).deadline(NO_DEADLINE).run().await;
    converted
        .map(drop)
        .map_err(|error| Error::VolumeFailed { volume: volume.to_string(), reason: error.into() })
}
