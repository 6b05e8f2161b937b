//! Allocating, listing and opening volumes.

use std::{collections::BTreeSet, path::PathBuf, process::Stdio};

use guest_core::command_line;
use quorate_formats::guest::{
    VolumeId, references,
    volume::{Access, Format},
};
use quorate_proto::guest::v1::Volume;
use quorate_storage::{Image, Name, Plugin, Usage};
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use super::{OnlineStorage, supports_direct_io};
use crate::{error::Error, guests::Guests};

/// The program that creates and changes images.
const QEMU_IMG: &str = "qemu-img";
/// Unit of the size of a disk.
const SECTOR: u64 = 512;

impl Guests {
    /// Activates a volume, and checks it and its backing chain before anything opens it.
    pub(crate) async fn check_volume(&self, volume: &VolumeId) -> Result<Image, Error> {
        Ok(self.open_volume(volume).await?.1)
    }

    /// Like [`Self::check_volume`], and returns the storage, too.
    pub(crate) async fn open_volume(&self, volume: &VolumeId) -> Result<(OnlineStorage, Image), Error> {
        let (storage, id) = (self.storage(volume.storage()).await?, volume.clone());
        self.active_volumes.note(volume, None).await;
        let image = storage.call(move |plugin| plugin.open(&id)).await?;
        Ok((storage, image))
    }

    /// Opens a snapshot of a volume for QEMU's tools.
    pub(crate) async fn open_snapshot(&self, volume: &VolumeId, name: &str) -> Result<Image, Error> {
        self.active_volumes.note(volume, Some(name)).await;
        let name = name.to_owned();
        self.with_plugin(volume, move |plugin, volume| plugin.open_snapshot(volume, &name)).await
    }

    /// Opens a volume or its snapshot as a file, device or directory. An RBD image needs the kernel's driver for that.
    pub(crate) async fn map_volume(&self, volume: &VolumeId, snapshot: Option<&str>) -> Result<Image, Error> {
        self.active_volumes.note(volume, snapshot).await;
        let snapshot = snapshot.map(str::to_owned);
        self.with_plugin(volume, move |plugin, volume| plugin.map(volume, snapshot.as_deref())).await
    }

    /// The path of a [mapped](Self::map_volume) volume.
    pub(crate) async fn volume_path(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        Ok(self.map_volume(volume, None).await?.path)
    }

    /// The file of a volume on a directory or share, whose bytes are copied without being interpreted.
    pub(crate) async fn volume_file(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        self.with_plugin(volume, |plugin, volume| plugin.locate(volume)).await
    }

    /// Checks a volume for QEMU.
    pub(crate) async fn image(&self, volume: &VolumeId) -> Result<command_line::Image, Error> {
        let (storage, Image { path, access, format, .. }) = self.open_volume(volume).await?;
        let file = path.clone();
        let is_direct = access != Access::File || storage.io(move || Ok(supports_direct_io(&file))).await?;
        Ok(command_line::Image { path, format, access, is_direct, uses_locks: storage.locks_images })
    }

    /// The format that a copy of a disk gets on a storage: its own, if the storage has that.
    pub(crate) async fn format_on(&self, storage: &str, format: Format) -> Result<Format, Error> {
        Ok(if self.storage_entry(storage).await?.capabilities().has_files { format } else { Format::Raw })
    }

    /// Creates a volume, with the guest's next free name if `name` is empty. The storage may round its size up.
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
        let (name, next) = match named {
            Some(volume) => (Name::Exact(volume), None),
            None => {
                let taken = self.referenced_names(vmid, storage).await?;
                let formats = format.map_or_else(|| image_formats(&online), |format| vec![format]);
                (Name::Next { vmid, format, taken: taken.clone() }, Some((vmid, formats, taken)))
            }
        };
        let create = move |plugin: &dyn Plugin| {
            let volume = plugin.allocate(&name, bytes)?;
            let usage = plugin.describe(&volume).inspect_err(|_| drop(plugin.free(&volume)))?;
            Ok((volume, usage))
        };
        let created = online.call_or_undo(create, |plugin, (volume, _)| plugin.free(&volume).map(drop));
        let (volume, usage) = match next {
            Some(next) => self.create_recorded(&online, next, created).await?,
            None => created.await?,
        };
        tracing::info!(%volume, bytes, "volume allocated");
        // LVM activates what it creates.
        self.active_volumes.note(&volume, None).await;
        Ok(describe(&online, &volume, usage))
    }

    /// Creates a linked clone of a base image for a guest.
    pub(crate) async fn link(&self, base: &VolumeId, vmid: Vmid) -> Result<VolumeId, Error> {
        let taken = self.referenced_names(vmid, base.storage()).await?;
        let (storage, base) = (self.storage(base.storage()).await?, base.clone());
        let format = if storage.entry.capabilities().has_files { Format::Qcow2 } else { base.format() };
        let next = (vmid, vec![format], taken.clone());
        let linked = storage.call_or_undo(
            move |plugin| plugin.link(&base, vmid, &taken).map(|volume| (volume, ())),
            |plugin, (volume, ())| plugin.free(&volume).map(drop),
        );
        let (volume, ()) = self.create_recorded(&storage, next, linked).await?;
        tracing::info!(%volume, "linked clone created");
        Ok(volume)
    }

    /// File names on a storage that a guest of this node refers to. One whose file was lost is not reused: the old
    /// line would then point at the new disk. Nor is one that the journal is about to delete.
    async fn referenced_names(&self, vmid: Vmid, storage: &str) -> Result<BTreeSet<String>, Error> {
        // Pools of one name in two Ceph clusters count as one place, where a namesake would prevent a deletion.
        let storages = self.storage_config().await?;
        let is_rbd = |name: &str| storages.get(name).is_some_and(|entry| entry.kind == "rbd");
        let shares_names = |other: &str| other == storage || is_rbd(storage) && is_rbd(other);
        let leftovers = self.volume_journal.leftovers().into_iter();
        let leftovers = leftovers.filter(|(owner, _)| *owner == vmid);
        let mut found: BTreeSet<String> =
            leftovers.map(|(_, volume)| volume.file_name().to_owned()).collect();
        for kind in GuestKind::ALL {
            let Some(file) = self.store.get(&self.config_path(kind, vmid)).await? else { continue };
            let references = references::in_file(&file.content);
            let volumes = references.iter().filter_map(|reference| reference.volume());
            let volumes = volumes.filter(|volume| shares_names(volume.storage()));
            found.extend(volumes.map(|volume| volume.file_name().to_owned()));
        }
        Ok(found)
    }

    /// Describes a volume. Its content is not validated: see [`Self::check_volume`].
    pub(crate) async fn volume(&self, volume: &VolumeId) -> Result<Volume, Error> {
        let (storage, id) = (self.storage(volume.storage()).await?, volume.clone());
        let usage = storage.call(move |plugin| plugin.describe(&id)).await?;
        Ok(describe(&storage, volume, usage))
    }

    /// The volumes on a storage, of one guest or of all, by name.
    pub(crate) async fn volumes(&self, storage: &str, vmid: Option<Vmid>) -> Result<Vec<Volume>, Error> {
        let storage = self.storage(storage).await?;
        let found = storage.call(move |plugin| plugin.inventory(vmid)).await?;
        Ok(found.into_iter().map(|(volume, usage)| describe(&storage, &volume, usage)).collect())
    }
}

/// The formats that a storage's default can be.
fn image_formats(storage: &OnlineStorage) -> Vec<Format> {
    if storage.entry.capabilities().has_files { vec![Format::Raw, Format::Qcow2] } else { vec![Format::Raw] }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_new_rbd_image_is_no_namesake_of_the_guests_images_in_other_pools() {
        let configd = FakeStore::default();
        configd.put("storage.cfg", "rbd: old\n\tdisable\n\nrbd: new\n\tdisable\n\nlvm: san\n\tdisable\n");
        configd.put("nodes/hp1/qemu-server/100.conf", "scsi0: old:vm-100-disk-0\nscsi1: san:vm-100-disk-1\n");
        let (_root, guests) = guests("hp1", &configd);
        for (storage, taken) in [("new", "vm-100-disk-0"), ("san", "vm-100-disk-1")] {
            let names = guests.referenced_names(Vmid::try_from(100).unwrap(), storage).await.unwrap();
            assert_eq!(names, BTreeSet::from([taken.to_owned()]));
        }
    }
}
