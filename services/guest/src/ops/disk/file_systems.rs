//! `pct df`, `pct fstrim` and `pct fsck`.

use std::{ffi::OsStr, sync::Arc};

use guest_core::container::IdMap;
use guestd_container::{file_systems::FileSystems, stage, volumes::volume_failed};
use guestd_registry::tools;
use quorate_formats::guest::{
    container::{Mount, ROOTFS},
    keys::KeyError,
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Vmid};

use super::mount;
use crate::{
    admit::{Admitted, Caller, Intent, admit},
    error::{Error, RegistryError},
    guests::Guests,
};

/// Admits the opening of a stopped container's volumes.
pub(super) async fn admit_stopped(guests: &Guests, vmid: Vmid) -> Result<Admitted<'_>, Error> {
    let guest = admit(guests, (vmid, GuestKind::Container), Intent::OpenDisks, Caller::USER).await?;
    if guests.is_running(vmid) { Err(RegistryError::Running(vmid.get()).into()) } else { Ok(guest) }
}

/// Runs `work` on the root file system and the wanted mount points.
async fn with<T: Send + 'static>(
    guests: &Guests,
    vmid: Vmid,
    is_wanted: impl Fn(&Mount) -> bool,
    work: impl FnOnce(&FileSystems, &[Mount]) -> Result<T, guestd_container::Error> + Send + 'static,
) -> Result<T, Error> {
    let mut guest = admit(guests, (vmid, GuestKind::Container), Intent::OpenDisks, Caller::USER).await?;
    let mut mounts = Mount::all(&guest.config).map_err(Error::setting(vmid))?;
    mounts.retain(|one| one.key == ROOTFS || is_wanted(one));
    let (ids, running) =
        (IdMap::of(&guest.config).map_err(Error::setting(vmid))?, guests.containers.get(vmid));
    if running.is_some() {
        // A stop must not wait for this.
        drop(guest);
        return Ok(FileSystems::with(&guests.containers, (vmid, running), mounts, ids, work).await?);
    }
    mount::lock(&mut guest).await?;
    let result = FileSystems::with(&guests.containers, (vmid, None), mounts, ids, work).await;
    mount::unlock(&mut guest).await?;
    Ok(result?)
}

fn is_writable_image(mount: &Mount) -> bool {
    !mount.is_of_host() && !mount.is_read_only && !stage::is_subvolume(mount)
}

/// `ListFileSystems`.
pub(crate) async fn list(
    guests: Arc<Guests>,
    request: api::ListFileSystemsRequest,
) -> Result<api::ListFileSystemsResponse, Error> {
    let measure = |all: &FileSystems, mounts: &[Mount]| mounts.iter().map(|one| all.usage(one)).collect();
    let vmid = Vmid::try_from(request.vmid)?;
    let file_systems = match guests.containers.get(vmid) {
        None => with(&guests, vmid, |_| true, measure).await?,
        // This only reads, so it also works during a backup and without quorum.
        running => {
            let mounts = Mount::all(&guests.load_config(vmid).await?.config).map_err(Error::setting(vmid))?;
            FileSystems::with(&guests.containers, (vmid, running), mounts, IdMap::default(), measure).await?
        }
    };
    Ok(api::ListFileSystemsResponse { file_systems })
}

/// `TrimFileSystems`.
pub(crate) async fn trim(
    guests: Arc<Guests>,
    request: api::TrimFileSystemsRequest,
) -> Result<api::TrimFileSystemsResponse, Error> {
    let is_wanted = |one: &Mount| !request.rootfs_only && is_writable_image(one);
    let trim = |all: &FileSystems, mounts: &[Mount]| {
        let mut response = api::TrimFileSystemsResponse::default();
        for one in mounts.iter().filter(|one| is_writable_image(one)) {
            let (key, path) = (one.key.clone(), format!("/{}", one.target));
            match all.trim(one)? {
                Some(trimmed_bytes) => {
                    response.file_systems.push(api::TrimmedFileSystem { key, path, trimmed_bytes })
                }
                None => response.warnings.push(format!("{key} was not trimmed: its storage cannot discard")),
            }
        }
        Ok(response)
    };
    with(&guests, Vmid::try_from(request.vmid)?, is_wanted, trim).await
}

/// `CheckFileSystem`.
pub(crate) async fn check(
    guests: Arc<Guests>,
    request: api::CheckFileSystemRequest,
) -> Result<api::CheckFileSystemResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut guest = admit_stopped(&guests, vmid).await?;
    let mut mounts = Mount::all(&guest.config).map_err(Error::setting(vmid))?;
    mounts.retain(|one| one.key == request.key && is_writable_image(one));
    let located = guests.containers.locate_mounts(vmid, mounts).await?;
    let missing = || KeyError::new(&request.key, "the container has no writable ext4 volume with this key");
    let image = located.first().ok_or_else(missing)?;
    stage::check_unused(&guests.storages, vmid, &located).await?;
    let arguments = [OsStr::new(if request.force { "-pf" } else { "-p" }), image.path.as_os_str()];
    mount::lock(&mut guest).await?;
    let checked = tools::run(&guests, vmid, "e2fsck", &arguments).await;
    mount::unlock(&mut guest).await?;
    checked.map_err(|reason| volume_failed(&image.mount, reason))?;
    Ok(api::CheckFileSystemResponse {})
}
