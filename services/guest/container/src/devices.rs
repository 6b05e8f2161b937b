//! Finds the devices of `devN` lines, and creates their nodes in the container's [stage](crate::stage).

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

use guest_core::container::{Device, DeviceNode};
use quorate_formats::guest::VmConfig;
use quorate_types::Vmid;
use rustix::fs::{CWD, FileType, Mode, major, makedev, minor, mknodat};

use crate::error::Error;

/// Fails, naming the key, unless this node has every device.
pub(crate) fn find(vmid: Vmid, config: &VmConfig, stage: &Path) -> Result<Vec<DeviceNode>, Error> {
    let locate = |device: Device| {
        let is_device =
            |found: &fs::Metadata| found.file_type().is_block_device() || found.file_type().is_char_device();
        let Some(found) = fs::metadata(&device.path).ok().filter(is_device) else {
            let reason = format!("this node has no device {}; attach it, or remove the key", device.path);
            return Err(Error::container(vmid, &device.key)(reason));
        };
        let (is_block, number) =
            (found.file_type().is_block_device(), (major(found.rdev()), minor(found.rdev())));
        Ok(DeviceNode { copy: stage.join(&device.key), device, is_block, number })
    };
    Device::all(config).map_err(Error::setting(vmid))?.into_iter().map(locate).collect()
}

/// Creates a node. It must run in the stage's namespace.
pub(crate) fn create(DeviceNode { device, is_block, number, copy }: &DeviceNode) -> io::Result<()> {
    let kind = if *is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
    mknodat(CWD, copy, kind, Mode::empty(), makedev(number.0, number.1))?;
    chown(copy, Some(device.owner.0), Some(device.owner.1))?;
    fs::set_permissions(copy, Permissions::from_mode(device.mode))
}
