//! Snapshots of containers. A raw image cannot hold one, so a snapshot's section names copies of the writable volumes.
//!
//! The copies are ordinary volumes of the container: they migrate and are destroyed with it. A rollback copies them again and
//! switches to the new volumes in one write of the configuration, so a failure changes nothing. After a crash, the
//! [journal](crate::storage::journal) deletes whichever volumes the configuration does not name.
//!
//! Where the storage takes [snapshots](super::native), the section names the volume itself, and a rollback reverts it in place.

use std::sync::Arc;

use guest_core::container::copy::portable;
use quorate_formats::guest::{VmConfig, VolumeId, container::Mount, references};
use quorate_types::Vmid;

use super::{loop_device, stage};
use crate::{
    clock::now,
    error::Error,
    guests::Guests,
    life_cycle::{StartOptions, check_lock},
    snapshot::{
        check_name, find_snapshot,
        native::{check_complete, check_rollback_lock},
        remove_section, rolled_back,
    },
    storage::check_not_template,
};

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
pub(super) fn unsupported(mount: &Mount, reason: &str) -> Error {
    let volume = mount.to_string().split(',').next().unwrap_or_default().to_owned();
    Error::VolumeUnsupported { key: mount.key.clone(), volume, reason: reason.to_owned() }
}

impl Guests {
    /// Takes a snapshot.
    pub(crate) async fn snapshot_container(
        &self,
        vmid: Vmid,
        name: &str,
        description: &str,
    ) -> Result<(), Error> {
        check_name(name)?;
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_container_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        if loaded.config.snapshot(name).is_some() {
            return Err(Error::SnapshotExists { vmid: vmid.get(), name: name.to_owned() });
        }
        check_not_template(vmid, &loaded.config)?;
        let (mut snapshot, mut allocated) = (portable(&loaded.config), Vec::new());
        snapshot.set("description", description);
        snapshot.set("snaptime", &now().to_string());
        if let Some(parent) = loaded.config.get("parent") {
            snapshot.set("parent", parent);
        }
        let native = self.with_native_snapshots(covered(vmid, &snapshot)?).await?;
        let volumes: Vec<VolumeId> = native.iter().filter_map(Mount::volume).cloned().collect();
        self.prepare_snapshot(vmid, &mut loaded, (name, &snapshot), &volumes).await?;
        let taken = async {
            self.snapshot_mounts(vmid, &native, name).await?;
            self.duplicate_volumes(vmid, &mut snapshot, &volumes, &mut allocated).await?;
            loaded.config.set_snapshot(name, &snapshot);
            loaded.config.set("parent", name);
            let text = loaded.config.to_string();
            self.save_config(vmid, &loaded, text).await
        };
        let taken = taken.await;
        if taken.is_err() {
            self.abort_snapshot(vmid, name).await;
            self.discard_new(&allocated).await;
        }
        taken
    }

    /// Deletes a snapshot and its volumes.
    pub(crate) async fn delete_container_snapshot(
        &self,
        vmid: Vmid,
        name: &str,
        force: bool,
    ) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_container_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        let snapshot = find_snapshot(vmid, &loaded.config, name)?;
        let deleted = self.delete_native_snapshots(name, &snapshot).await;
        if !force {
            deleted?;
        }
        let mut copies = Vec::new();
        for reference in
            references::active(&snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
        {
            let Some(volume) = reference.volume().filter(|volume| volume.owner() == Some(vmid)) else {
                continue;
            };
            match self.volume_path(volume).await {
                Ok(path) => {
                    if loop_device::device_of(self, &path).await?.is_none() {
                        copies.push(volume.clone());
                    }
                }
                Err(Error::VolumeUnknown(_)) => {}
                Err(_) if force => {}
                Err(error) => return Err(Error::about_key(&reference.key)(error)),
            }
        }
        self.volume_journal.record(vmid, &copies)?;
        remove_section(&mut loaded, name, &snapshot);
        let text = loaded.config.to_string();
        self.save_config(vmid, &loaded, text).await?;
        // Unlike `free`, this works while the container runs. It keeps a volume that anything else refers to.
        self.discard_new(&copies).await;
        Ok(())
    }

    /// Rolls a container back, stopping it if it runs. A volume is deleted if the snapshot has one with the same key and path; the
    /// others become unused.
    pub(crate) async fn roll_back_container(
        self: &Arc<Self>,
        vmid: Vmid,
        name: &str,
        start: bool,
    ) -> Result<(), Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_container_config(vmid).await?;
        check_rollback_lock(vmid, &loaded.config)?;
        check_not_template(vmid, &loaded.config)?;
        let mut snapshot = find_snapshot(vmid, &loaded.config, name)?;
        let (mut kept, mut replaced, present) =
            (loaded.config.clone(), Vec::new(), references::active(&loaded.config));
        check_complete(name, &snapshot)?;
        let mut reverted = Vec::new();
        for mount in covered(vmid, &snapshot)? {
            if let Some(volume) = mount.volume()
                && self.check_native_rollback(volume, name).await?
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
            if let Some(volume) =
                current.as_ref().and_then(Mount::volume).filter(|one| one.owner() == Some(vmid))
            {
                replaced.push(volume.clone());
                kept.remove(&mount.key);
            }
        }
        let options = StartOptions { is_restart: self.is_running(vmid), ..StartOptions::default() };
        let mut allocated = Vec::new();
        let switched = async {
            self.duplicate_volumes(vmid, &mut snapshot, &reverted, &mut allocated).await?;
            let mut next = rolled_back(&kept, name, &snapshot);
            // Removing a key has also dropped its pending change.
            references::keep_as_unused(&mut next, &references::active(&loaded.config.pending()));
            if start {
                self.check_container_start(vmid, &next).await?;
            }
            if let Some(container) = self.containers.get(vmid) {
                container.terminate().await?;
            }
            if !reverted.is_empty() {
                self.lock_for_rollback(vmid, &mut loaded).await?;
            }
            for volume in &reverted {
                self.revert_volume(volume, name).await?;
            }
            self.volume_journal.record(vmid, &replaced)?;
            self.save_config(vmid, &loaded, next.to_string()).await
        };
        let switched = switched.await;
        self.discard_new(if switched.is_ok() { &replaced } else { &allocated }).await;
        switched?;
        if start { self.start_holding_lock(vmid, options).await } else { Ok(()) }
    }

    /// Replaces each covered volume in `config`, other than the `native` ones, with a copy on the same storage, which is added to `allocated`.
    async fn duplicate_volumes(
        &self,
        vmid: Vmid,
        config: &mut VmConfig,
        native: &[VolumeId],
        allocated: &mut Vec<VolumeId>,
    ) -> Result<(), Error> {
        let mut copies = Vec::new();
        let mut mounts = covered(vmid, config)?;
        mounts.retain(|mount| mount.volume().is_none_or(|volume| !native.contains(volume)));
        for from in self.locate_mounts(vmid, mounts).await? {
            let Some(volume) = from.mount.volume() else { continue };
            let bytes = self.check_volume(volume).await?.virtual_bytes;
            let copy = self.allocate_for(vmid, &from.mount, volume.storage(), bytes).await?;
            allocated.extend(copy.mount.volume().cloned());
            config.set(&copy.mount.key, &copy.mount.to_string());
            copies.push((from, self.destination(&copy).await?));
        }
        self.copy_images(vmid, &copies).await
    }
}
