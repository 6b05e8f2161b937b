//! The hashes of a volume's blocks, for a comparison with a disk on another host.

use guestd_registry::{Error as GuestError, Registry, error::VolumeError};
use guestd_volumes::block::{qemu_nbd::QemuNbd, writer::Target};
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{VolumeId, volume::Access};
use tokio_util::sync::CancellationToken;

pub use crate::sync::compare::BLOCK;
use crate::{
    Error, Result,
    sync::{
        blocks::{self, Algorithm, Reader},
        view::View,
    },
};

/// The SHA-256 of a block, which every host can compute, or [`ZEROES`].
pub type Hash = [u8; 32];

/// The hash of a block that has only zeroes.
pub const ZEROES: Hash = [0; 32];

/// Hashes each [`BLOCK`] of a volume that nothing is writing.
pub async fn hashes(
    registry: &Registry,
    volume: &VolumeId,
    cancelled: CancellationToken,
) -> Result<Vec<Hash>> {
    let (id, _cancel) = (volume.clone(), cancelled.clone().drop_guard());
    let failed = move |reason| Error::from(VolumeError::VolumeFailed { volume: id.to_string(), reason });
    let (owner, unreadable) = (volume.owner().map_or(0, |vmid| vmid.get()), failed.clone());
    let hash = move |data: std::io::Result<&[u8]>| match data {
        _ if cancelled.is_cancelled() => Err(Error::from(GuestError::Cancelled(owner))),
        Ok(data) => Ok(Hash::try_from(Algorithm::Sha256.hash(data)).unwrap_or(ZEROES)),
        Err(error) => Err(unreadable(error.to_string())),
    };
    let Target { image, socket, .. } = registry.volumes.write_target(volume).await?;
    let (storage, whole) = (registry.storages.storage(volume.storage()).await?, 0..image.virtual_bytes);
    if matches!(image.access, Access::Rbd(_)) {
        let read = move || {
            let opened = QemuNbd::open(&image.path, image.format, socket, false);
            let (_server, connection) = opened.map_err(|error| failed(chain(&error)))?;
            let mut reader = Reader::image(connection);
            blocks::split(whole, BLOCK).map(|block| hash(reader.read(&block))).collect()
        };
        return storage.io_as(read).await;
    }
    let mut view = View::open(registry, volume, None).await?;
    storage.io_as(move || view.scan(whole, BLOCK, |_, _, data| hash(data))).await
}
