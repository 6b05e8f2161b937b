//! `qm clone`: a full clone of a VM, from a point-in-time view of its disks.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::archive::config;
use quorate_client::Priority;
use quorate_formats::guest::{VmConfig, VolumeId};
use quorate_proto::guest::v1 as api;
use quorate_types::Vmid;

use super::{
    restore::{Volumes, commit_config, reserve, storage_for, target, with_volumes},
    vma_reader::{Target, write_volume},
    vma_writer::{CopyError, Source, Throttle, read_disk},
    vzdump::{disk_bytes, lock_config, log_omitted, read_disks},
};
use crate::{
    access::Access,
    error::Error,
    guests::Guests,
    task::{Task, UndoRecord},
};

/// The config lock of the source VM.
const LOCK: &str = "clone";

/// Clones a VM. `task` belongs to the source, `clone_task` to the new VM.
pub(crate) async fn clone_vm(
    guests: &Arc<Guests>,
    task: &Task,
    clone_task: &Task,
    request: &api::CloneGuestRequest,
    access: Access,
) -> Result<(), Error> {
    let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
    let undo = UndoRecord::Unlock { lock: LOCK.to_owned(), file: None };
    let original = lock_config(guests, task, vmid, &undo).await?;
    let result = match access.check_clone(vmid, &original) {
        Ok(()) => create_clone(guests, task, clone_task, request, &original).await,
        denied => denied,
    };
    task.undo(undo).await;
    result?;
    guests.cluster_log(Priority::Info, format!("guest {new_vmid} was cloned from guest {vmid}")).await;
    Ok(())
}

async fn create_clone(
    guests: &Arc<Guests>,
    task: &Task,
    clone_task: &Task,
    request: &api::CloneGuestRequest,
    original: &VmConfig,
) -> Result<(), Error> {
    let new_vmid = Vmid::try_from(request.new_vmid)?;
    let reserved = reserve(guests, clone_task, new_vmid, false).await?;
    let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: true };
    let committed = async {
        let config = clone_disks(guests, task, clone_task, request, original, &mut undo).await?;
        // First, so that the copy cannot be started unfiltered.
        crate::firewall::copy_rules(guests, Vmid::try_from(request.vmid)?, new_vmid).await?;
        commit_config(guests, clone_task, new_vmid, &reserved, &config).await
    };
    let committed = committed.await;
    if committed.is_err() {
        clone_task.undo(undo).await;
    }
    committed
}

/// Allocates and copies the disks, and returns the clone's configuration.
async fn clone_disks(
    guests: &Arc<Guests>,
    task: &Task,
    clone_task: &Task,
    request: &api::CloneGuestRequest,
    original: &VmConfig,
    undo: &mut UndoRecord,
) -> Result<VmConfig, Error> {
    let (vmid, new_vmid) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
    let disks = guests.disks(original, |_| true, "detach it before cloning").await?;
    log_omitted(task, original, &disks, "the clone");
    let text = config::to_archive(original, &disks);
    let archived = config::ArchivedConfig::parse_own(&text)
        .map_err(|source| Error::ConfigSyntax { vmid: vmid.get(), source })?;
    archived.remarks.iter().for_each(|remark| task.progress.log(remark));
    let mut volumes = Volumes::new();
    let mut targets = BTreeMap::new();
    for disk in &disks {
        let old = &disk.volume;
        let bytes = disk_bytes(guests, disk).await?;
        let storage = storage_for(guests, &request.storage, old.storage()).await?;
        let volume = guests.allocate(&storage, new_vmid, bytes, Some(old.format()), "").await?;
        task.progress.log(format!("{}: {bytes} bytes to {}", disk.key, volume.volume_id));
        let id: VolumeId = volume.volume_id.parse()?;
        if let UndoRecord::AbortCreate { volumes, .. } = undo {
            volumes.push(volume.volume_id);
        }
        clone_task.record_undo(undo)?;
        targets.insert(disk.key.clone(), (bytes, target(guests, new_vmid, &disk.key, &id).await?));
        volumes.insert(disk.key.clone(), (id, bytes));
    }
    let throttle = Throttle::new(task.cancelled.clone(), task.counters.clone(), request.bytes_per_second);
    let work = move |sources| copy_disks(targets, sources, throttle);
    read_disks(guests, task, vmid, guests.vm(vmid), &disks, work).await?;
    let mut config = with_volumes(vmid, &archived, &volumes)?;
    config.remove("template");
    config::make_unique(&mut config, guests.mac_prefix().await?.as_deref(), rand::random)?;
    let name = match request.name.as_str() {
        "" => format!("Copy-of-{}", original.get("name").map_or_else(|| format!("VM-{vmid}"), str::to_owned)),
        name => name.to_owned(),
    };
    quorate_formats::guest::keys::check("name", &name)?;
    config.set("name", &name);
    Ok(config)
}

fn copy_disks(
    mut targets: BTreeMap<String, (u64, Target)>,
    sources: Vec<(String, Source)>,
    mut throttle: Throttle,
) -> Result<(), CopyError> {
    throttle.set_total(targets.values().map(|(bytes, _)| bytes).sum());
    for (key, source) in sources {
        let Some((bytes, target)) = targets.remove(&key) else { continue };
        write_volume(&key, target, |disk| {
            read_disk(source, &key, bytes, |offset, length, data| {
                if !data.is_empty() {
                    disk.write(offset, data).map_err(|error| CopyError::Disk(key.clone(), error))?;
                }
                throttle.advance(length, data.len() as u64)
            })
        })?;
    }
    Ok(())
}
