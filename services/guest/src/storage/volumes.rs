//! Allocating, listing and opening volumes.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Stdio,
};

use quorate_formats::guest::{VolumeId, references, volume::Format};
use quorate_proto::guest::v1::Volume;
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use super::{OnlineStorage, blocking, confinement, names};
use crate::{error::Error, guests::Guests};

/// The program that creates and changes images.
const QEMU_IMG: &str = "qemu-img";
/// The most disks of one guest on one storage.
const DISKS_MAX: u32 = 1000;
/// Unit of `st_blocks`, and of the size of a disk.
const SECTOR: u64 = 512;

/// A volume that refers to no file outside its storage, and so may be given to QEMU, its tools or LXC.
#[derive(Debug, Clone)]
pub(crate) struct CheckedVolume {
    /// Its file.
    pub(crate) path: PathBuf,
    /// Size of the disk as QEMU presents it: whole sectors.
    pub(crate) virtual_bytes: u64,
    /// The file alone is not the whole disk.
    pub(crate) has_backing_file: bool,
}

impl Guests {
    /// Checks a volume and its backing chain before anything opens it.
    pub(crate) async fn check_volume(&self, volume: &VolumeId) -> Result<CheckedVolume, Error> {
        let (directory, id) = (self.storage(volume.storage()).await?.directory, volume.clone());
        let check = move || -> Result<CheckedVolume, confinement::Fault> {
            let (path, header) = confinement::check_image(&directory, &id)?;
            let virtual_bytes = match &header {
                Some(header) => header.virtual_bytes / SECTOR * SECTOR,
                None => fs::metadata(&path)?.len().next_multiple_of(SECTOR),
            };
            let has_backing_file = header.is_some_and(|header| header.backing_file.is_some());
            Ok(CheckedVolume { path, virtual_bytes, has_backing_file })
        };
        blocking(check).await.map_err(|fault| fault.about(volume))
    }

    /// The file of a volume that passed [`Self::check_volume`].
    pub(crate) async fn volume_path(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        Ok(self.check_volume(volume).await?.path)
    }

    /// The file of a volume whose bytes are copied without being interpreted.
    pub(crate) async fn volume_file(&self, volume: &VolumeId) -> Result<PathBuf, Error> {
        let (directory, id) = (self.storage(volume.storage()).await?.directory, volume.clone());
        blocking(move || confinement::check_path(&directory, &id)).await.map_err(|fault| fault.about(volume))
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
        let folder = online.prepare("images")?.join(vmid.to_string());
        fs::create_dir_all(&folder).map_err(Error::file(&folder))?;
        confinement::check_folder(&online.directory, &folder)
            .map_err(|fault| fault.about(folder.display()))?;
        let volume = match named {
            Some(volume) if reserve(&online, &volume)? => volume,
            Some(volume) => return Err(Error::VolumeExists(volume.to_string())),
            None => {
                let mut taken = self.referenced_names(vmid, storage).await?;
                taken.extend(names(&folder)?);
                reserve_next(&online, vmid, format.unwrap_or(Format::Raw), &taken)?
            }
        };
        let path = online.directory.join(volume.relative_path());
        if let Err(error) = initialize(&volume, &path, bytes).await {
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        tracing::info!(%volume, bytes, "volume allocated");
        self.volume(&volume).await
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
        let (storage, volume) = (self.storage(volume.storage()).await?, volume.clone());
        blocking(move || describe(&storage, &volume)).await
    }

    /// The volumes on a storage, of one guest or of all, by name.
    pub(crate) async fn volumes(&self, storage: &str, vmid: Option<Vmid>) -> Result<Vec<Volume>, Error> {
        let storage = self.storage(storage).await?;
        blocking(move || {
            let described = list(&storage, vmid)?.into_iter().map(|volume| describe(&storage, &volume));
            // One that was deleted since the directory was read is not listed.
            described.filter(|volume| !matches!(volume, Err(Error::VolumeUnknown(_)))).collect()
        })
        .await
    }
}

/// The volumes in a storage's `images`, by name.
pub(super) fn list(storage: &OnlineStorage, vmid: Option<Vmid>) -> Result<Vec<VolumeId>, Error> {
    let images = storage.directory.join("images");
    let folders = match vmid {
        Some(vmid) => vec![vmid.to_string()],
        None => names(&images)?,
    };
    let mut found: Vec<VolumeId> = Vec::new();
    for folder in folders.iter().filter(|folder| folder.parse::<Vmid>().is_ok()) {
        let id = |file: &String| format!("{}:{folder}/{file}", storage.entry.name).parse::<VolumeId>().ok();
        found.extend(names(&images.join(folder))?.iter().filter_map(id));
    }
    found.sort();
    Ok(found)
}

fn describe(storage: &OnlineStorage, volume: &VolumeId) -> Result<Volume, Error> {
    let path = storage.directory.join(volume.relative_path());
    let metadata = match fs::metadata(&path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(Error::VolumeUnknown(volume.to_string()));
        }
        Err(source) => return Err(Error::File { path, source }),
    };
    let virtual_bytes = match volume.format() {
        // The state file of a TPM has any length.
        Format::Raw => metadata.len().next_multiple_of(SECTOR),
        // An image that is incomplete or damaged must still be listed, so that it can be deleted.
        Format::Qcow2 => confinement::read_header(&path).map_or(0, |header| header.virtual_bytes),
    };
    Ok(Volume {
        volume_id: volume.to_string(),
        path: path.display().to_string(),
        format: volume.format().name().to_owned(),
        virtual_bytes,
        file_bytes: metadata.len(),
        allocated_bytes: metadata.blocks() * SECTOR,
        vmid: volume.owner().map_or(0, Vmid::get),
        shared: storage.entry.is_shared(),
    })
}

/// Creates a volume's empty file; `false` if it exists.
fn reserve(storage: &OnlineStorage, volume: &VolumeId) -> Result<bool, Error> {
    let path = storage.directory.join(volume.relative_path());
    match fs::File::create_new(&path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(source) => Err(Error::File { path, source }),
    }
}

/// Creates an empty file with the lowest disk number that no name in `taken` has, in any format.
fn reserve_next(
    storage: &OnlineStorage,
    vmid: Vmid,
    format: Format,
    taken: &BTreeSet<String>,
) -> Result<VolumeId, Error> {
    let stems: BTreeSet<&str> = taken.iter().filter_map(|name| name.split('.').next()).collect();
    for number in 0..DISKS_MAX {
        let is_taken = |prefix| stems.contains(format!("{prefix}-{vmid}-disk-{number}").as_str());
        let volume = VolumeId::disk(&storage.entry.name, vmid, number, format);
        if !is_taken("vm") && !is_taken("base") && reserve(storage, &volume)? {
            return Ok(volume);
        }
    }
    Err(Error::InvalidField {
        field: "storage",
        reason: format!("guest {vmid} has reached the limit of {DISKS_MAX} disks on this storage"),
    })
}

async fn initialize(volume: &VolumeId, path: &Path, bytes: u64) -> Result<(), Error> {
    match volume.format() {
        // A sparse file needs no qemu-img, which a node that only runs containers may lack.
        Format::Raw => {
            let file = fs::OpenOptions::new().write(true).open(path);
            file.and_then(|file| file.set_len(bytes)).map_err(Error::file(path))
        }
        Format::Qcow2 => {
            let mut command = Command::new(QEMU_IMG);
            command.args(["create", "-q", "-f", "qcow2"]).arg(path).arg(bytes.to_string());
            run_qemu_img(volume, &mut command).await.map(drop)
        }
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
