//! Snapshots that the storage takes: LVM-thin, ZFS and RBD.
//!
//! Each volume gets its snapshot by a command of its own. The section is therefore written first, with `snapstate: prepare`:
//! what a crash leaves is listed, cannot be rolled back to, and is removed by deleting the snapshot. A rollback also takes
//! a command per volume, and that of RBD is not atomic, so the guest has a config lock until all have succeeded.

use std::fs::File;

use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Disk},
    volume::Access,
};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;
use serde_json::Value;

use super::{block_nodes, find_snapshot, memory, remove_section, run_job, snapshot_qcow2_disks};
use crate::{
    error::Error,
    guests::{Guests, LoadedConfig},
    life_cycle::check_lock,
    qemu::{agent, vm::Vm},
    storage::has_native_snapshots,
};

/// The key that marks an incomplete snapshot, as in Proxmox VE.
const STATE: &str = "snapstate";
/// The config lock of a guest whose volumes are being reverted, as in Proxmox VE.
pub(crate) const ROLLBACK_LOCK: &str = "rollback";

/// Rejects a guest with a config lock, other than that of an interrupted rollback.
pub(crate) fn check_rollback_lock(vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    check_lock(vmid, config, config.lock() == Some(ROLLBACK_LOCK))
}

/// Rejects a snapshot whose creation or deletion was interrupted.
pub(crate) fn check_complete(name: &str, snapshot: &VmConfig) -> Result<(), Error> {
    let reason =
        format!("snapshot '{name}' is incomplete, as its creation or deletion was interrupted; delete it");
    snapshot.get(STATE).map_or(Ok(()), |_| Err(Error::InvalidField { field: "name", reason }))
}

impl Guests {
    /// Creates, applies or deletes a snapshot of a volume. A qcow2 file must not be open in QEMU.
    pub(crate) async fn snapshot_volume(
        &self,
        volume: &VolumeId,
        action: SnapshotAction,
        name: &str,
    ) -> Result<(), Error> {
        let name = name.to_owned();
        self.with_plugin(volume, move |plugin, volume| plugin.snapshot(volume, action, &name)).await
    }

    /// The names of a volume's snapshots on its storage; none if that has no native ones.
    pub(crate) async fn native_snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        if !has_native_snapshots(&self.storage_config().await?, volume) {
            return Ok(Vec::new());
        }
        self.with_plugin(volume, |plugin, volume| plugin.snapshots(volume)).await
    }

    /// Whether a volume has this native snapshot.
    pub(crate) async fn has_native_snapshot(&self, volume: &VolumeId, name: &str) -> Result<bool, Error> {
        Ok(self.native_snapshots(volume).await?.iter().any(|one| one == name))
    }

    /// Like [`Self::has_native_snapshot`], but fails if the storage does not allow a rollback to it.
    pub(crate) async fn check_native_rollback(&self, volume: &VolumeId, name: &str) -> Result<bool, Error> {
        if !self.has_native_snapshot(volume, name).await? {
            return Ok(false);
        }
        let name = name.to_owned();
        self.with_plugin(volume, move |plugin, volume| plugin.check_rollback(volume, &name))
            .await
            .map(|()| true)
    }

    /// Keeps a guest from starting until the configuration of a snapshot replaces its own. The caller holds the guest lock.
    pub(crate) async fn lock_for_rollback(&self, vmid: Vmid, loaded: &mut LoadedConfig) -> Result<(), Error> {
        loaded.config.set("lock", ROLLBACK_LOCK);
        self.save_config(vmid, loaded, loaded.config.to_string()).await?;
        *loaded = self.load_latest_config(vmid).await?;
        Ok(())
    }

    /// Stores a snapshot as incomplete, if `volumes` are about to get native ones. The caller holds the guest lock.
    pub(crate) async fn prepare_snapshot(
        &self,
        vmid: Vmid,
        loaded: &mut LoadedConfig,
        (name, snapshot): (&str, &VmConfig),
        volumes: &[VolumeId],
    ) -> Result<(), Error> {
        if volumes.is_empty() {
            return Ok(());
        }
        for volume in volumes {
            // It is not ours to delete after a failure.
            if self.has_native_snapshot(volume, name).await? {
                let reason =
                    format!("its storage already has a snapshot '{name}' of it; choose another name");
                return Err(Error::VolumeFailed { volume: volume.to_string(), reason });
            }
        }
        let mut incomplete = snapshot.clone();
        incomplete.set(STATE, "prepare");
        loaded.config.set_snapshot(name, &incomplete);
        self.save_config(vmid, loaded, loaded.config.to_string()).await?;
        *loaded = self.load_latest_config(vmid).await?;
        Ok(())
    }

    /// Removes a snapshot that [`Self::prepare_snapshot`] has stored and that is still incomplete.
    pub(crate) async fn abort_snapshot(&self, vmid: Vmid, name: &str) {
        let removed = async {
            let mut loaded = self.load_latest_config(vmid).await?;
            let snapshot = find_snapshot(vmid, &loaded.config, name).ok();
            let Some(snapshot) = snapshot.filter(|snapshot| snapshot.get(STATE).is_some()) else {
                return Ok(());
            };
            self.delete_native_snapshots(name, &snapshot).await?;
            remove_section(&mut loaded, name, &snapshot);
            self.save_config(vmid, &loaded, loaded.config.to_string()).await?;
            memory::free(self, vmid, &snapshot).await;
            Ok::<_, Error>(())
        };
        if let Err(error) = removed.await {
            let message =
                format!("guest {vmid}: snapshot '{name}' may be incomplete; delete it: {}", chain(&error));
            self.cluster_log(Priority::Warning, message).await;
        }
    }

    /// Deletes a snapshot from its volumes that have a native one, attached or not.
    pub(crate) async fn delete_native_snapshots(&self, name: &str, snapshot: &VmConfig) -> Result<(), Error> {
        for reference in
            references::active(snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
        {
            let Some(volume) = reference.volume() else { continue };
            let deleted = match self.has_native_snapshot(volume, name).await {
                Ok(true) => self.snapshot_volume(volume, SnapshotAction::Delete, name).await,
                Ok(false) | Err(Error::VolumeUnknown(_)) => Ok(()),
                Err(error) => Err(error),
            };
            deleted.map_err(Error::about_key(&reference.key))?;
        }
        Ok(())
    }

    /// Snapshots these volumes, and the qcow2 disks `live` of a running VM, at one instant. The VM is paused meanwhile, which
    /// also flushes QEMU's caches. Its memory is saved if `snapshot` has a `vmstate`.
    pub(super) async fn snapshot_together(
        &self,
        vm: Option<&Vm>,
        (name, snapshot): (&str, &VmConfig),
        volumes: &[VolumeId],
        live: &[Disk],
    ) -> Result<(), Error> {
        let mut devices = Vec::new();
        for volume in volumes.iter().filter(|_| vm.is_some()) {
            let (storage, image) = self.open_volume(volume).await?;
            if image.access == Access::Device {
                devices.push((storage, image.path));
            }
        }
        let create = async {
            // With `cache=unsafe`, the pause leaves writes in the page cache, which ZFS and Ceph do not see.
            for (storage, path) in devices {
                let sync = move || {
                    File::open(&path).and_then(|device| device.sync_data()).map_err(Error::file(&path))
                };
                storage.io(sync).await?;
            }
            for volume in volumes {
                self.snapshot_volume(volume, SnapshotAction::Create, name).await?;
            }
            Ok::<_, Error>(())
        };
        let Some(vm) = vm else { return create.await };
        if snapshot.get("vmstate").is_some() {
            let saved = async {
                let mut nodes = block_nodes(live);
                if let Some(volume) = memory::volume_of(snapshot) {
                    nodes.insert(0, memory::create(self, vm, &volume, snapshot).await?);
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
            self.cluster_log(Priority::Info, format!("guest {}: snapshot '{name}': {message}", vm.vmid))
                .await;
        }
        taken
    }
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
        Err(error) => Err(error),
    };
    vm.execute("cont", Value::Null).await?;
    vm.set_paused_by_daemon(false)?;
    vm.query_status().await.map_err(Error::qmp(vm.vmid))?;
    done
}
