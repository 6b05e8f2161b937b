//! Reads and writes a few MiB of a volume, whoever else has a raw one open: VM state, cloud-init data, headers.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
};

use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VolumeId,
    volume::{Access, Format},
};
use quorate_storage::write_cache;

use crate::{
    Error, Volumes,
    block::{nbd::NbdError, qemu_nbd::QemuNbd},
    state_file,
};

/// How often a state that keeps changing is read.
const READ_ATTEMPTS: usize = 20;

/// For `map_err`: a failed NBD request to this volume.
pub(super) fn nbd_failed(volume: &VolumeId) -> impl Fn(NbdError) -> Error + use<> {
    let volume = volume.to_string();
    move |error| Error::VolumeFailed { volume: volume.clone(), reason: chain(&error) }
}

impl Volumes {
    /// A unique path for the socket of a `qemu-nbd`.
    pub(super) fn nbd_socket(&self) -> Result<PathBuf, Error> {
        fs::create_dir_all(self.node.run_dir()).map_err(Error::file(self.node.run_dir()))?;
        Ok(self.node.run_dir().join(format!("{:08x}.sock", rand::random::<u32>())))
    }

    /// The first bytes of a volume; fewer if it is smaller.
    pub async fn read_head(&self, volume: &VolumeId, bytes: u64) -> Result<Vec<u8>, Error> {
        let (storage, image) = self.open_volume(volume).await?;
        let (socket, failed) = (self.nbd_socket()?, nbd_failed(volume));
        let read = move || {
            let mut head = Vec::new();
            if matches!(image.access, Access::Rbd(_)) || image.format != Format::Raw {
                let (_server, mut disk) =
                    QemuNbd::open(&image.path, image.format, socket, false).map_err(&failed)?;
                head.resize(bytes.min(disk.bytes()) as usize, 0);
                disk.read(0, &mut head).map_err(&failed)?;
                disk.disconnect();
            } else {
                let read = File::open(&image.path).and_then(|file| file.take(bytes).read_to_end(&mut head));
                read.map_err(Error::file(&image.path))?;
            }
            Ok(head)
        };
        storage.io(read).await
    }

    /// Overwrites the first bytes of a volume, durably.
    pub async fn write_head(&self, volume: &VolumeId, data: Vec<u8>) -> Result<(), Error> {
        let (storage, image) = self.open_volume(volume).await?;
        let (socket, failed) = (self.nbd_socket()?, nbd_failed(volume));
        let write = move || {
            if matches!(image.access, Access::Rbd(_)) || image.format != Format::Raw {
                let (_server, mut disk) =
                    QemuNbd::open(&image.path, image.format, socket, true).map_err(&failed)?;
                disk.write(0, &data).and_then(|()| disk.flush()).map_err(&failed)?;
                disk.disconnect();
                return Ok(());
            }
            let mut file = OpenOptions::new()
                .write(true)
                .open(&image.path)
                .and_then(write_cache::bypass)
                .map_err(Error::file(&image.path))?;
            file.write_all(&data).and_then(|()| file.sync_all()).map_err(Error::file(&image.path))
        };
        storage.io(write).await
    }

    /// Copies a raw UEFI or TPM state that may be in use into a file of `bytes`.
    pub async fn copy_state(&self, volume: &VolumeId, to: &Path, bytes: u64) -> Result<(), Error> {
        let (storage, image) = self.open_volume(volume).await?;
        if !matches!(image.access, Access::Rbd(_)) {
            return storage.watch(state_file::copy(&image.path, to, bytes)).await?;
        }
        let mut last = None;
        for _ in 0..READ_ATTEMPTS {
            let state = self.read_head(volume, state_file::STATE_BYTES).await?;
            if last.as_ref() == Some(&state) {
                return state_file::write(to, &state, bytes).map_err(Error::file(to));
            }
            last = Some(state);
        }
        Err(Error::VolumeFailed { volume: volume.to_string(), reason: "it changes constantly".to_owned() })
    }
}
