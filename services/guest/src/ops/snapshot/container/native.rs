//! Snapshots of a container's volumes that the storage takes: those of the user, and a temporary one from which a running
//! container is backed up or cloned.

use std::collections::BTreeSet;

use engine_core::Record;
use guestd_container::{
    stage::{self, Located},
    volumes,
};
use guestd_registry::engine::Operation;
use guestd_volumes::has_native_snapshots;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId, container::Mount, references, volume::Format},
    storage::StorageConfig,
};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;

use crate::{
    error::{Error, RegistryError, VolumeError},
    guests::Guests,
};

/// The name of the temporary snapshot, which no snapshot of a user can have.
pub(crate) const TEMPORARY: &str = "__vzdump__";

/// A container's pause, if it needs one. Dropping this ends it in the background.
#[derive(Debug, Default)]
pub(crate) struct Pause(Option<tokio::process::Child>);

impl Pause {
    /// Waits until the container continues.
    pub(crate) async fn end(self) {
        if let Some(mut helper) = self.0 {
            // This closes its input.
            let _ = helper.wait().await;
        }
    }
}

/// Those of these file systems whose storage takes snapshots.
pub(crate) async fn with_native_snapshots(
    guests: &Guests,
    mut mounts: Vec<Mount>,
) -> Result<Vec<Mount>, Error> {
    let storages = guests.storages.storage_config().await?;
    mounts.retain(|mount| mount.volume().is_some_and(|volume| has_native_snapshots(&storages, volume)));
    Ok(mounts)
}

/// Whether the storage does not know of the file system in a volume. LVM freezes it by itself, and a subvolume is part of ZFS.
fn needs_freeze(storages: &StorageConfig, volume: &VolumeId) -> bool {
    volume.format() == Format::Raw
        && storages.get(volume.storage()).is_some_and(|entry| entry.kind().needs_freeze())
}

/// Snapshots these volumes at one instant. After a failure, some may have the snapshot.
///
/// If the caller also copies other volumes (`has_copies`), the container stays paused, so that they show the same instant.
pub(crate) async fn snapshot_mounts(
    guests: &Guests,
    vmid: Vmid,
    mounts: &[Mount],
    name: &str,
    has_copies: bool,
) -> Result<Pause, Error> {
    let storages = guests.storages.storage_config().await?;
    let needs_it = |mount: &Mount| mount.volume().is_some_and(|volume| needs_freeze(&storages, volume));
    let to_freeze: Vec<Mount> =
        mounts.iter().filter(|mount| guests.is_running(vmid) && needs_it(mount)).cloned().collect();
    let to_freeze = guests.containers.locate_mounts(vmid, to_freeze).await?;
    let steps = mounts.len() + usize::from(has_copies);
    let pause = Pause(if steps > 1 { guests.containers.pause(vmid).await? } else { None });
    let frozen = guests.containers.freeze(vmid, &to_freeze).await?;
    for mount in mounts {
        let Some(volume) = mount.volume() else { continue };
        guests
            .storages
            .snapshot_volume(volume, SnapshotAction::Create, name)
            .await
            .map_err(Error::about_key(&mount.key))?;
    }
    if let Some(freezer) = frozen {
        volumes::thaw(vmid, freezer).await?;
    }
    if has_copies {
        return Ok(pause);
    }
    pause.end().await;
    Ok(Pause::default())
}

/// Reverts a volume that is not mounted.
pub(crate) async fn revert_volume(guests: &Guests, volume: &VolumeId, name: &str) -> Result<(), Error> {
    guests.storages.snapshot_volume(volume, SnapshotAction::RollBack, name).await?;
    if volume.format() == Format::Raw {
        volumes::clear_mount_mark(&guests.volumes.volume_path(volume).await?).await;
    }
    Ok(())
}

/// Replaces each volume that has this native snapshot by the snapshot, read-only.
pub(crate) async fn switch_to_snapshot(
    guests: &Guests,
    vmid: Vmid,
    located: &mut [Located],
    name: &str,
) -> Result<(), Error> {
    for one in located {
        let Some(volume) = one.mount.volume() else { continue };
        if !guests.storages.has_native_snapshot(volume, name).await? {
            continue;
        }
        let image =
            guests.volumes.map_volume(volume, Some(name)).await.map_err(Error::about_key(&one.mount.key))?;
        if image.format == Format::Subvol {
            // ZFS mounts a snapshot at its first access, which must not come from a private namespace.
            let path = image.path.clone();
            let open = move || Ok(stage::open_host_directory(&path).map(drop));
            let opened = guests.storages.storage(volume.storage()).await?.io(open).await?;
            opened.map_err(Error::container(vmid, &one.mount.key))?;
        }
        (one.path, one.mount.is_read_only) = (image.path, true);
    }
    Ok(())
}

/// Replaces the volumes of a running container by a temporary snapshot, where the storage takes one, and returns their keys.
/// The engine deletes it, also if `operation` loses the container's lock. The caller ends the pause once it has copied the others.
pub(crate) async fn switch_to_temporary(
    guests: &Guests,
    operation: &Operation,
    located: &mut [Located],
) -> Result<(Vec<String>, Pause), Error> {
    let vmid = operation.vmid();
    let mounts: Vec<Mount> = located.iter().map(|one| one.mount.clone()).collect();
    let native = with_native_snapshots(guests, mounts).await?;
    // Those that are mounted read-only do not change, and may be a template's.
    let written: Vec<Mount> = native.iter().filter(|mount| !mount.is_read_only).cloned().collect();
    let temporary_snapshots: BTreeSet<VolumeId> =
        written.iter().filter_map(Mount::volume).map(VolumeId::without_base).collect();
    if !temporary_snapshots.is_empty() {
        operation.save(Record { temporary_snapshots, ..operation.record() }).await?;
    }
    for mount in &written {
        let Some(volume) = mount.volume() else { continue };
        delete_temporary_snapshot(guests, volume).await?;
    }
    let has_copies = located.iter().filter(|one| !one.mount.is_read_only).count() > written.len();
    let pause = snapshot_mounts(guests, vmid, &written, TEMPORARY, has_copies).await?;
    switch_to_snapshot(guests, vmid, located, TEMPORARY).await?;
    let replaced = native.into_iter().filter(|mount| !mount.is_read_only || stage::is_subvolume(mount));
    Ok((replaced.map(|mount| mount.key).collect(), pause))
}

/// Deletes what [`switch_to_temporary`] has left. Returns the volumes on which that has failed, without their bases.
pub(crate) async fn delete_temporary_snapshots(guests: &Guests, config: &VmConfig) -> BTreeSet<VolumeId> {
    let mut failed = BTreeSet::new();
    for reference in references::active(config).iter().filter(|one| one.is_attached() && !one.is_read_only) {
        let Some(volume) = reference.volume() else { continue };
        if !discard_temporary_snapshot(guests, volume).await {
            failed.insert(volume.without_base());
        }
    }
    failed
}

/// The same for one volume; returns whether the snapshot is gone. A leftover prevents a rollback on ZFS, and a base image on
/// LVM-thin.
pub(crate) async fn discard_temporary_snapshot(guests: &Guests, volume: &VolumeId) -> bool {
    match delete_temporary_snapshot(guests, volume).await {
        Ok(()) | Err(Error::Registry(RegistryError::Volume(VolumeError::VolumeUnknown(_)))) => true,
        Err(error) => {
            tracing::warn!(%volume, error = chain(&error), "cannot delete a temporary snapshot");
            false
        }
    }
}

async fn delete_temporary_snapshot(guests: &Guests, volume: &VolumeId) -> Result<(), Error> {
    if guests.storages.has_native_snapshot(volume, TEMPORARY).await? {
        guests.storages.with_plugin(volume, |plugin, volume| plugin.close(volume, Some(TEMPORARY))).await?;
        guests.storages.snapshot_volume(volume, SnapshotAction::Delete, TEMPORARY).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ext4_is_frozen_on_rbd_and_on_a_zvol() {
        let text = "rbd: ceph\n\tpool p\n\nzfspool: zfs\n\tpool tank\n\nlvmthin: thin\n\tvgname vg\n\tthinpool data\n";
        let storages = StorageConfig::parse(text.as_bytes()).unwrap();
        for (volume, expected) in [
            ("ceph:vm-100-disk-0", true),
            ("zfs:vm-100-disk-0", true),
            ("zfs:subvol-100-disk-0", false),
            ("thin:vm-100-disk-0", false),
        ] {
            assert_eq!(needs_freeze(&storages, &volume.parse().unwrap()), expected, "{volume}");
        }
    }
}
