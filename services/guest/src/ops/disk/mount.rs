//! `pct mount` and `pct unmount`. The lock in the configuration is set first and removed last, and keeps other nodes away.

use std::sync::Arc;

use guest_core::container::IdMap;
use guestd_container::host_mount;
use guestd_registry::MOUNT_LOCK;
use quorate_client::Transaction;
use quorate_formats::{guest::container::Mount, paths};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Reason, Vmid};
use tonic::Code;

use super::file_systems::admit_stopped;
use crate::{
    admit::{Admitted, Caller, Intent, admit_holding},
    error::Error,
    guests::Guests,
    ops::migrate::container::RESTART,
};

/// `MountContainer`.
pub(crate) async fn mount(
    guests: Arc<Guests>,
    request: api::MountContainerRequest,
) -> Result<api::MountContainerResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut guest = admit_stopped(&guests, vmid).await?;
    // A recursive `chown` of the container must not reach the host's files.
    let (skipped, volumes): (Vec<Mount>, Vec<Mount>) =
        Mount::all(&guest.config).map_err(Error::setting(vmid))?.into_iter().partition(Mount::is_of_host);
    let ids = IdMap::of(&guest.config).map_err(Error::setting(vmid))?;
    let located = guests.containers.locate_mounts(vmid, volumes).await?;
    lock(&mut guest).await?;
    if let Err(error) = host_mount::mount(&guests.storages, vmid, &located, ids).await {
        if let Err(error) = unlock(&mut guest).await {
            tracing::warn!(%vmid, %error, "cannot unlock a container after a failed mount");
        }
        return Err(error.into());
    }
    Ok(api::MountContainerResponse {
        path: host_mount::path(&guests.storages.node, vmid).display().to_string(),
        skipped_keys: skipped.into_iter().map(|one| one.key).collect(),
    })
}

/// `UnmountContainer`. Only the removal of the lock needs quorum.
pub(crate) async fn unmount(
    guests: Arc<Guests>,
    request: api::UnmountContainerRequest,
) -> Result<api::UnmountContainerResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let guest_lock = guests.lock_guest(vmid).await;
    if host_mount::is_mounted(&guests.storages.node, vmid) {
        // A configuration that was moved or broken by hand must not keep the volumes mounted.
        let config = guests.load_config(vmid).await.map(|loaded| loaded.config).unwrap_or_default();
        let mut volumes = Mount::all(&config).unwrap_or_default();
        volumes.retain(|one| !one.is_of_host());
        let located = guests.containers.locate_mounts(vmid, volumes).await.unwrap_or_default();
        host_mount::unmount(&guests.storages, vmid, &located).await?;
    }
    let target = (vmid, GuestKind::Container);
    remove_lock(&mut admit_holding(&guests, target, &guest_lock, Intent::Configure, Caller::Recovery).await?)
        .await?;
    Ok(api::UnmountContainerResponse {})
}

/// Keeps HA and other nodes from the volumes of a stopped container, since no guard would fence their user.
pub(super) async fn lock(guest: &mut Admitted<'_>) -> Result<(), Error> {
    let (vmid, ha) = (guest.vmid(), guest.ha().await?);
    if ha.is_managed {
        let message = format!(
            "cannot open the volumes of container {vmid}, because HA could move it; first run 'ha-manager set ct:{vmid} --state ignored'"
        );
        return Err(Error::of_guest(vmid, Code::FailedPrecondition, Reason::HaManaged, message));
    }
    guest.config.set("lock", MOUNT_LOCK);
    // A migration that was unlocked by hand has left this key, which would start the container later.
    guest.config.remove(RESTART);
    let mut unmanaged = Transaction::default();
    unmanaged.check(paths::HA_RESOURCES, ha.version);
    guest.save_with(unmanaged).await
}

/// Undoes [`lock`].
pub(super) async fn unlock(guest: &mut Admitted<'_>) -> Result<(), Error> {
    guest.reload().await?;
    remove_lock(guest).await
}

async fn remove_lock(guest: &mut Admitted<'_>) -> Result<(), Error> {
    if guest.config.lock() == Some(MOUNT_LOCK) {
        guest.config.remove("lock");
    }
    guest.save().await
}
