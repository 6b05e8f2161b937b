//! `qmrestore`: an archive becomes a guest.
//!
//! Nothing that is there is touched before all of the archive was read and found good: a new guest has its number, with `lock: create`, and
//! disks of its own; one that is replaced keeps its disks until the new ones are complete. Then only the disks that the
//! archive replaces are deleted: every other volume stays, as `unusedN`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::PathBuf,
    sync::Arc,
};

use guest_core::{
    Kind, VmConfig, Vmid, VolumeId,
    archive::{
        Header, Name,
        config::{self, Archived, FIREWALL},
    },
    keys::KeyError,
    references::{self, Reference},
};
use quorate_proto::guest::v1 as api;

use super::{
    dump::{CopyError, Pace},
    fill::{Reader, Target},
    store::DUMP,
};
use crate::{
    error::Error,
    guests::{Guests, Read},
    life_cycle::{Start, check_lock},
    task::{Task, Undo},
    tree::INFO,
};

/// The lock of a guest that is being made.
const LOCK: &str = "create";
/// Where disks go if nothing else is said.
const STORAGE: &str = "local";

/// The number of a guest that is being made, or replaced.
pub(crate) struct Reserved {
    /// Its configuration in the tree, with the lock.
    placeholder: Read,
    /// The guest that is replaced.
    old: Option<VmConfig>,
}

/// New disks of a guest, by their keys, with their sizes in bytes.
pub(crate) type Volumes = BTreeMap<String, (VolumeId, u64)>;

/// Makes a guest from an archive.
pub(crate) async fn restore(
    guests: &Arc<Guests>,
    task: &Task,
    request: &api::RestoreRequest,
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let path = find(guests, &request.archive).await?;
    let file = File::open(&path).map_err(Error::file(&path))?;
    let unusable = |source| Error::Archive { path: path.clone(), source };
    let opened = tokio::task::spawn_blocking(move || Reader::open(file)).await;
    let reader = opened.map_err(|_| unusable(CopyError::Cancelled))?.map_err(unusable)?;
    let archived = read_config(&reader.header, vmid).map_err(|why| match why {
        Some(error) => error,
        None => Error::Field {
            field: "archive",
            reason: "it has no configuration of a virtual machine".to_owned(),
        },
    })?;
    archived.remarks.iter().for_each(|remark| task.told.say(remark.replace("VMID", &vmid.to_string())));
    for device in &reader.header.devices {
        if archived.disks.iter().all(|disk| disk.device != device.name) {
            task.told
                .say(format!("{} is left out: the archive maps it to no disk", device.name.escape_debug()));
        }
    }
    let reserved = reserve(guests, task, vmid, request.force).await?;
    let is_new = reserved.old.is_none();
    let header = reader.header.clone();
    let mut undo = Undo::Make { volumes: Vec::new(), is_new };
    let made = async {
        let replaced = replaced_volumes(guests, vmid, reserved.old.as_ref(), &archived).await?;
        let volumes = fill(guests, task, request, reader, &archived, &mut undo).await?;
        // While the guest is still locked, so that it can never start without its rules.
        if let Some(rules) = header.file(FIREWALL) {
            crate::firewall::give_rules(guests, vmid, rules).await?;
        }
        finish(guests, task, request, &archived, reserved, &volumes, &replaced).await
    };
    let made = made.await;
    if let Err(error) = made {
        task.undo(undo).await;
        return Err(match error {
            Error::Copy { source, .. } if !matches!(source, CopyError::Disk(..)) => unusable(source),
            other => other,
        });
    }
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    guests.tree.log(INFO, format!("guest {vmid} was made from {name}")).await;
    if request.start {
        guests.start(vmid, Start::default()).await?;
    }
    Ok(())
}

/// The configuration in an archive; an error of `None` if there is none.
fn read_config(header: &Header, vmid: Vmid) -> Result<Archived, Option<Error>> {
    let bytes = header.file(config::FILE).ok_or(None)?;
    let mut archived =
        Archived::parse(bytes).map_err(|source| Some(Error::Config { vmid: vmid.get(), source }))?;
    archived.disks.retain(|disk| header.devices.iter().any(|device| device.name == disk.device));
    Ok(archived)
}

/// The file of an archive: a path, or `STORAGE:backup/NAME`.
async fn find(guests: &Guests, archive: &str) -> Result<PathBuf, Error> {
    if archive.starts_with('/') {
        return Ok(archive.into());
    }
    let parts = archive
        .split_once(":backup/")
        .and_then(|(storage, name)| Some((storage, name.parse::<Name>().ok()?)));
    let (storage, name) = parts.ok_or_else(|| {
        let reason = format!("'{archive}' is neither an absolute path nor STORAGE:backup/NAME");
        Error::Field { field: "archive", reason }
    })?;
    let storage = guests.backup_storage(storage).await?;
    let path = storage.directory.join(DUMP).join(name.to_string());
    match storage.check_file(&path) {
        // Opening it reports that.
        Ok(()) | Err(Error::VolumeUnknown(_)) => Ok(path),
        Err(error) => Err(error),
    }
}

/// The volumes of the old guest that the archive's disks replace; fails if something else still needs one of them.
async fn replaced_volumes(
    guests: &Guests,
    vmid: Vmid,
    old: Option<&VmConfig>,
    archived: &Archived,
) -> Result<Vec<VolumeId>, Error> {
    let Some(old) = old else { return Ok(Vec::new()) };
    if old.flag("template") {
        guests.check_no_linked_clones(vmid, old).await?;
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
        if !others.contains(&volume.to_string()) && guests.storage(volume.storage()).await.is_ok() {
            volumes.push(volume);
        }
    }
    guests.check_removable(vmid, &volumes).await?;
    Ok(volumes)
}

/// Takes a number that nobody has, or locks the guest that is to be replaced.
pub(crate) async fn reserve(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    force: bool,
) -> Result<Reserved, Error> {
    let _turn = guests.turn(vmid).await;
    let place = guests.tree.place(vmid).await?;
    let old = match place {
        None => None,
        Some(place) if !force || place.node != guests.node => {
            return Err(Error::Exists { vmid: vmid.get(), node: place.node });
        }
        Some(_) => {
            let read = guests.read_newest(vmid).await?;
            if guests.machine(vmid).is_some() {
                return Err(Error::Running(vmid.get()));
            }
            check_lock(vmid, &read.config, false)?;
            if read.config.flag("protection") {
                return Err(Error::Protected(vmid.get()));
            }
            Some(read)
        }
    };
    let undo = Undo::Make { volumes: Vec::new(), is_new: old.is_none() };
    task.undo_if_broken_off(&undo)?;
    let mut locked = old.as_ref().map(|read| read.config.clone()).unwrap_or_default();
    locked.set("lock", LOCK);
    let path = guests.config_path(vmid);
    let version = old.as_ref().map_or(0, |read| read.version);
    match guests.tree.put(&path, locked.to_string(), version).await {
        Ok(version) => {
            guests.changed(vmid);
            let text = locked.to_string().into_bytes().into();
            Ok(Reserved {
                placeholder: Read { kind: Kind::Machine, config: locked, text, version },
                old: old.map(|read| read.config),
            })
        }
        Err(status) => {
            task.is_settled();
            Err(crate::config_change::exists(vmid, &guests.node, status))
        }
    }
}

/// Makes the volumes and writes the disks.
async fn fill(
    guests: &Guests,
    task: &Task,
    request: &api::RestoreRequest,
    reader: Reader,
    archived: &Archived,
    undo: &mut Undo,
) -> Result<Volumes, Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut volumes = Volumes::new();
    let mut targets = BTreeMap::new();
    for disk in &archived.disks {
        let Some(device) = reader.header.devices.iter().find(|device| device.name == disk.device) else {
            continue;
        };
        let storage = storage_for(guests, &request.storage, &disk.storage).await?;
        let volume = guests.allocate(&storage, vmid, device.bytes, Some(disk.format), "").await?;
        task.told.say(format!("{}: {} bytes to {}", disk.key, device.bytes, volume.volume_id));
        let id: VolumeId = volume.volume_id.parse()?;
        if let Undo::Make { volumes, .. } = undo {
            volumes.push(volume.volume_id);
        }
        task.undo_if_broken_off(undo)?;
        targets.insert(device.id, target(guests, vmid, &disk.key, &id).await?);
        volumes.insert(disk.key.clone(), (id, device.bytes));
    }
    let pace = Pace::new(task.cancelled.clone(), task.counts.clone(), request.bytes_per_second);
    let filled = tokio::task::spawn_blocking(move || reader.fill(targets, pace)).await;
    filled.map_err(|_| Error::Cancelled(vmid.get()))?.map_err(Error::copy(vmid))?;
    Ok(volumes)
}

/// A volume of a new guest, to be written.
pub(crate) async fn target(
    guests: &Guests,
    vmid: Vmid,
    key: &str,
    volume: &VolumeId,
) -> Result<Target, Error> {
    let socket = guests.run_dir().join(format!("{vmid}-{key}.sock"));
    std::fs::create_dir_all(guests.run_dir()).map_err(Error::file(guests.run_dir()))?;
    Ok(Target { path: guests.volume_path(volume).await?, format: volume.format(), socket })
}

/// The storage that is asked for; else the one that the disk was on, if that is configured for this node; else `local`. Fails
/// unless its `content` allows disks.
pub(crate) async fn storage_for(guests: &Guests, asked: &str, former: &str) -> Result<String, Error> {
    // One that is merely offline is an error later: its disks must not land elsewhere unasked.
    if asked.is_empty() && guests.takes_images(former).await? {
        return Ok(former.to_owned());
    }
    let storage = if asked.is_empty() { STORAGE } else { asked };
    guests.check_content(storage, guest_core::Kind::Machine).await?;
    Ok(storage.to_owned())
}

/// Writes the configuration: from now on the guest is there. Then what it replaces goes.
async fn finish(
    guests: &Guests,
    task: &Task,
    request: &api::RestoreRequest,
    archived: &Archived,
    reserved: Reserved,
    volumes: &Volumes,
    replaced: &[VolumeId],
) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    let mut config = with_volumes(vmid, archived, volumes)?;
    if request.unique {
        config::make_unique(&mut config, rand::random)?;
    }
    let mut former = reserved.old.as_ref().map(references::all).unwrap_or_default();
    former.retain(|one| one.volume().is_none_or(|volume| !replaced.contains(&volume.without_base())));
    let kept = references::keep_as_unused(&mut config, &former);
    settle(guests, task, vmid, &reserved, &config).await?;
    for (key, volume) in kept {
        task.told.say(format!("{volume} was not replaced and is kept as {key}"));
    }
    for reason in guests.free_and_report(replaced).await.1 {
        task.told.say(format!("an old disk is left behind: {reason}"));
    }
    Ok(())
}

/// The archived configuration with the new volumes in it.
pub(crate) fn with_volumes(vmid: Vmid, archived: &Archived, volumes: &Volumes) -> Result<VmConfig, Error> {
    let config = archived.with_volumes(volumes);
    config.map_err(|KeyError { key, reason }| Error::Container { vmid: vmid.get(), key, reason })
}

/// Gives a guest that was being made its configuration.
pub(crate) async fn settle(
    guests: &Guests,
    task: &Task,
    vmid: Vmid,
    reserved: &Reserved,
    config: &VmConfig,
) -> Result<(), Error> {
    let _turn = guests.turn(vmid).await;
    guests.write(vmid, &reserved.placeholder, config.to_string()).await?;
    task.is_settled();
    Ok(())
}
