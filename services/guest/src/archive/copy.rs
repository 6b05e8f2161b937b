//! `qm clone`: a copy of a guest, with disks as they are at one moment.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::{VmConfig, Vmid, VolumeId, archive::config};
use quorate_proto::guest::v1 as api;

use super::{
    backup::{lock, read_disks, tell_omitted},
    dump::{CopyError, Pace, Source, read},
    fill::{Target, fill_from},
    restore::{Volumes, reserve, settle, storage_for, target, with_volumes},
};
use crate::{
    access::Access,
    error::Error,
    guests::Guests,
    task::{Task, Undo},
    tree::INFO,
};

/// The lock of a guest that is copied.
const LOCK: &str = "clone";

/// Makes a copy; `task` is the guest's, `made` that of the copy.
pub(crate) async fn copy(
    guests: &Arc<Guests>,
    task: &Task,
    made: &Task,
    request: &api::CloneGuestRequest,
    access: Access,
) -> Result<(), Error> {
    let (vmid, copy) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
    let undo = Undo::Read { lock: LOCK.to_owned(), file: None };
    let original = lock(guests, task, vmid, &undo).await?;
    let result = match access.check_clone(vmid, &original) {
        Ok(()) => make(guests, task, made, request, &original).await,
        denied => denied,
    };
    task.undo(undo).await;
    result?;
    guests.tree.log(INFO, format!("guest {copy} was made as a copy of guest {vmid}")).await;
    Ok(())
}

async fn make(
    guests: &Arc<Guests>,
    task: &Task,
    made: &Task,
    request: &api::CloneGuestRequest,
    original: &VmConfig,
) -> Result<(), Error> {
    let copy = Vmid::try_from(request.new_vmid)?;
    let reserved = reserve(guests, made, copy, false).await?;
    let mut undo = Undo::Make { volumes: Vec::new(), is_new: true };
    let settled = async {
        let config = fill(guests, task, made, request, original, &mut undo).await?;
        // First, so that the copy cannot be started unfiltered.
        crate::firewall::copy_rules(guests, Vmid::try_from(request.vmid)?, copy).await?;
        settle(guests, made, copy, &reserved, &config).await
    };
    let settled = settled.await;
    if settled.is_err() {
        made.undo(undo).await;
    }
    settled
}

/// Makes the disks; gives the configuration.
async fn fill(
    guests: &Arc<Guests>,
    task: &Task,
    made: &Task,
    request: &api::CloneGuestRequest,
    original: &VmConfig,
    undo: &mut Undo,
) -> Result<VmConfig, Error> {
    let (vmid, copy) = (Vmid::try_from(request.vmid)?, Vmid::try_from(request.new_vmid)?);
    let disks = guests.disks(original, |_| true, "detach it before cloning").await?;
    tell_omitted(task, original, &disks, "the clone");
    let text = config::to_archive(original, &disks);
    let archived =
        config::Archived::parse_own(&text).map_err(|source| Error::Config { vmid: vmid.get(), source })?;
    archived.remarks.iter().for_each(|remark| task.told.say(remark));
    let mut volumes = Volumes::new();
    let mut targets = BTreeMap::new();
    for disk in &disks {
        let old = &disk.volume;
        let bytes = guests.checked(old).await?.virtual_bytes;
        let storage = storage_for(guests, &request.storage, old.storage()).await?;
        let volume = guests.allocate(&storage, copy, bytes, Some(old.format()), "").await?;
        task.told.say(format!("{}: {bytes} bytes to {}", disk.key, volume.volume_id));
        let id: VolumeId = volume.volume_id.parse()?;
        if let Undo::Make { volumes, .. } = undo {
            volumes.push(volume.volume_id);
        }
        made.undo_if_broken_off(undo)?;
        targets.insert(disk.key.clone(), (bytes, target(guests, copy, &disk.key, &id).await?));
        volumes.insert(disk.key.clone(), (id, bytes));
    }
    let pace = Pace::new(task.cancelled.clone(), task.counts.clone(), request.bytes_per_second);
    let work = move |sources| copy_disks(targets, sources, pace);
    read_disks(guests, task, vmid, guests.machine(vmid), &disks, work).await?;
    let mut config = with_volumes(vmid, &archived, &volumes)?;
    config.remove("template");
    config::make_unique(&mut config, rand::random)?;
    let name = match request.name.as_str() {
        "" => format!("Copy-of-{}", original.get("name").map_or_else(|| format!("VM-{vmid}"), str::to_owned)),
        name => name.to_owned(),
    };
    guest_core::keys::check("name", &name)?;
    config.set("name", &name);
    Ok(config)
}

fn copy_disks(
    mut targets: BTreeMap<String, (u64, Target)>,
    sources: Vec<(String, Source)>,
    mut pace: Pace,
) -> Result<(), CopyError> {
    pace.set_total(targets.values().map(|(bytes, _)| bytes).sum());
    for (key, source) in sources {
        let Some((bytes, target)) = targets.remove(&key) else { continue };
        fill_from(&key, target, |disk| {
            read(source, &key, bytes, |offset, length, data| {
                if !data.is_empty() {
                    disk.write(offset, data).map_err(|error| CopyError::Disk(key.clone(), error))?;
                }
                pace.went(length, data.len() as u64)
            })
        })?;
    }
    Ok(())
}
