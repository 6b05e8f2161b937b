//! `pct mount` and `pct unmount`. The lock in the configuration is set first and removed last, and keeps other nodes away.

use std::sync::Arc;

use guest_core::container::IdMap;
use guestd_container::host_mount;
use quorate_client::Transaction;
use quorate_daemon::status;
use quorate_formats::{guest::container::Mount, paths};
use quorate_proto::guest::v1 as api;
use quorate_types::{Reason, Vmid};
use tonic::Code;

use super::{check_not_template, file_systems::load_idle};
use crate::{
    error::Error,
    ha,
    ops::migrate::container::RESTART,
    registry::{Guests, LoadedConfig},
};

/// The lock of a mounted container.
pub(crate) const LOCK: &str = "mounted";

/// `MountContainer`.
pub(crate) async fn mount(
    guests: Arc<Guests>,
    request: api::MountContainerRequest,
) -> Result<api::MountContainerResponse, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let _guest_lock = guests.lock_guest(vmid).await;
    let loaded = load_idle(&guests, vmid).await?;
    check_not_template(vmid, &loaded.config)?;
    if guests.is_running(vmid) {
        return Err(Error::Running(vmid.get()));
    }
    // A recursive `chown` of the container must not reach the host's files.
    let (skipped, volumes): (Vec<Mount>, Vec<Mount>) =
        Mount::all(&loaded.config).map_err(Error::setting(vmid))?.into_iter().partition(Mount::is_of_host);
    let ids = IdMap::of(&loaded.config).map_err(Error::setting(vmid))?;
    let located = guests.containers.locate_mounts(vmid, volumes).await?;
    lock(&guests, vmid, loaded).await?;
    if let Err(error) = host_mount::mount(&guests.storages, vmid, &located, ids).await {
        if let Err(error) = unlock(&guests, vmid).await {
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
    let _guest_lock = guests.lock_guest(vmid).await;
    if host_mount::is_mounted(&guests.storages.node, vmid) {
        // A configuration that was moved or broken by hand must not keep the volumes mounted.
        let config = guests.load_config(vmid).await.map(|loaded| loaded.config).unwrap_or_default();
        let mut volumes = Mount::all(&config).unwrap_or_default();
        volumes.retain(|one| !one.is_of_host());
        let located = guests.containers.locate_mounts(vmid, volumes).await.unwrap_or_default();
        host_mount::unmount(&guests.storages, vmid, &located).await?;
    }
    unlock(&guests, vmid).await?;
    Ok(api::UnmountContainerResponse {})
}

/// Keeps HA and other nodes from the volumes of a stopped container, since no guard would fence their user.
pub(super) async fn lock(guests: &Guests, vmid: Vmid, mut loaded: LoadedConfig) -> Result<(), Error> {
    let ha = ha::state_of(guests, vmid).await?;
    if ha.is_managed {
        let message = format!(
            "cannot open the volumes of container {vmid}, because HA could move it; first run 'ha-manager set ct:{vmid} --state ignored'"
        );
        return Err(status::error(
            Code::FailedPrecondition,
            Reason::HaManaged,
            message,
            [("vmid", vmid.to_string())],
        )
        .into());
    }
    loaded.config.set("lock", LOCK);
    // Left by a migration that was unlocked by hand. It would start the container later.
    loaded.config.remove(RESTART);
    let mut transaction = Transaction::default();
    transaction.put(guests.config_path(loaded.kind, vmid), loaded.config.to_string(), Some(loaded.version));
    transaction.check(paths::HA_RESOURCES, ha.version);
    guests.store.transact(transaction).await?;
    guests.notify_changed(vmid);
    Ok(())
}

pub(super) async fn unlock(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let mut loaded = guests.load_container_config(vmid).await?;
    if loaded.config.lock() != Some(LOCK) {
        return Ok(());
    }
    loaded.config.remove("lock");
    guests.save_config(vmid, &loaded, loaded.config.to_string()).await
}
