//! Copies a subvolume file by file, as a tar stream with the host's IDs. The target is a subvolume or a raw volume.

use std::io::{self, PipeReader};

use guest_core::container::IdMap;
use guestd_container::{
    stage::{self, Located},
    volumes,
};
use guestd_volumes::subvolume::{extract, pack};
use quorate_formats::guest::{
    VolumeId,
    container::{Mount, ROOTFS},
};

use crate::{
    error::{Error, VolumeError},
    guests::{Guests, Task},
};

/// Fills a newly allocated volume from the output of [`pack`].
pub(crate) async fn unpack(guests: &Guests, volume: &VolumeId, archive: PipeReader) -> Result<(), Error> {
    let vmid = volume.owner().ok_or_else(|| VolumeError::VolumeUnknown(volume.to_string()))?;
    let mount = Mount::parse(ROOTFS, &volume.to_string())?;
    let located = Located { mount, path: guests.volumes.volume_path(volume).await? };
    // The archive sets the owner of the root directory.
    volumes::format(&guests.storages, &located, &IdMap::default()).await?;
    let volume = volume.clone();
    stage::fill(&guests.storages, vmid, &[located], IdMap::default(), move |stage| {
        Ok(extract(&volume, archive, &stage.root())?)
    })
    .await
}

/// Copies a subvolume into a newly allocated volume.
pub(crate) async fn copy_files(
    guests: &Guests,
    task: &Task,
    from: &Located,
    to: &Located,
) -> Result<(), Error> {
    let Some((source, target)) = from.mount.volume().zip(to.mount.volume()) else { return Ok(()) };
    let (reader, writer) = io::pipe().map_err(Error::file(&to.path))?;
    let packing = task.cancelled.run_until_cancelled(pack(source, &from.path, writer));
    let (packed, unpacked) = tokio::join!(packing, unpack(guests, target, reader));
    let Some(packed) = packed else { return task.check_cancelled() };
    // A failure of the reader breaks the pipe, and is then the cause of both.
    unpacked.and(packed.map_err(Error::from)).map_err(Error::about_key(&to.mount.key))
}
