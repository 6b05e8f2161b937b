//! Snapshots of containers. A raw image cannot hold one, so a snapshot's section names copies of the writable volumes.
//!
//! The copies are ordinary volumes of the container: they migrate and are destroyed with it. A rollback copies them again and
//! switches to the new volumes in one write of the configuration, so a failure changes nothing.
//!
//! Where the storage takes [snapshots](self::native), the section names the volume itself, and a rollback reverts it in place.

pub(crate) mod native;

use std::sync::Arc;

use engine_core::{Record, Restart};
use guest_core::container::copy::portable;
use guestd_container::{loop_device, stage};
use quorate_client::Priority;
use quorate_daemon::clock::now;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::Mount,
    references::{self, Reference},
    volume::Format,
};
use quorate_types::Vmid;

use self::native::with_native_snapshots;
use super::vm::{
    self, check_name, find_snapshot,
    native::{check_complete, check_native_rollback, check_rollback_lock},
    rolled_back,
};
use crate::{
    engine::{self, Operation},
    error::{Error, VolumeError},
    ha,
    ops::{
        backup::stop_mode::record_restart,
        configure::container::allocate_for,
        disk::check_not_template,
        power::{
            container::check_container_start,
            life_cycle::{self, StartOptions},
            through_ha,
        },
    },
    registry::{Guests, config::check_lock},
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

/// Takes a snapshot.
pub(crate) async fn snapshot_container(
    guests: &Guests,
    operation: &Operation,
    name: &str,
    description: &str,
) -> Result<(), Error> {
    check_name(name)?;
    let vmid = operation.vmid();
    let mut loaded = guests.load_container_config(vmid).await?;
    check_lock(vmid, &loaded.config, false)?;
    if loaded.config.snapshot(name).is_some() {
        return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
    }
    check_not_template(vmid, &loaded.config)?;
    let mut snapshot = portable(&loaded.config);
    snapshot.set("description", description);
    snapshot.set("snaptime", &now().to_string());
    if let Some(parent) = loaded.config.get("parent") {
        snapshot.set("parent", parent);
    }
    let native = with_native_snapshots(guests, covered(vmid, &snapshot)?).await?;
    let volumes: Vec<VolumeId> = native.iter().filter_map(Mount::volume).cloned().collect();
    if !volumes.is_empty() {
        vm::native::prepare_snapshot(guests, operation, &mut loaded, (name, &snapshot), &volumes).await?;
    }
    native::snapshot_mounts(guests, vmid, &native, name).await?;
    duplicate_volumes(guests, operation, &mut snapshot, &volumes).await?;
    loaded.config.set_snapshot(name, &snapshot);
    loaded.config.set("parent", name);
    engine::commit(guests, operation, &loaded, &loaded.config, &[]).await
}

/// Deletes a snapshot and its volumes.
pub(crate) async fn delete_container_snapshot(
    guests: &Guests,
    operation: &Operation,
    name: &str,
    force: bool,
) -> Result<(), Error> {
    let vmid = operation.vmid();
    let loaded = guests.load_container_config(vmid).await?;
    check_lock(vmid, &loaded.config, false)?;
    let snapshot = find_snapshot(vmid, &loaded.config, name)?;
    let mut copies = Vec::new();
    for reference in references::active(&snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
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
    vm::native::commit_deletion(guests, operation, loaded, (name, snapshot), copies, force).await
}

/// Rolls a container back, stopping it if it runs. A volume is deleted if the snapshot has a copy of its file system
/// under the same key and path; the others become unused.
pub(crate) async fn roll_back_container(
    guests: &Arc<Guests>,
    operation: &Operation,
    name: &str,
    start: bool,
) -> Result<(), Error> {
    let vmid = operation.vmid();
    let mut loaded = guests.load_container_config(vmid).await?;
    check_rollback_lock(vmid, &loaded.config)?;
    check_not_template(vmid, &loaded.config)?;
    let mut snapshot = find_snapshot(vmid, &loaded.config, name)?;
    let (mut kept, mut replaced, present) =
        (loaded.config.clone(), Vec::new(), references::active(&loaded.config));
    check_complete(name, &snapshot)?;
    let mut reverted = Vec::new();
    for mount in covered(vmid, &snapshot)? {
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
            return Err(unsupported(
                &mount,
                "the snapshot has no copy of this volume; nothing was rolled back",
            ));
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
    let for_ha = start && through_ha::check_start_after_rollback(guests, vmid).await?;
    let options = StartOptions { for_ha, is_restart: guests.is_running(vmid), ..StartOptions::default() };
    duplicate_volumes(guests, operation, &mut snapshot, &reverted).await?;
    let mut next = rolled_back(&kept, name, &snapshot);
    // Removing a key has also dropped its pending change.
    references::keep_as_unused(&mut next, &references::active(&loaded.config.pending()));
    if start {
        check_container_start(guests, vmid, &next).await?;
    }
    if !reverted.is_empty() {
        vm::native::lock_for_rollback(guests, operation, &mut loaded, name, start).await?;
    }
    if let Some(container) = guests.containers.get(vmid) {
        // Without the lock, an interrupted rollback is undone. HA restarts its guests itself.
        if reverted.is_empty() && !ha::state_of(guests, vmid).await?.is_managed {
            let restart = Restart { pid: container.process.pid(), deadline: now() + KILL_TIMEOUT_SECONDS };
            guests.tasks.request_restart(vmid)?;
            operation.save(Record { restart: Some(restart), ..operation.record() }).await?;
        }
        container.terminate().await?;
    }
    for volume in &reverted {
        native::revert_volume(guests, volume, name).await?;
    }
    engine::commit_before_start(guests, operation, &loaded, &next, &replaced, start && !for_ha).await?;
    for Reference { key, text, .. } in references::active(&next).into_iter().filter(Reference::is_unused) {
        if present.iter().any(|one| !one.is_unused() && one.text == text) {
            let message = format!("guest {vmid}: {text} is not in snapshot '{name}' and is kept as {key}");
            guests.cluster_log(Priority::Notice, message).await;
        }
    }
    if !start {
        return Ok(());
    }
    record_restart(guests, vmid, life_cycle::start_holding_lock(guests, vmid, options).await)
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
    Ok(guests.containers.copy_images(vmid, &copies).await?)
}
