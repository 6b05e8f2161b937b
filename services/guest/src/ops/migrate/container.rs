//! A container cannot migrate live, so it is shut down, migrated offline and restarted.
//!
//! `migrationrestart` in its configuration records that it ran. Its owner after the migration starts it: the target after the
//! commit, otherwise the source. A start removes the key in the transaction that takes the lease, so the restart survives a crash
//! and happens once.

use guest_core::container::{self, Device};
use guestd_volumes::{is_shared, lacks_plugin};
use quorate_client::Priority;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::{
    VmConfig,
    container::Mount,
    keys::KeyError,
    references::{self, Section, Target},
    settings,
};
use quorate_proto::guest::v1::{BeginMigrationResponse, GuestVolume};
use quorate_types::{GuestKind, Vmid};

use super::{ID, check_migration, volumes::with_sizes};
use crate::{
    admit::Admitted,
    error::{Error, VolumeError},
    ops::power::start::{self, StartOptions},
};

/// The key that says that the container is to be started when its migration is over.
pub(crate) const RESTART: &str = "migrationrestart";

/// The container's volumes and obstacles. With `restart`, it may be shut down for the migration.
pub(super) async fn inspect(guest: &Admitted<'_>, restart: bool) -> Result<BeginMigrationResponse, Error> {
    let (vmid, config) = (guest.vmid(), &guest.config);
    let (volumes, left_behind) = container_volumes(guest).await?;
    let is_running = guest.guests().containers.get(vmid).is_some();
    let stays = (is_running && !restart).then(|| {
        format!(
            "container {vmid} is running and cannot be live-migrated; --restart shuts it down and starts it on the target"
        )
    });
    let stuck = if is_running && restart { restart_obstacle(vmid, config) } else { None };
    // The same path may be another disk on the target, and a start there applies pending changes.
    let mut next = config.clone();
    next.apply_pending();
    let devices = Device::all(&next).map_err(Error::setting(vmid))?.into_iter();
    let devices =
        devices.map(|one| format!("{} ({}) is a device of this node; remove it", one.key, one.path));
    let obstacles = stays.into_iter().chain(stuck).chain(left_behind).chain(devices).collect();
    Ok(BeginMigrationResponse { volumes, obstacles, ..BeginMigrationResponse::default() })
}

/// The volumes of a container, including those that are unused, pending or of a snapshot, and an obstacle for everything that
/// would stay behind.
async fn container_volumes(guest: &Admitted<'_>) -> Result<(Vec<GuestVolume>, Vec<String>), Error> {
    let (guests, config) = (guest.guests(), &guest.config);
    Mount::all(config).map_err(Error::setting(guest.vmid()))?;
    let storages = guests.storages.storage_config().await?;
    let (mut volumes, mut obstacles) = (Vec::<GuestVolume>::new(), Vec::new());
    for reference in references::all(config) {
        let is_shared = is_shared(&storages, &reference);
        let Some(volume) = reference.volume().filter(|volume| !lacks_plugin(&storages, volume)) else {
            match reference.target {
                _ if is_shared => {}
                // A snapshot holds no data of a host's path, and its lines cannot be changed.
                Target::HostPath if matches!(reference.section, Section::Named(_)) => {}
                Target::HostPath => obstacles.push(format!(
                    "{reference} is a path of this node; remove it, or set shared=1 if the target has the same files"
                )),
                _ => obstacles.push(format!("{reference} cannot be migrated; remove it, or use a shared storage")),
            }
            continue;
        };
        let info = match guests.volumes.volume(volume).await {
            Err(VolumeError::VolumeUnknown(_)) if !reference.is_attached() => continue,
            Err(_) if is_shared && !reference.is_attached() => continue,
            info => info.map_err(Error::about_key(&reference.label()))?,
        };
        if info.virtual_bytes == 0 && !is_shared {
            obstacles.push(format!("{reference} has no size; set one with 'pct resize'"));
        }
        if volumes.iter().all(|known| known.volume_id != info.volume_id) {
            // Not `read_only`: an image that the container only reads has to move all the same.
            let named = GuestVolume { key: reference.label(), shared: is_shared, ..GuestVolume::default() };
            volumes.push(with_sizes(named, info));
        }
    }
    Ok((volumes, obstacles))
}

/// Ends the part of a migration in a container that this node owns, and starts it if it ran before.
pub(crate) async fn finish_container_migration(guest: &mut Admitted<'_>, id: &str) -> Result<(), Error> {
    let (guests, vmid) = (&guest.guests().shared(), guest.vmid());
    if guest.config.get(ID).is_some() {
        check_migration(vmid, &guest.config, id)?;
    }
    if let Some(container) = guests.containers.get(vmid).filter(|_| guest.config.flag(RESTART))
        && let Some(shutdown_deadline) = container.shutdown_deadline()
    {
        // The migration was aborted during the shutdown, which cannot be cancelled.
        if now() < shutdown_deadline {
            return Err(Error::ShuttingDown(vmid.get()));
        }
        container.terminate().await?;
    }
    if guest.config.remove(ID).is_some() {
        guest.config.remove("lock");
    }
    // Only the HA agent starts its guests.
    if guests.containers.get(vmid).is_some() || guest.ha().await?.is_managed {
        guest.config.remove(RESTART);
    }
    guest.save().await?;
    if !guest.config.flag(RESTART) {
        return Ok(());
    }
    let options = StartOptions { was_running: true, ..StartOptions::default() };
    match start::start_holding_lock(guests, vmid, guest.guest_lock(), options).await {
        // The caller retries.
        Err(error) if error.is_retryable() => Err(error),
        Err(error) => {
            let failure = format!("failed to start after its migration: {}", chain(&error));
            guests.set_failure(vmid, Some(failure.clone()));
            guests.cluster_log(Priority::Error, format!("guest {vmid} {failure}")).await;
            guest.reload().await?;
            guest.config.remove(RESTART);
            guest.save().await
        }
        Ok(()) => Ok(()),
    }
}

/// The setting that would keep a running container from starting again.
fn restart_obstacle(vmid: Vmid, config: &VmConfig) -> Option<String> {
    let mut next = config.clone();
    settings::apply_supported_pending(GuestKind::Container, &mut next);
    let KeyError { key, reason } = container::check(vmid, &next).err()?;
    Some(format!("container {vmid} would not start again: {key}: {reason}"))
}
