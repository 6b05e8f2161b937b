//! Snapshots that the storage takes: LVM-thin, ZFS and RBD.
//!
//! Each volume gets its snapshot by a command of its own. The section is therefore written first, with `snapstate: prepare`:
//! what a crash leaves is listed, cannot be rolled back to, and is deleted by the engine. A rollback also takes
//! a command per volume, and that of RBD is not atomic, so the guest has a config lock until all have succeeded.

use std::fs::File;

use engine_core::{SNAPSHOT_STATE, Snapshot};
use guestd_qemu::{agent, vm::Vm};
use guestd_volumes::has_native_snapshots;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    config::ROLLBACK_LOCK,
    references::{self, Disk},
    volume::Access,
};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;
use serde_json::Value;

use super::{block_nodes, memory, run_job, snapshot_qcow2_disks};
use crate::{
    engine::{self, Operation},
    error::{Error, VolumeError},
    registry::{Guests, LoadedConfig, config::check_lock},
};

/// Rejects a guest with a config lock, other than that of an interrupted rollback.
pub(crate) fn check_rollback_lock(vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    check_lock(vmid, config, config.lock() == Some(ROLLBACK_LOCK))
}

/// Rejects a snapshot whose creation or deletion was interrupted.
pub(crate) fn check_complete(name: &str, snapshot: &VmConfig) -> Result<(), Error> {
    let reason =
        format!("snapshot '{name}' is incomplete, as its creation or deletion was interrupted; delete it");
    snapshot.get(SNAPSHOT_STATE).map_or(Ok(()), |_| Err(Error::InvalidField { field: "name", reason }))
}

/// Creates, applies or deletes a snapshot of a volume. A qcow2 file must not be open in QEMU.
pub(crate) async fn snapshot_volume(
    guests: &Guests,
    volume: &VolumeId,
    action: SnapshotAction,
    name: &str,
) -> Result<(), Error> {
    let name = name.to_owned();
    Ok(guests
        .storages
        .with_plugin(volume, move |plugin, volume| plugin.snapshot(volume, action, &name))
        .await?)
}

/// The names of a volume's snapshots on its storage; none if that has no native ones.
pub(crate) async fn native_snapshots(guests: &Guests, volume: &VolumeId) -> Result<Vec<String>, Error> {
    if !has_native_snapshots(&guests.storages.storage_config().await?, volume) {
        return Ok(Vec::new());
    }
    Ok(guests.storages.with_plugin(volume, |plugin, volume| plugin.snapshots(volume)).await?)
}

/// Whether a volume has this native snapshot.
pub(crate) async fn has_native_snapshot(
    guests: &Guests,
    volume: &VolumeId,
    name: &str,
) -> Result<bool, Error> {
    Ok(native_snapshots(guests, volume).await?.iter().any(|one| one == name))
}

/// Like [`has_native_snapshot`], but fails if the storage does not allow a rollback to it.
pub(crate) async fn check_native_rollback(
    guests: &Guests,
    volume: &VolumeId,
    name: &str,
) -> Result<bool, Error> {
    if !has_native_snapshot(guests, volume, name).await? {
        return Ok(false);
    }
    let name = name.to_owned();
    guests.storages.with_plugin(volume, move |plugin, volume| plugin.check_rollback(volume, &name)).await?;
    Ok(true)
}

/// Keeps a guest from starting until the configuration of a snapshot replaces its own. From here on, the rollback is completed.
pub(crate) async fn lock_for_rollback(
    guests: &Guests,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    name: &str,
    start: bool,
) -> Result<(), Error> {
    match start {
        true => guests.tasks.request_restart(operation.vmid())?,
        false => guests.tasks.forget_restart(operation.vmid()),
    }
    engine::lock(guests, operation, loaded, ROLLBACK_LOCK, |record| record.rollback = Some(name.to_owned()))
        .await
        .inspect_err(|_| operation.withdraw_rollback())
}

/// Stores a snapshot as incomplete. `volumes` are about to get native ones.
pub(crate) async fn prepare_snapshot(
    guests: &Guests,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    (name, snapshot): (&str, &VmConfig),
    volumes: &[VolumeId],
) -> Result<(), Error> {
    for volume in volumes {
        // It is not ours to delete after a failure.
        if has_native_snapshot(guests, volume, name).await? {
            let reason = format!("its storage already has a snapshot '{name}' of it; choose another name");
            return Err(VolumeError::VolumeFailed { volume: volume.to_string(), reason }.into());
        }
    }
    let mut next = operation.record();
    next.reserve(memory::volume_of(snapshot).as_slice());
    let owned = Snapshot { name: name.to_owned(), force: false };
    engine::mark_snapshot(guests, operation, loaded, (owned, snapshot.clone(), "prepare"), next).await
}

/// Commits the deletion of a snapshot and of its `copies`, which the engine then performs.
pub(crate) async fn commit_deletion(
    guests: &Guests,
    operation: &Operation,
    mut loaded: LoadedConfig,
    (name, mut snapshot): (&str, VmConfig),
    mut copies: Vec<VolumeId>,
    force: bool,
) -> Result<(), Error> {
    if !force {
        delete_native_snapshots(guests, operation.vmid(), name, &snapshot, true).await?;
    }
    let mut rest = loaded.config.clone();
    rest.remove_snapshot(name);
    let needed = references::all(&rest);
    copies.retain(|copy| {
        copy.owner() == Some(operation.vmid()) && needed.iter().all(|one| one.volume() != Some(copy))
    });
    // Makes room for the mark, so that a full config store does not prevent the deletion.
    snapshot.remove("snaptime");
    let (owned, next) =
        (Snapshot { name: name.to_owned(), force }, operation.record().committed(&rest, &copies));
    engine::mark_snapshot(guests, operation, &mut loaded, (owned, snapshot, "delete"), next).await
}

/// Deletes a snapshot from its volumes that have a native one, attached or not. A dry run only reaches their storages.
///
/// It stays, with a warning, in a volume that another guest has in a snapshot of the same name.
pub(crate) async fn delete_native_snapshots(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    snapshot: &VmConfig,
    is_dry_run: bool,
) -> Result<(), Error> {
    for reference in references::active(snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
    {
        let Some(volume) = reference.volume() else { continue };
        if has_native_snapshots(&guests.storages.storage_config().await?, volume)
            && let Err(error) = guests.volumes.volume_users().await?.check_snapshot(volume, vmid, name)
        {
            if !is_dry_run {
                let message = format!("guest {vmid}: snapshot '{name}' stays in {volume}: {}", chain(&error));
                guests.cluster_log(Priority::Warning, message).await;
            }
            continue;
        }
        let deleted = match has_native_snapshot(guests, volume, name).await {
            Ok(true) if !is_dry_run => snapshot_volume(guests, volume, SnapshotAction::Delete, name).await,
            Ok(_) | Err(Error::Volume(VolumeError::VolumeUnknown(_))) => Ok(()),
            Err(error) => Err(error),
        };
        deleted.map_err(Error::about_key(&reference.key))?;
    }
    Ok(())
}

/// Snapshots these volumes, and the qcow2 disks `live` of a running VM, at one instant. The VM is paused meanwhile, which
/// also flushes QEMU's caches. Its memory is saved if `snapshot` has a `vmstate`.
pub(super) async fn snapshot_together(
    guests: &Guests,
    vm: Option<&Vm>,
    (name, snapshot): (&str, &VmConfig),
    volumes: &[VolumeId],
    live: &[Disk],
) -> Result<(), Error> {
    let mut devices = Vec::new();
    for volume in volumes.iter().filter(|_| vm.is_some()) {
        let (storage, image) = guests.volumes.open_volume(volume).await?;
        if image.access == Access::Device {
            devices.push((storage, image.path));
        }
    }
    let create = async {
        // With `cache=unsafe`, the pause leaves writes in the page cache, which ZFS and Ceph do not see.
        for (storage, path) in devices {
            let sync =
                move || File::open(&path).and_then(|device| device.sync_data()).map_err(Error::file(&path));
            storage.io_as(sync).await?;
        }
        for volume in volumes {
            snapshot_volume(guests, volume, SnapshotAction::Create, name).await?;
        }
        Ok::<_, Error>(())
    };
    let Some(vm) = vm else { return create.await };
    if snapshot.get("vmstate").is_some() {
        let saved = async {
            let mut nodes = block_nodes(live);
            if let Some(volume) = memory::volume_of(snapshot) {
                nodes.insert(0, memory::create(guests, vm, &volume, snapshot).await?);
            }
            while_paused(vm, async {
                create.await?;
                run_job(vm, "snapshot-save", name, &nodes).await
            })
            .await
        };
        let saved = saved.await;
        return saved.and(memory::detach(vm).await);
    }
    let message = agent::freeze(vm).await;
    let taken = while_paused(vm, async {
        create.await?;
        snapshot_qcow2_disks(vm, name, live).await
    });
    let taken = taken.await;
    agent::thaw(vm).await;
    if let Some(message) = message {
        guests.cluster_log(Priority::Info, format!("guest {}: snapshot '{name}': {message}", vm.vmid)).await;
    }
    taken
}

async fn while_paused(vm: &Vm, work: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    if vm.status() != "running" {
        return work.await;
    }
    // Persisted first, so that a restarted guestd resumes the VM.
    vm.set_paused_by_daemon(true)?;
    let done = match vm.execute("stop", Value::Null).await {
        Ok(_) => work.await,
        Err(error) => Err(error.into()),
    };
    vm.execute("cont", Value::Null).await?;
    vm.set_paused_by_daemon(false)?;
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_native_snapshot_that_another_guest_lists_is_not_deleted() {
        const DISK: &str = "scsi0: thin:vm-100-disk-0\n";
        let configd = FakeStore::default();
        // Each access to the disabled storage fails.
        configd.put("storage.cfg", "lvmthin: thin\n\tvgname vg\n\tthinpool data\n\tdisable\n");
        configd.put("nodes/hp1/qemu-server/100.conf", format!("{DISK}\n[s]\n{DISK}"));
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, snapshot) = (Vmid::try_from(100).unwrap(), VmConfig::parse(DISK.as_bytes()).unwrap());

        for (other, is_kept) in [("t", false), ("s", true)] {
            configd.put("nodes/hp1/qemu-server/101.conf", format!("{DISK}\n[{other}]\n{DISK}"));
            let deleted = delete_native_snapshots(&guests, vmid, "s", &snapshot, false).await;
            assert_eq!(deleted.is_ok(), is_kept, "{deleted:?}");
            let is_logged = configd.log().iter().any(|line| line.message.contains("'s' stays in thin:"));
            assert_eq!(is_logged, is_kept);
        }
    }
}
