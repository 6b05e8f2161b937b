//! `qm disk move`.
//!
//! The VM is locked, the disk is copied or [mirrored](crate::block::mirror), and one write of the configuration commits the
//! move. Every path ends in the task's undo step, which unlocks the VM and deletes whichever volume is left unreferenced: the
//! new one after a failure, the old one after a move with `delete`.

use std::sync::Arc;

use quorate_client::Priority;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        drive::Slot,
        keys::KeyError,
        references::{self, Disk},
        volume::Format,
    },
    syntax::property::{Properties, print_size},
};
use quorate_proto::guest::v1::MoveDiskRequest;
use quorate_types::{GuestKind, Vmid};

use super::copy::{format_of_copy, requested_format};
use crate::{
    backup::vzdump::disk_bytes,
    block::mirror,
    config_change::digest,
    error::Error,
    guests::Guests,
    life_cycle::check_lock,
    qemu::vm::Vm,
    task::{Task, UndoRecord},
};

/// The config lock that [`UndoRecord::AbortCreate`] removes.
const LOCK: &str = "create";

/// A validated move.
struct Plan {
    disk: Disk,
    bytes: u64,
    format: Format,
}

impl Guests {
    /// Moves a disk, and returns its new volume.
    pub(crate) async fn move_disk(&self, task: &Task, request: &MoveDiskRequest) -> Result<VolumeId, Error> {
        let vmid = Vmid::try_from(request.vmid)?;
        let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: false };
        let guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        if !request.digest.is_empty() && request.digest != digest(&loaded.text) {
            return Err(Error::DigestMismatch(vmid.get()));
        }
        check_lock(vmid, &loaded.config, false)?;
        let plan =
            self.plan_move(vmid, &loaded.config, request).await.map_err(Error::about_key(&request.disk))?;
        task.record_undo(&undo)?;
        loaded.config.set("lock", LOCK);
        let locked = self.save_config(vmid, &loaded, loaded.config.to_string()).await;
        drop(guest_lock);
        let moved = match locked {
            Ok(()) => self.copy_and_commit(task, &mut undo, request, &plan).await,
            Err(error) => Err(error),
        };
        task.undo(undo).await;
        let volume = moved.map_err(Error::about_key(&request.disk))?;
        self.cluster_log(Priority::Info, format!("guest {vmid}: {} was moved to {volume}", request.disk))
            .await;
        Ok(volume)
    }

    async fn plan_move(
        &self,
        vmid: Vmid,
        config: &VmConfig,
        request: &MoveDiskRequest,
    ) -> Result<Plan, Error> {
        let key = request.disk.as_str();
        let reject = |reason: &str| Err(Error::from(KeyError::new(key, reason)));
        let wanted = requested_format(&request.format)?;
        let disk = match references::disks(config, |one| one.key == key && !one.is_cdrom) {
            Ok(mut disks) => disks.pop(),
            Err(reference) => return Err(self.unsupported(&reference, "it cannot be moved").await),
        };
        let Some(disk) = disk else {
            return reject(
                "the VM has no such disk; CDs, cloud-init drives and unused volumes are not moved",
            );
        };
        let old = disk.volume.without_base();
        let mut mentions = references::all(config);
        mentions.retain(|one| one.volume().is_some_and(|volume| volume.without_base() == old));
        if config.pending_keys().iter().any(|pending| pending == key) {
            return reject("it has a pending change; restart the VM first");
        }
        if let Some(other) =
            mentions.iter().find(|one| one.label() != key && (request.delete || one.is_attached()))
        {
            return reject(&format!("its volume is also used by {}", other.label()));
        }
        if request.delete {
            if old.owner() != Some(vmid) || config.flag("protection") {
                return reject("--delete needs an unprotected VM that owns the volume");
            }
            self.check_removable(vmid, &[old]).await?;
        }
        self.check_content(&request.storage, GuestKind::Vm).await?;
        let bytes = disk_bytes(self, &disk).await?;
        let format = format_of_copy(config, &disk, bytes, wanted);
        if wanted.is_some_and(|wanted| wanted != format) {
            return reject(&format!("this volume must stay in the format {}", format.name()));
        }
        let format = if wanted.is_some() { format } else { self.format_on(&request.storage, format).await? };
        let is_in_place = request.storage == disk.volume.storage() && format == disk.volume.format();
        let is_block_clone = !disk.volume.is_file() && disk.volume.base().is_some();
        if is_in_place && !is_block_clone && !self.check_volume(&disk.volume).await?.has_backing_file {
            return reject("it is already on that storage, in that format");
        }
        if let Some(vm) = self.vm(vmid)
            && (Slot::of(key).is_none() || !vm.written_disks().await?.contains(key))
        {
            return reject("UEFI, TPM, read-only and snapshot=1 disks move only while the VM is stopped");
        }
        Ok(Plan { disk, bytes, format })
    }

    async fn copy_and_commit(
        &self,
        task: &Task,
        undo: &mut UndoRecord,
        request: &MoveDiskRequest,
        Plan { disk, bytes, format }: &Plan,
    ) -> Result<VolumeId, Error> {
        let (vmid, key) = (Vmid::try_from(request.vmid)?, disk.key.as_str());
        let volume = self.allocate_in(task, undo, &request.storage, vmid, *bytes, Some(*format)).await?;
        task.progress.log(format!("{key}: {bytes} bytes to {volume}"));
        let vm = self.vm(vmid);
        let (old_bytes, bytes) = (*bytes, self.volume(&volume).await?.virtual_bytes);
        match &vm {
            Some(vm) => {
                // The target was rounded up, and a device can only switch between nodes of one size.
                if bytes > old_bytes {
                    self.grow_disk(Some(vm), &disk.block_node(), &disk.volume, bytes).await?;
                }
                mirror::add_target(self, vm, &volume, bytes).await?;
                mirror::copy(task, vm, key, request.bytes_per_second).await?;
            }
            None => self.copy_volume(task, &disk.volume, &volume, request.bytes_per_second).await?,
        }
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        let is_unchanged =
            references::disks(&loaded.config, |one| one.key == key).is_ok_and(|now| now == [disk.clone()]);
        let pid = |vm: &Option<Arc<Vm>>| vm.as_ref().map(|vm| vm.process.pid());
        if loaded.config.lock() != Some(LOCK) || !is_unchanged || pid(&self.vm(vmid)) != pid(&vm) {
            return Err(
                KeyError::new(key, "the VM was changed, started or stopped during the copy; retry").into()
            );
        }
        replace_volume(&mut loaded.config, disk, &volume, bytes, !request.delete)?;
        if request.delete {
            task.add_volume(undo, &disk.volume)?;
        }
        if let Some(vm) = &vm {
            mirror::hold(vm, key, bytes).await?;
        }
        self.save_config(vmid, &loaded, loaded.config.to_string()).await?;
        if let Some(vm) = &vm {
            mirror::settle(self, vm).await?;
        }
        Ok(volume)
    }
}

/// Points a disk's line at its new volume. With `keeps_old`, the old one becomes `unusedN`.
fn replace_volume(
    config: &mut VmConfig,
    disk: &Disk,
    volume: &VolumeId,
    bytes: u64,
    keeps_old: bool,
) -> Result<(), KeyError> {
    let former = references::active(config);
    let line = config.get(&disk.key).unwrap_or_default();
    let mut options = Properties::parse(line, Some("file")).map_err(|why| KeyError::new(&disk.key, why))?;
    for old in ["file", "volume", "format"] {
        options.take(old);
    }
    if volume.storage() != disk.volume.storage() {
        // It described the old storage.
        options.take("shared");
    }
    options.set("size", &print_size(bytes));
    config.set(&disk.key, &options.print_after(volume));
    if keeps_old {
        references::keep_as_unused(config, &former);
    }
    Ok(())
}
