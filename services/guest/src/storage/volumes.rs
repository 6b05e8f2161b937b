//! Allocating, listing and opening volumes.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use quorate_formats::guest::{VolumeId, references, volume::Format};
use quorate_proto::guest::v1::Volume;
use quorate_storage::{Image, Name, Usage};
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use super::OnlineStorage;
use crate::{error::Error, guests::Guests};

/// The program that creates and changes images.
const QEMU_IMG: &str = "qemu-img";
/// Unit of the size of a disk.
const SECTOR: u64 = 512;

impl Guests {
    /// Checks a volume and its backing chain before anything opens it.
    pub(crate) async fn check_volume(&self, volume: &VolumeId) -> Result<Image, Error> {
        self.with_plugin(volume, |plugin, volume| plugin.open(volume)).await
    }

    /// The file of a volume that passed [`Self::check_volume`].
    pub(crate) async fn volume_path(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        Ok(self.check_volume(volume).await?.path)
    }

    /// The file of a volume whose bytes are copied without being interpreted.
    pub(crate) async fn volume_file(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        self.with_plugin(volume, |plugin, volume| plugin.locate(volume)).await
    }

    /// The file of a volume whose whole content may be replaced.
    pub(crate) async fn begin_import(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        let path = self.volume_file(volume).await?;
        self.check_not_running(volume, true).await?;
        self.check_no_overlays(std::slice::from_ref(volume)).await?;
        Ok(path)
    }

    /// Checks what was imported into `path`, and empties the file if it is rejected.
    pub(crate) async fn finish_import(&self, volume: &VolumeId, path: &Path) -> Result<(), Error> {
        let checked = self.check_volume(volume).await.map(drop);
        if matches!(checked, Err(Error::ImageUnsafe { .. })) {
            fs::OpenOptions::new().write(true).truncate(true).open(path).map_err(Error::file(path))?;
        }
        checked
    }

    /// Creates a volume, with the guest's next free name if `name` is empty.
    pub(crate) async fn allocate(
        &self,
        storage: &str,
        vmid: Vmid,
        bytes: u64,
        format: Option<Format>,
        name: &str,
    ) -> Result<Volume, Error> {
        if bytes == 0 || !bytes.is_multiple_of(SECTOR) {
            let reason = "expected a positive multiple of 512".to_owned();
            return Err(Error::InvalidField { field: "virtual_bytes", reason });
        }
        let named = match name {
            "" => None,
            name => Some(format!("{storage}:{name}").parse::<VolumeId>()?),
        };
        if let Some(volume) = &named
            && (volume.owner() != Some(vmid)
                || volume.base().is_some()
                || format.is_some_and(|format| format != volume.format()))
        {
            let reason = "the volume name does not match the VMID or the format".to_owned();
            return Err(Error::InvalidField { field: "name", reason });
        }
        let online = self.storage(storage).await?;
        let name = match named {
            Some(volume) => Name::Exact(volume),
            None => Name::Next { vmid, format, taken: self.referenced_names(vmid, storage).await? },
        };
        let volume = online.call(move |plugin| plugin.allocate(&name, bytes)).await?;
        tracing::info!(%volume, bytes, "volume allocated");
        self.volume(&volume).await
    }

    /// Creates a linked clone of a base image for a guest.
    pub(crate) async fn link(&self, base: &VolumeId, vmid: Vmid) -> Result<VolumeId, Error> {
        let taken = self.referenced_names(vmid, base.storage()).await?;
        let volume = self.with_plugin(base, move |plugin, base| plugin.link(base, vmid, &taken)).await?;
        tracing::info!(%volume, "linked clone created");
        Ok(volume)
    }

    /// File names on a storage that a guest of this node refers to. One whose file was lost is not reused: the old
    /// line would then point at the new disk.
    async fn referenced_names(&self, vmid: Vmid, storage: &str) -> Result<BTreeSet<String>, Error> {
        let mut found = BTreeSet::new();
        for kind in GuestKind::ALL {
            let Some(file) = self.store.get(&self.config_path(kind, vmid)).await? else { continue };
            let references = references::in_file(&file.content);
            let volumes = references.iter().filter_map(|reference| reference.volume());
            let volumes = volumes.filter(|volume| volume.storage() == storage);
            found.extend(volumes.map(|volume| volume.file_name().to_owned()));
        }
        Ok(found)
    }

    /// Describes a volume. Its content is not validated: see [`Self::check_volume`].
    pub(crate) async fn volume(&self, volume: &VolumeId) -> Result<Volume, Error> {
        describe(&self.storage(volume.storage()).await?, volume).await
    }

    /// The volumes on a storage, of one guest or of all, by name.
    pub(crate) async fn volumes(&self, storage: &str, vmid: Option<Vmid>) -> Result<Vec<Volume>, Error> {
        let storage = self.storage(storage).await?;
        let mut volumes = Vec::new();
        for volume in storage.call(move |plugin| plugin.list(vmid)).await? {
            match describe(&storage, &volume).await {
                // It was deleted since it was listed.
                Err(Error::VolumeUnknown(_)) => {}
                described => volumes.push(described?),
            }
        }
        Ok(volumes)
    }
}

async fn describe(storage: &OnlineStorage, volume: &VolumeId) -> Result<Volume, Error> {
    let id = volume.clone();
    let Usage { path, virtual_bytes, file_bytes, allocated_bytes } =
        storage.call(move |plugin| plugin.describe(&id)).await?;
    Ok(Volume {
        volume_id: volume.to_string(),
        path: path.display().to_string(),
        format: volume.format().name().to_owned(),
        virtual_bytes,
        file_bytes,
        allocated_bytes,
        vmid: volume.owner().map_or(0, Vmid::get),
        shared: storage.entry.is_shared(),
    })
}

/// Runs `qemu-img` on a volume and returns its standard output.
pub(crate) async fn run_qemu_img(volume: &VolumeId, command: &mut Command) -> Result<Vec<u8>, Error> {
    let failed = |reason: String| Error::VolumeFailed { volume: volume.to_string(), reason };
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| {
        failed(format!("cannot run {QEMU_IMG}: {error}; is the package qemu-utils installed?"))
    })?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
