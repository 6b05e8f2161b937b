//! Growing the ext4 file system in a container's image. A subvolume only gets a higher quota.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    sync::Arc,
};

use guestd_container::{
    Container, loop_device,
    stage::{self, Located},
    volumes::{run, volume_failed},
};
use guestd_registry::tools;
use quorate_formats::guest::{
    VmConfig,
    container::{Mount, ROOTFS},
};
use quorate_types::Vmid;

use super::invalid_disk;
use crate::{error::Error, guests::Guests};

/// The file system with this key.
pub(super) fn find(vmid: Vmid, config: &VmConfig, key: &str) -> Result<Mount, Error> {
    let line = config.get(key).filter(|_| Mount::is_key(key));
    let missing =
        || invalid_disk(format!("the container has no '{key}'; expected {ROOTFS} or a key such as mp0"));
    Mount::parse(key, line.ok_or_else(missing)?).map_err(Error::setting(vmid))
}

/// Returns the container if it has the image mounted. Otherwise, checks that the image is unused and consistent.
pub(super) async fn check_file_system(
    guests: &Guests,
    vmid: Vmid,
    mount: &Mount,
    image: &Path,
) -> Result<Option<Arc<Container>>, Error> {
    if stage::is_subvolume(mount) {
        return Ok(None);
    }
    let container = guests.containers.get(vmid);
    if container.as_ref().map(|running| running.key_of(image)).transpose()?.flatten().is_some() {
        return Ok(container);
    }
    let located = [Located { mount: mount.clone(), path: image.to_owned() }];
    stage::check_unused(&guests.storages, vmid, &located).await?;
    let arguments = ["-f".as_ref(), "-p".as_ref(), image.as_os_str()];
    tools::run(guests, vmid, "e2fsck", &arguments).await.map_err(|reason| volume_failed(mount, reason))?;
    Ok(None)
}

/// Grows the file system to the size of its image. `mounted_by` is the result of [`check_file_system`].
pub(super) async fn grow_file_system(
    guests: &Guests,
    vmid: Vmid,
    mount: &Mount,
    image: &Path,
    mounted_by: Option<&Container>,
) -> Result<(), Error> {
    if stage::is_subvolume(mount) {
        return Ok(());
    }
    let device = loop_device::device_of(&guests.storages, image).await?;
    let grown = match mounted_by {
        Some(container) => grow_mounted(image, device, container).await,
        None => tools::run(guests, vmid, "resize2fs", &[image.as_os_str()]).await,
    };
    grown.map_err(|why| {
        let remedy = format!("to retry, stop the container and run 'pct resize {vmid} {} +0'", mount.key);
        volume_failed(mount, format!("the volume has grown, but not its file system: {why}; {remedy}"))
    })?;
    Ok(())
}

/// `container` has the image mounted, from `device`. The kernel journals the change, so it may be interrupted.
async fn grow_mounted(image: &Path, device: Option<PathBuf>, container: &Container) -> Result<(), String> {
    let device = device.ok_or("it is no longer mounted")?;
    if device != image {
        run("losetup", &["--set-capacity".as_ref(), device.as_os_str()]).await?;
    }
    let enter = container.nsenter_arguments();
    let arguments: Vec<&OsStr> =
        enter.iter().map(OsStr::new).chain(["resize2fs".as_ref(), device.as_os_str()]).collect();
    run("nsenter", &arguments).await
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use quorate_proto::guest::v1::{GuestType, ResizeDiskRequest};

    use super::*;
    use crate::{
        ops::disk::resize::resize,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn a_pending_change_survives_a_resize_and_gets_the_new_size() {
        let (configd, path) = (FakeStore::default(), "nodes/hp1/lxc/100.conf");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let volume = guests.volumes.allocate("local", vmid, 4 << 20, None, "").await.unwrap();
        let Ok(formatted) = Command::new("mkfs.ext4").arg("-q").arg(&volume.path).output() else {
            return test_support::skip::not_tested("mkfs.ext4 is not on the PATH");
        };
        assert!(formatted.status.success(), "{formatted:?}");
        let config = |size: &str| {
            let id = &volume.volume_id;
            format!("mp0: {id},mp=/data,size={size}\n\n[PENDING]\nmp0: {id},mp=/srv,size={size}\n")
        };
        configd.put(path, config("4M"));

        let request = ResizeDiskRequest {
            disk: "mp0".into(),
            size: "8M".into(),
            r#type: GuestType::Container.into(),
            ..Default::default()
        };
        assert_eq!(resize(&guests, vmid, &request).await.unwrap(), 8 << 20);
        assert_eq!(configd.text(path).unwrap(), config("8M"));
    }
}
