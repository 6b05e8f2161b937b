//! `qmrestore`: restores a VM from an archive.
//!
//! Existing data is untouched until the whole archive has been read and verified. A new VM reserves its VMID with `lock:
//! create`; a VM that is overwritten keeps its disks until the new ones are complete. Then only the disks that the archive
//! replaces are deleted: every other volume stays, as `unusedN`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::PathBuf,
    sync::Arc,
};

use guest_core::archive::{
    Header, Name, Trust,
    config::{self, ArchivedConfig, FIREWALL},
};
use guestd_volumes::{Held, Place};
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    keys::{self, KeyError},
    references::{self, Disk, Reference},
};
use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Vmid};

use super::vma_reader::VmaReader;
use crate::{
    checks::{access::Access, bridges},
    engine::Reservation,
    error::{Error, HostError, VolumeError},
    ops::{
        backup::{
            archives::DUMP,
            vma_writer::{CopyError, Throttle},
        },
        cloud_init::{self, restore_cloud_init_drive},
        configure::vm::{mac_prefix, resolve_value},
        disk::templates,
        power::life_cycle::{self, StartOptions},
    },
    registry::Guests,
    task::Task,
};

/// The storage of last resort for restored disks.
const DEFAULT_STORAGE: &str = "local";

/// New disks of a guest, by their keys, with their sizes in bytes.
pub(crate) type Volumes = BTreeMap<String, (VolumeId, u64)>;

/// Restores a VM from an archive.
pub(crate) async fn restore(
    guests: &Arc<Guests>,
    task: &Task,
    request: &api::RestoreRequest,
    access: Access,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    access.check_restore(GuestKind::Vm, vmid, &request.archive, &request.entries)?;
    let trust = archive_trust(guests, vmid, request.force, request.trust_archive, access).await?;
    for api::ConfigEntry { key, value } in &request.entries {
        if references::is_volume_key(key) {
            return Err(
                KeyError::new(key, "the disks come from the archive; change it after the restore").into()
            );
        }
        keys::check(key, value)?;
    }
    access.check_vmid(guests, vmid).await?;
    let path = find(guests, &request.archive).await?;
    let (place, file) = (guests.storages.place_of(&path).await, path.clone());
    let unusable = |source| Error::Archive { path: path.clone(), source };
    let opened = place
        .io(move || Ok(VmaReader::open(File::open(&file).map_err(VolumeError::file(file))?).map(Held::new)));
    let reader = opened.await?.map_err(unusable)?;
    let archived = read_config(&reader.header, vmid, &trust).map_err(|why| match why {
        Some(error) => error,
        None => Error::InvalidField {
            field: "archive",
            reason: "the archive contains no VM configuration".to_owned(),
        },
    })?;
    if access != Access::Full {
        let config = preview(vmid, &archived)?;
        access.check_clone(vmid, &config)?;
        bridges::check_archived(guests, access, &config, &request.entries).await?;
    }
    archived.remarks.iter().for_each(|remark| task.progress.log(remark.replace("VMID", &vmid.to_string())));
    for device in &reader.header.devices {
        if archived.disks.iter().all(|disk| disk.device != device.name) {
            task.progress
                .log(format!("skipping {}: the archive maps it to no disk", device.name.escape_debug()));
        }
    }
    let header = reader.header.clone();
    let restored = async {
        let reservation =
            Reservation::new(guests, &task.operation, GuestKind::Vm, request.force, &request.pool).await?;
        let replaced = replaced_volumes(guests, vmid, reservation.old.as_ref(), &archived).await?;
        let mut volumes = restore_disks(guests, task, request, (&place, reader), &archived).await?;
        volumes.extend(outside_volumes(guests, task, &reservation, &archived.outside, &replaced).await?);
        let reservation = reservation.with_rules(header.file(FIREWALL).map(<[u8]>::to_vec));
        finish(guests, task, request, &archived, reservation, &volumes, &replaced).await
    };
    task.run(restored).await.map_err(|error| match error {
        Error::Copy { source, .. } if !matches!(source, CopyError::Disk(..)) => unusable(source),
        other => other,
    })?;
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    guests.cluster_log(Priority::Info, format!("guest {vmid} was restored from {name}")).await;
    if request.start {
        life_cycle::start(guests, vmid, StartOptions::default()).await?;
    }
    Ok(())
}

/// How far an archive is trusted: wholly if root asks for that, and otherwise as far as the guest that root overwrites.
pub(crate) async fn archive_trust(
    guests: &Guests,
    vmid: Vmid,
    force: bool,
    trust_archive: bool,
    access: Access,
) -> Result<Trust, Error> {
    if trust_archive {
        access.require_root("trust_archive", "a trusted archive can give a guest access to the host")?;
        return Ok(Trust::Everything);
    }
    if access != Access::Full {
        return Ok(Trust::Nothing);
    }
    // The reservation of the VMID reports a configuration that cannot be read.
    let present = if force { guests.load_config(vmid).await.ok() } else { None };
    Ok(Trust::Known(Box::new(present.map(|loaded| loaded.config).unwrap_or_default())))
}

/// The configuration that a restore will write, with a placeholder for each new volume.
fn preview(vmid: Vmid, archived: &ArchivedConfig) -> Result<VmConfig, Error> {
    let volume: VolumeId = format!("local:{vmid}/vm-{vmid}-disk-0.raw").parse()?;
    let volumes = archived.disks.iter().map(|disk| (disk.key.clone(), (volume.clone(), 1 << 20))).collect();
    let mut config = with_volumes(vmid, archived, &volumes)?;
    for drive in references::active(&config).into_iter().filter(Reference::is_cloudinit) {
        let line = config.get(&drive.key).unwrap_or_default().replacen(&drive.text, "none", 1);
        config.set(&drive.key, &line);
    }
    Ok(config)
}

/// Parses the configuration in an archive; `Err(None)` if it has none.
fn read_config(header: &Header, vmid: Vmid, trust: &Trust) -> Result<ArchivedConfig, Option<Error>> {
    let bytes = header.file(config::FILE).ok_or(None)?;
    let mut archived = ArchivedConfig::parse_trusting(bytes, trust)
        .map_err(|source| Some(Error::ConfigSyntax { vmid: vmid.get(), source }))?;
    archived.retain_disks(|disk| header.devices.iter().any(|device| device.name == disk.device));
    Ok(archived)
}

/// The file of an archive: a path, or `STORAGE:backup/NAME`.
pub(crate) async fn find(guests: &Guests, archive: &str) -> Result<PathBuf, Error> {
    if archive.starts_with('/') {
        return Ok(archive.into());
    }
    let parts = archive
        .split_once(":backup/")
        .and_then(|(storage, name)| Some((storage, name.parse::<Name>().ok()?)));
    let (storage, name) = parts.ok_or_else(|| {
        let reason = format!("'{archive}' is neither an absolute path nor STORAGE:backup/NAME");
        Error::InvalidField { field: "archive", reason }
    })?;
    let storage = guests.storages.backup_storage(storage).await?;
    let path = storage.directory()?.join(DUMP).join(name.to_string());
    match storage.check_file(&path).await {
        // Opening it reports that.
        Ok(()) | Err(VolumeError::VolumeUnknown(_)) => Ok(path),
        Err(error) => Err(error.into()),
    }
}

/// The volumes of the old guest that the archive's disks replace; fails if something else still needs one of them.
async fn replaced_volumes(
    guests: &Guests,
    vmid: Vmid,
    old: Option<&VmConfig>,
    archived: &ArchivedConfig,
) -> Result<Vec<VolumeId>, Error> {
    let Some(old) = old else { return Ok(Vec::new()) };
    if old.flag("template") {
        templates::check_no_linked_clones(guests, vmid, old).await?;
    }
    // A disk with `backup=0` is in no archive, even if an earlier disk of its slot is.
    let (replaced, others): (Vec<Reference>, Vec<Reference>) =
        references::active(old).into_iter().filter(Reference::is_attached).partition(|one| {
            one.is_backed_up
                && one.owner() == Some(vmid)
                && archived.disks.iter().any(|disk| disk.key == one.key)
        });
    let others: BTreeSet<String> = others.iter().filter_map(Reference::identity).collect();
    let mut volumes = Vec::new();
    for volume in replaced.iter().filter_map(Reference::volume).map(VolumeId::without_base) {
        // The loss of a storage is a reason to restore, and must not prevent it.
        if !others.contains(&volume.to_string()) && guests.storages.storage(volume.storage()).await.is_ok() {
            volumes.push(volume);
        }
    }
    guests.volumes.check_removable(vmid, &volumes).await?;
    Ok(volumes)
}

/// The disks outside the archive that the VM gets back: its own volumes, if they exist, stay, and no other guest uses them.
async fn outside_volumes(
    guests: &Guests,
    task: &Task,
    reservation: &Reservation<'_>,
    outside: &[Disk],
    replaced: &[VolumeId],
) -> Result<Volumes, Error> {
    let (vmid, mut volumes) = (reservation.vmid, Volumes::new());
    if outside.is_empty() {
        return Ok(volumes);
    }
    let users = guests.volumes.volume_users().await?;
    // A restored disk may have taken the name of a missing one, and an earlier operation may be about to delete one.
    let mut claimed = task.operation.record().volumes;
    for entry in guests.volumes.journal.entries(Some(vmid)).await? {
        claimed.extend(entry.record.volumes);
    }
    let is_same = |volume: &VolumeId, other: &VolumeId| {
        users.file(volume).is_some_and(|file| users.file(other) == Some(file))
    };
    let present = reservation.old.as_ref().map(references::all).unwrap_or_default();
    for Disk { key, volume, .. } in outside {
        // The present line knows whether the volume still has a base image.
        let known = present.iter().filter_map(Reference::volume).find(|one| is_same(volume, one));
        let volume = known.unwrap_or(volume);
        let why = if volume.owner() != Some(vmid) {
            format!("{volume} is not in the archive, and does not belong to VM {vmid}")
        } else if replaced.iter().any(|one| is_same(volume, one)) {
            format!("{volume} is replaced by a disk of the archive")
        } else if claimed.iter().any(|one| is_same(volume, one)) {
            format!("{volume} was deleted")
        } else if let Err(error) = users.check(volume, Some(vmid)) {
            chain(&error)
        } else {
            match guests.volumes.check_volume(volume).await {
                Ok(image) => {
                    task.progress.log(format!("{key}: {volume} is attached with its present data"));
                    volumes.insert(key.clone(), (volume.clone(), image.virtual_bytes));
                    continue;
                }
                // The loss of a volume or storage is a reason to restore, and must not prevent it.
                Err(error) => chain(&error),
            }
        };
        task.progress.log(format!("{key} was not restored: {why}"));
    }
    Ok(volumes)
}

/// Allocates the volumes and extracts the disks into them.
async fn restore_disks(
    guests: &Guests,
    task: &Task,
    request: &api::RestoreRequest,
    (place, reader): (&Place, Held<VmaReader>),
    archived: &ArchivedConfig,
) -> Result<Volumes, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut volumes = Volumes::new();
    let mut targets = BTreeMap::new();
    for disk in &archived.disks {
        let Some(device) = reader.header.devices.iter().find(|device| device.name == disk.device) else {
            continue;
        };
        let storage = storage_for(guests, &request.storage, &disk.storage).await?;
        let format = guests.storages.format_on(&storage, disk.format).await?;
        let (id, bytes) =
            guests.volumes.allocate_in(&task.operation, &storage, device.bytes, Some(format)).await?;
        task.progress.log(format!("{}: {} bytes to {id}", disk.key, device.bytes));
        targets.insert(device.id, guests.volumes.write_target(&id).await?);
        volumes.insert(disk.key.clone(), (id, bytes));
    }
    let throttle = Throttle::new(task.cancelled.clone(), task.counters.clone(), request.bytes_per_second);
    let storages = volumes.values().map(|(volume, _)| volume.storage().to_owned()).collect();
    let extract = move || reader.into_inner().extract(targets, throttle).map_err(Error::copy(vmid));
    guests.storages.watch_storages(storages, place.io_as(extract)).await??;
    Ok(volumes)
}

/// The requested storage; else the disk's original one, if that is configured for this node; else `local`. Fails unless its
/// `content` allows disks.
pub(crate) async fn storage_for(guests: &Guests, requested: &str, former: &str) -> Result<String, Error> {
    // An offline storage fails later: its disks must not silently go elsewhere.
    if requested.is_empty() && guests.storages.takes_images(former).await? {
        return Ok(former.to_owned());
    }
    let storage = if requested.is_empty() { DEFAULT_STORAGE } else { requested };
    guests.storages.check_content(storage, GuestKind::Vm).await?;
    Ok(storage.to_owned())
}

/// Commits the configuration, which gives up the replaced volumes.
async fn finish(
    guests: &Guests,
    task: &Task,
    request: &api::RestoreRequest,
    archived: &ArchivedConfig,
    reservation: Reservation<'_>,
    volumes: &Volumes,
    replaced: &[VolumeId],
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut config = with_volumes(vmid, archived, volumes)?;
    restore_cloud_init_drive(guests, vmid, &mut config, &request.storage).await?;
    config::renew_generation(&mut config, rand::random());
    if request.unique {
        config::make_unique(&mut config, mac_prefix(guests).await?.as_deref(), rand::random)?;
    }
    for api::ConfigEntry { key, value } in &request.entries {
        config.set(key, &resolve_value(guests, vmid, key, value, &task.operation).await?);
    }
    if !request.entries.is_empty() {
        cloud_init::complete(vmid, &mut config, &request.entries)?;
    }
    let mut former = reservation.old.as_ref().map(references::all).unwrap_or_default();
    former.retain(|one| one.volume().is_none_or(|volume| !replaced.contains(&volume.without_base())));
    let kept = references::keep_as_unused(&mut config, &former);
    reservation.commit(&config, replaced).await?;
    for (key, volume) in kept {
        task.progress.log(format!("{volume} was not replaced and is kept as {key}"));
    }
    Ok(())
}

/// The archived configuration with the new volumes in it.
pub(crate) fn with_volumes(
    vmid: Vmid,
    archived: &ArchivedConfig,
    volumes: &Volumes,
) -> Result<VmConfig, Error> {
    let config = archived.with_volumes(volumes);
    config.map_err(|KeyError { key, reason }| {
        Error::from(HostError::InvalidSetting { vmid: vmid.get(), key, reason })
    })
}
