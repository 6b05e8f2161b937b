//! Copying a stopped container's volume for a move.

use guest_core::container::copy::unshared;
use guestd_container::stage::{self, Located};
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::{Mount, ROOTFS},
    keys::KeyError,
};
use quorate_proto::guest::v1::MoveDiskRequest;
use quorate_types::Vmid;

use super::Copied;
use crate::{
    error::Error,
    guests::{Guests, Task},
    ops::{configure::container::allocate_for, disk::files::copy_files},
};

/// The line that a request names, and its volume.
pub(super) fn find(config: &VmConfig, request: &MoveDiskRequest) -> Result<(Mount, VolumeId), KeyError> {
    let key = request.disk.as_str();
    let reject = |reason: &str| Err(KeyError::new(key, reason));
    if !request.format.is_empty() || request.bytes_per_second != 0 {
        return reject("a container's volume moves without a format or a bandwidth limit; omit it");
    }
    let Some(line) = config.get(key).filter(|_| Mount::is_key(key)) else {
        return reject(&format!("the container has no such volume; expected {ROOTFS} or a key such as mp0"));
    };
    let mount = Mount::parse(key, line)?;
    let Some(volume) = mount.volume().cloned() else {
        return reject("a directory or device of the host cannot be moved");
    };
    if volume.storage() == request.storage && volume.base().is_none() {
        return reject("it is already on that storage");
    }
    Ok((mount, volume))
}

/// Allocates and fills the new volume.
pub(super) async fn copy(
    guests: &Guests,
    task: &Task,
    request: &MoveDiskRequest,
    mount: &Mount,
    old: &VolumeId,
) -> Result<Copied, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let bytes = guests.volumes.check_volume(old).await?.virtual_bytes;
    let from = Located { mount: mount.clone(), path: guests.volumes.volume_path(old).await? };
    stage::check_unused(&guests.storages, vmid, std::slice::from_ref(&from)).await?;
    let mut new = allocate_for(guests, &task.operation, &unshared(mount)?, &request.storage, bytes).await?;
    let volume = new.mount.volume().cloned().expect("it was allocated");
    task.progress.log(format!("{}: {bytes} bytes to {volume}", mount.key));
    let line = new.mount.to_string();
    new.mount.is_read_only = false;
    if from.is_subvolume() {
        copy_files(guests, task, &from, &new).await?;
    } else {
        let copies = [(from, guests.containers.destination(&new).await?)];
        task.until_cancelled(guests.containers.copy_images(vmid, &copies)).await??;
    }
    task.check_cancelled()?;
    guests.volumes.check_copy(&volume).await?;
    Ok(Copied { volume, line, mirror: None })
}
