//! `pct resize`: grows a volume and the ext4 file system in it.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use guestd_container::{
    Container, loop_device,
    stage::{self, Located},
    volumes::{run, volume_failed},
};
use quorate_formats::{
    guest::container::{Mount, ROOTFS},
    syntax::property::print_size,
};
use quorate_proto::guest::v1::ResizeDiskRequest;
use quorate_types::Vmid;

use crate::{
    error::Error,
    ops::{
        configure::change::digest,
        disk::{self, check_not_template, grown_size, templates},
    },
    registry::{Guests, config::check_lock, supervisor::tool},
};

/// Grows a volume, and returns its new size in bytes. If the file system cannot grow, repeating the call with `+0` retries that.
pub(crate) async fn resize_container(
    guests: &Guests,
    vmid: Vmid,
    request: &ResizeDiskRequest,
) -> Result<u64, Error> {
    let _guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_container_config(vmid).await?;
    if !request.digest.is_empty() && request.digest != digest(&loaded.text) {
        return Err(Error::DigestMismatch(vmid.get()));
    }
    check_lock(vmid, &loaded.config, request.skip_lock)?;
    check_not_template(vmid, &loaded.config)?;
    let (key, invalid) = (request.disk.as_str(), |field, reason| Error::InvalidField { field, reason });
    let line = loaded.config.get(key).filter(|_| Mount::is_key(key));
    let missing =
        || invalid("disk", format!("the container has no '{key}'; expected {ROOTFS} or a key such as mp0"));
    let mount = Mount::parse(key, line.ok_or_else(missing)?).map_err(Error::setting(vmid))?;
    let volume = mount.volume().filter(|_| !mount.is_read_only).cloned();
    let volume = volume.ok_or_else(|| invalid("disk", format!("{key} is read-only or has no volume")))?;
    templates::check_writable(guests, vmid, &volume).await?;
    let image = guests.volumes.map_volume(&volume, None).await?;
    let bytes = grown_size(image.virtual_bytes, &request.size).ok_or_else(|| {
        let (size, present) = (&request.size, print_size(image.virtual_bytes));
        invalid(
            "size",
            format!("invalid size '{size}': expected at least the current {present}, or an increment (+8G)"),
        )
    })?;
    let mut container = guests.containers.get(vmid);
    // A subvolume only gets a higher quota.
    let is_image = !stage::is_subvolume(&mount);
    if is_image
        && container.as_ref().map(|running| running.key_of(&image.path)).transpose()?.flatten().is_none()
    {
        container = None;
        stage::check_unused(
            &guests.storages,
            vmid,
            &[Located { mount: mount.clone(), path: image.path.clone() }],
        )
        .await?;
        let arguments = ["-f".as_ref(), "-p".as_ref(), image.path.as_os_str()];
        tool::run(guests, vmid, "e2fsck", &arguments)
            .await
            .map_err(|reason| volume_failed(&mount, reason))?;
    }
    let bytes = guests.volumes.grow_volume(&volume, bytes).await?;
    disk::set_resized(&mut loaded.config, key, &mount.on(volume, bytes).to_string());
    let text = loaded.config.to_string();
    guests.save_config(vmid, &loaded, text).await?;
    if !is_image {
        return Ok(bytes);
    }
    let device = loop_device::device_of(&guests.storages, &image.path).await?;
    let grown = match container.as_deref() {
        Some(container) => grow_mounted(&image.path, device, container).await,
        None => tool::run(guests, vmid, "resize2fs", &[image.path.as_os_str()]).await,
    };
    grown.map_err(|why| {
        let remedy = format!("to retry, stop the container and run 'pct resize {vmid} {key} +0'");
        volume_failed(&mount, format!("the volume has grown, but not its file system: {why}; {remedy}"))
    })?;
    Ok(bytes)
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

    use super::*;
    use crate::testing::{FakeStore, guests};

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

        let request = ResizeDiskRequest { disk: "mp0".into(), size: "8M".into(), ..Default::default() };
        assert_eq!(resize_container(&guests, vmid, &request).await.unwrap(), 8 << 20);
        assert_eq!(configd.text(path).unwrap(), config("8M"));
    }
}
