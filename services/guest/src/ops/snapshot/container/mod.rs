//! Snapshots of containers. A raw image cannot hold one, so a snapshot's section names copies of the writable volumes.
//!
//! The copies are ordinary volumes of the container: they migrate and are destroyed with it. A rollback copies them again and
//! switches to the new volumes in one write of the configuration, so a failure changes nothing.
//!
//! Where the storage takes [snapshots](self::native), the section names the volume itself, and a rollback reverts it in place.

pub(crate) mod native;

use engine_core::{Record, Restart};
use guest_core::container::copy::portable;
use guestd_container::{loop_device, stage};
use guestd_registry::engine::{Operation, space};
use quorate_client::Priority;
use quorate_daemon::clock::now;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::Mount,
    references::{self, Reference},
    volume::Format,
};
use quorate_types::{GuestKind, Vmid};

use self::native::with_native_snapshots;
use super::{
    Reverted, Rollback,
    native::{check_native_rollback, prepare_snapshot},
    sections::rolled_back,
};
use crate::{
    admit::Admitted,
    checks::settings,
    error::{Error, VolumeError},
    guests::Guests,
    ops::{configure::container::allocate_for, power::start::check_restart},
};

/// How long an interrupted rollback waits for a container that it may have killed, in seconds.
const KILL_TIMEOUT_SECONDS: u64 = 60;

/// The file systems that a snapshot covers. Each must be a volume of the container.
fn covered(vmid: Vmid, config: &VmConfig) -> Result<Vec<Mount>, Error> {
    let mut mounts = Mount::all(config).map_err(Error::setting(vmid))?;
    mounts.retain(|mount| !mount.is_read_only);
    match mounts.iter().find(|mount| mount.volume().and_then(VolumeId::owner) != Some(vmid)) {
        Some(mount) => Err(unsupported(
            mount,
            "a snapshot covers only the container's own volumes; remove it or set ro=1",
        )),
        None => Ok(mounts),
    }
}

/// The error for a file system that a command cannot handle.
pub(crate) fn unsupported(mount: &Mount, reason: &str) -> Error {
    let volume = mount.to_string().split(',').next().unwrap_or_default().to_owned();
    VolumeError::VolumeUnsupported { key: mount.key.clone(), volume, reason: reason.to_owned() }.into()
}

/// The settings that a new snapshot's section gets.
pub(super) fn section(config: &VmConfig) -> VmConfig {
    let mut snapshot = portable(config);
    if let Some(parent) = config.get("parent") {
        snapshot.set("parent", parent);
    }
    snapshot
}

/// Snapshots or copies the volumes, and names the copies in the section `snapshot`.
pub(super) async fn take(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    (name, snapshot): (&str, &mut VmConfig),
) -> Result<(), Error> {
    let (guests, vmid) = (guest.guests(), guest.vmid());
    let native = with_native_snapshots(guests, covered(vmid, snapshot)?).await?;
    let volumes: Vec<VolumeId> = native.iter().filter_map(Mount::volume).cloned().collect();
    if !volumes.is_empty() {
        prepare_snapshot(guest, operation, (name, &*snapshot), &volumes).await?;
    }
    let has_copies = covered(vmid, snapshot)?.len() > native.len();
    let pause = native::snapshot_mounts(guests, vmid, &native, name, has_copies).await?;
    let copied = duplicate_volumes(guests, operation, snapshot, &volumes).await;
    pause.end().await;
    copied
}

/// The volumes that may be deleted with a snapshot: the container's own that are not mounted.
pub(super) async fn plan_deletion(
    guests: &Guests,
    vmid: Vmid,
    snapshot: &VmConfig,
    force: bool,
) -> Result<Vec<VolumeId>, Error> {
    let mut copies = Vec::new();
    for reference in references::active(snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
    {
        let Some(volume) = reference.volume().filter(|volume| volume.owner() == Some(vmid)) else {
            continue;
        };
        match guests.volumes.volume_path(volume).await {
            Ok(path) => {
                if loop_device::device_of(&guests.storages, &path).await?.is_none() {
                    copies.push(volume.clone());
                }
            }
            Err(VolumeError::VolumeUnknown(_)) => {}
            Err(_) if force => {}
            Err(error) => return Err(Error::about_key(&reference.key)(error)),
        }
    }
    Ok(copies)
}

/// Validates a rollback, and the start that follows if it `starts`, and copies the snapshot's copies. A volume is replaced
/// if the snapshot has a copy of its file system under the same key and path; the others become unused.
pub(super) async fn plan_rollback(
    guest: &Admitted<'_>,
    operation: &Operation,
    (name, snapshot): (&str, &VmConfig),
    starts: bool,
) -> Result<Rollback, Error> {
    let (guests, vmid, config) = (guest.guests(), guest.vmid(), &guest.config);
    let mut snapshot = snapshot.clone();
    if starts {
        settings::check(vmid, GuestKind::Container, &rolled_back(config, name, &snapshot))?;
    }
    let (mut kept, mut replaced, present) = (config.clone(), Vec::new(), references::active(config));
    let mut reverted = Vec::new();
    let mounts = covered(vmid, &snapshot)?;
    native::delete_temporary_snapshots(guests, &snapshot).await;
    for mount in mounts {
        if let Some(volume) = mount.volume()
            && check_native_rollback(guests, volume, name).await?
        {
            reverted.push(volume.clone());
            continue;
        }
        if stage::is_subvolume(&mount) {
            return Err(unsupported(&mount, "it has no such snapshot; nothing was rolled back"));
        }
        if present.iter().any(|one| one.volume() == mount.volume()) {
            let reason = "the snapshot has no copy of this volume; nothing was rolled back";
            return Err(unsupported(&mount, reason));
        }
        let current = kept.get(&mount.key).and_then(|line| Mount::parse(&mount.key, line).ok());
        let current = current.filter(|current| current.target == mount.target);
        if let Some(volume) = current.as_ref().and_then(Mount::volume).filter(|one| one.owner() == Some(vmid))
            && let Some(copy) = mount.volume()
            && let Some(uuid) = file_system_uuid(guests, copy).await
            && file_system_uuid(guests, volume).await == Some(uuid)
        {
            replaced.push(volume.clone());
            kept.remove(&mount.key);
        }
    }
    duplicate_volumes(guests, operation, &mut snapshot, &reverted).await?;
    let mut next = rolled_back(&kept, name, &snapshot);
    // Removing a key has also dropped its pending change.
    references::keep_as_unused(&mut next, &references::active(&config.pending()));
    if starts {
        check_restart(guests, vmid, GuestKind::Container, &next).await?;
    }
    Ok(Rollback { next, reverted: Reverted::Container(reverted), replaced })
}

/// Kills the container if it runs, and reverts the volumes that have a native snapshot.
pub(super) async fn revert(
    guests: &Guests,
    operation: &Operation,
    name: &str,
    reverted: &[VolumeId],
) -> Result<(), Error> {
    let vmid = operation.vmid();
    if let Some(container) = guests.containers.get(vmid) {
        // Without the lock, an interrupted rollback is undone. HA restarts its guests itself.
        if reverted.is_empty() && !guests.fencing.state_of(vmid).await?.is_managed {
            let restart = Restart { pid: container.process.pid(), deadline: now() + KILL_TIMEOUT_SECONDS };
            guests.tasks.request_restart(vmid)?;
            operation.save(Record { restart: Some(restart), ..operation.record() }).await?;
        }
        container.terminate().await?;
    }
    for volume in reverted {
        native::revert_volume(guests, volume, name).await?;
    }
    Ok(())
}

/// Logs the volumes that a rollback has detached.
pub(super) async fn log_detached(guest: &Admitted<'_>, name: &str, former: &VmConfig) {
    let (guests, vmid, next) = (guest.guests(), guest.vmid(), &guest.config);
    let present = references::active(former);
    for Reference { key, text, .. } in references::active(next).into_iter().filter(Reference::is_unused) {
        if present.iter().any(|one| !one.is_unused() && one.text == text) {
            let message = format!("guest {vmid}: {text} is not in snapshot '{name}' and is kept as {key}");
            guests.cluster_log(Priority::Notice, message).await;
        }
    }
}

/// The UUID of a volume's ext4 file system, which its copies share, whatever their names are. `None` if it cannot be read.
async fn file_system_uuid(guests: &Guests, volume: &VolumeId) -> Option<[u8; 16]> {
    if volume.format() != Format::Raw {
        return None;
    }
    // Source: Linux, `Documentation/filesystems/ext4/super.rst`, `s_magic` and `s_uuid`.
    let head = guests.volumes.read_head(volume, 4096).await.ok()?;
    let superblock = head.get(1024..2048).filter(|block| block[0x38..0x3a] == [0x53, 0xef])?;
    superblock[0x68..].first_chunk().copied().filter(|uuid| *uuid != [0; 16])
}

/// Replaces each covered volume in `config`, other than the `native` ones, with a copy on the same storage.
async fn duplicate_volumes(
    guests: &Guests,
    operation: &Operation,
    config: &mut VmConfig,
    native: &[VolumeId],
) -> Result<(), Error> {
    let (vmid, mut copies) = (operation.vmid(), Vec::new());
    let mut mounts = covered(vmid, config)?;
    mounts.retain(|mount| mount.volume().is_none_or(|volume| !native.contains(volume)));
    for from in guests.containers.locate_mounts(vmid, mounts).await? {
        let Some(volume) = from.mount.volume() else { continue };
        let bytes = guests.volumes.check_volume(volume).await?.virtual_bytes;
        let copy = allocate_for(guests, operation, &from.mount, volume.storage(), bytes).await?;
        config.set(&copy.mount.key, &copy.mount.to_string());
        copies.push((from, guests.containers.destination(&copy).await?));
    }
    tokio::select! {
        copied = guests.containers.copy_images(vmid, &copies) => Ok(copied?),
        shortage = space::watch_operation(guests, operation, Default::default) => Err(shortage.into()),
    }
}
