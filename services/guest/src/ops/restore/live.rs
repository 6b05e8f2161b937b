//! `--live-restore`: the VM starts from its backup at once, and its disks are copied while it runs.
//!
//! The restore commits an overlay for each drive, and then moves these as `qm disk move` would. The configuration is complete at
//! every step, so an interruption loses none of the VM's writes, and the same command continues.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::archive::{
    Header, Trust,
    config::{ArchivedConfig, ArchivedDisk},
};
use guestd_backup::served::{self, Served};
use guestd_registry::task::ProgressSink;
use quorate_daemon::telemetry::chain;
use quorate_formats::access::Privilege;
use quorate_formats::guest::{
    drive::{Drive, Slot},
    live_restore::LiveRestore,
    references,
    volume::Format,
};
use quorate_proto::guest::v1::{MoveDiskRequest, RestoreRequest, StartRequest};
use quorate_types::{GuestKind, Vmid};

use super::{
    DEFAULT_STORAGE, Opened, Restorer,
    vm::{self, Disks, Volumes},
};
use crate::{
    checks::{access::Access, privileges},
    error::{Error, RegistryError},
    guests::{Guests, Task},
    ops::{backup::earlier_guests, disk::move_disk::move_disk, power},
};

/// The size with which an overlay is allocated, before it gets its header.
const PLACEHOLDER_BYTES: u64 = 1 << 20;

/// Restores a VM and starts it, or continues such a restore.
pub(crate) async fn restore(
    guests: &Arc<Guests>,
    progress: ProgressSink,
    request: &RestoreRequest,
    access: Access,
) -> Result<(), Error> {
    let (vmid, archive) = (Vmid::try_from(request.vmid)?, &request.archive);
    access.check_restore(GuestKind::Vm, request)?;
    earlier_guests::check_archive(guests, access, archive).await?;
    let (vault, stored) = served::find(guests, archive).await?;
    let opened = Opened::read(vault.clone(), stored.clone()).await?;
    opened.check_kind(GuestKind::Vm)?;
    let served = Served::new(guests, vmid, vault, stored);
    let task = Task::begin(guests, vmid, progress.clone())?;
    // The overlays of an unfinished restore have the VM's writes, so not even `force` replaces them.
    match remaining(guests, vmid).await {
        Some(earlier) => {
            let (held, path) = (privileges::current(guests).await?, format!("/vms/{vmid}"));
            // The gateway may have checked only the pool that the request names.
            if !(held.has(&path, Privilege::VmAllocate) || held.has(&path, Privilege::VmBackup)) {
                return Err(Error::GuestExists { vmid: vmid.get(), node: guests.node.clone() });
            }
            if earlier.archive != *archive {
                return Err(RegistryError::Restoring(vmid.get(), earlier.archive).into());
            }
            progress.log("continuing the earlier restore");
        }
        None => {
            guestd_replication::guard::reject(guests, vmid, "a live restore cannot replace it").await?;
            let stopped = RestoreRequest { start: false, ..request.clone() };
            super::restore(guests, &task, GuestKind::Vm, &stopped, access, None).await?;
        }
    }
    if remaining(guests, vmid).await.is_some()
        && let Err(error) = served.protect(guests).await
    {
        progress.warn(&format!("the backup is not protected from pruning: {}", chain(&error)));
    }
    drop(task);
    // The disks of a VM that cannot start are copied all the same, so that its settings can be corrected.
    let started = match guests.is_running(vmid) {
        true => Ok(()),
        false => power::start(guests, vmid, StartRequest { hand_to_ha: true, ..Default::default() })
            .await
            .map(drop),
    };
    match &started {
        Ok(()) => {
            progress.log(format!("VM {vmid} runs, and reads from the backup until its disks are copied"))
        }
        Err(error) => progress.warn(&format!("VM {vmid} has not started: {}", chain(error))),
    }
    let archived = vm::read_config(&opened.header(), vmid, &Trust::Nothing)?;
    let copied = tokio::select! {
        copied = Box::pin(copy_disks(guests, &progress, request, &archived)) => copied,
        never = served::keep(guests, vmid) => match never {},
    };
    if copied.is_err() {
        progress.warn("the VM keeps its writes and still needs the backup; repeat the command to continue");
    }
    copied.and(started)
}

async fn remaining(guests: &Guests, vmid: Vmid) -> Option<LiveRestore> {
    LiveRestore::of(&guests.load_latest_vm_config(vmid).await.ok()?.config)
}

async fn copy_disks(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    request: &RestoreRequest,
    archived: &ArchivedConfig,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let restore = LiveRestore::of(&guests.load_latest_vm_config(vmid).await?.config);
    let storages = restore.map(|restore| restore.disks).unwrap_or_default();
    for disk in &archived.disks {
        let Some(chosen) = storages.get(&disk.key) else { continue };
        let storage = vm::storage_for(guests, &request.storage, chosen).await?;
        let request = MoveDiskRequest {
            vmid: vmid.get(),
            disk: disk.key.clone(),
            format: guests.storages.format_on(&storage, disk.format).await?.name().to_owned(),
            storage,
            bytes_per_second: request.bytes_per_second,
            ..Default::default()
        };
        move_disk(guests, &Task::begin(guests, vmid, progress.clone())?, &request).await?;
    }
    Ok(())
}

/// Whether a running VM's disk can be moved. The others are small, or are rare.
fn is_movable(archived: &ArchivedConfig, disk: &ArchivedDisk) -> bool {
    let line = archived.config().get(&disk.key).unwrap_or_default();
    let drive = Slot::of(&disk.key).and_then(|slot| Drive::parse(slot, line).ok());
    drive.is_some_and(|drive| !drive.is_cdrom && !drive.is_read_only && !drive.is_transient())
}

/// The storage for the overlay of a disk that goes to `target`: that one if it holds files, and otherwise one that the caller may use.
async fn overlay_storage(guests: &Guests, target: &str) -> Result<String, Error> {
    let config = guests.storages.storage_config().await?;
    let mut names = Vec::from_iter(
        config.all().iter().filter(|it| it.capabilities().has_files).map(|it| it.name.clone()),
    );
    names.sort_by_key(|name| (name != target, name != DEFAULT_STORAGE));
    for name in names {
        if guests.storages.takes_images(&name).await? && privileges::check_space(guests, &name).await.is_ok()
        {
            return Ok(name);
        }
    }
    let reason = format!(
        "a VM that runs from its backup writes to a temporary file, and '{target}' holds no files; allow images on a directory or a share, and get the privilege to use it"
    );
    Err(Error::invalid("storage", reason))
}

/// Gives each drive an overlay, and restores the other disks in full. Unused disks are left out. Returns the volumes, and the
/// storage to which each overlay is to move.
pub(super) async fn prepare_disks(
    restorer: &Restorer<'_>,
    header: &Header,
    opened: Box<Opened>,
    archived: &ArchivedConfig,
) -> Result<(Volumes, BTreeMap<String, String>), Error> {
    let Restorer { guests, task, request, vmid, .. } = *restorer;
    let socket = Served::new(guests, vmid, opened.vault.clone(), opened.stored.clone()).socket;
    let mut others = archived.clone();
    others.retain_disks(|disk| !is_movable(archived, disk) && !references::is_unused_key(&disk.key));
    let mut volumes = vm::allocate_disks(restorer, header, &others).await?;
    if !volumes.is_empty() {
        vm::fill_disks(restorer, header, Disks::Repository(opened), &others, &volumes).await?;
    }
    let mut overlays = BTreeMap::new();
    for disk in archived.disks.iter().filter(|disk| is_movable(archived, disk)) {
        let Some(device) = header.devices.iter().find(|device| device.name == disk.device) else { continue };
        let target = vm::storage_for(guests, &request.storage, &disk.storage).await?;
        let storage = overlay_storage(guests, &target).await?;
        let (volume, _) = guests
            .volumes
            .allocate_in(&task.operation, &storage, PLACEHOLDER_BYTES, Some(Format::Qcow2))
            .await?;
        let (socket, bytes) = (socket.clone(), device.bytes);
        let export =
            device.name.strip_prefix(guestd_backup::repository::DEVICE_PREFIX).unwrap_or_default().to_owned();
        let overwritten = guests.storages.with_plugin(&volume, move |plugin, volume| {
            quorate_storage::served::overwrite(volume, &plugin.locate(volume)?, (&socket, &export), bytes)
        });
        overwritten.await?;
        volumes.insert(disk.key.clone(), (volume, bytes));
        overlays.insert(disk.key.clone(), target);
    }
    Ok((volumes, overlays))
}
