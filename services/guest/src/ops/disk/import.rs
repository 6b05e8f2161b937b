//! `import-from` and `qm disk import`.
//!
//! An image is copied before the configuration changes, and without the guest lock: a long copy delays no other command.

use std::{ops::ControlFlow, path::PathBuf, sync::Arc};

use guest_core::new_volume;
use guestd_registry::{engine::Operation, task::ProgressSink};
use guestd_volumes::Place;
use quorate_formats::{
    guest::{
        VolumeId,
        drive::Slot,
        import::{self, OPTION},
        keys::{self, KeyError},
        references,
        volume::Format,
    },
    syntax::property::{self, Properties},
};
use quorate_proto::guest::v1::{ConfigEntry, ImportDiskRequest, SetConfigRequest};
use quorate_storage::{Package, Source};
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use super::copy::{self, requested_format};
use crate::{
    admit::{self, Caller, Intent, admit},
    checks::foreign_volumes::expand_volume_names,
    error::{Error, RegistryError},
    guests::{Guests, Task},
    ops::configure::change::change_config,
};

/// An image that has passed its checks.
struct Import {
    image: Source,
    /// The size of the new disk: the image's, or the capacity in its OVF descriptor if that is larger.
    disk_bytes: u64,
    place: Place,
}

fn is_import(entry: &ConfigEntry) -> bool {
    references::is_disk_key(&entry.key) && property::find(&entry.value, OPTION).is_some()
}

/// The task for the imports among the entries of a `SetConfig` request, if there are any. `abandoned` cancels it.
pub(crate) async fn begin_imports(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: &mut SetConfigRequest,
    abandoned: &CancellationToken,
) -> Result<Option<Task>, Error> {
    let (entries, caller) = (&mut request.entries, Caller::user(request.skip_lock));
    expand_volume_names(guests, entries).await;
    if !entries.iter().any(is_import) {
        return Ok(None);
    }
    // `set_config` repeats these checks, but only after the copy.
    let loaded = admit::check(guests, (vmid, GuestKind::Vm), Intent::Configure, caller).await?;
    loaded.check_digest(&request.digest)?;
    entries.iter().try_for_each(|entry| keys::check(&entry.key, &entry.value))?;
    let task = Task::begin(guests, vmid, ProgressSink::new(|_| ()))?;
    task.cancel_with(abandoned);
    Ok(Some(task))
}

/// Rejects an import for a key that already has a volume of the image's size on that storage, as after a lost response.
pub(crate) async fn check_not_repeated(
    guests: &Guests,
    task: &Task,
    entries: &[ConfigEntry],
) -> Result<(), Error> {
    let config = guests.load_latest_config(task.operation.vmid()).await?.config;
    for ConfigEntry { key, value } in entries {
        let options = Properties::parse(value, Some("file")).unwrap_or_default();
        let file = options.get("file").or(options.get("volume")).unwrap_or_default();
        if let Some(source) = options.get(OPTION)
            && let Some(storage) = file.strip_suffix(":0")
            && new_volume::has_volume_on(&config, key, storage)
        {
            let import = import_source(guests, task, source).await.map_err(Error::about_key(key))?;
            new_volume::check_size_is_new(&config, key, storage, import.disk_bytes)?;
        }
    }
    Ok(())
}

/// Performs the imports among validated entries, and replaces them by their volumes.
pub(crate) async fn import_entries(
    guests: &Guests,
    task: &Task,
    entries: &mut [ConfigEntry],
) -> Result<(), Error> {
    for index in 0..entries.len() {
        if !is_import(&entries[index]) {
            continue;
        }
        let key = entries[index].key.clone();
        if entries.iter().filter(|entry| entry.key == key).count() > 1 {
            return Err(KeyError::new(&key, "the key is given twice").into());
        }
        let mut options =
            Properties::parse(&entries[index].value, Some("file")).map_err(|why| KeyError::new(&key, why))?;
        let file = options.take("file").or_else(|| options.take("volume")).unwrap_or_default();
        let storage = import::target(&file, false).map_err(|why| KeyError::new(&key, why))?;
        let format = requested_format(&options.take("format").unwrap_or_default())?;
        let source = options.take(OPTION).unwrap_or_default();
        let imported = import_image(guests, task, &source, storage, format).await;
        let (volume, bytes) = imported.map_err(Error::about_key(&key))?;
        options.set("size", &property::print_size(bytes));
        entries[index].value = options.print_after(volume);
    }
    Ok(())
}

/// `qm disk import`. Returns the key and the volume.
pub(crate) async fn import_disk(
    guests: &Arc<Guests>,
    task: &Task,
    request: &ImportDiskRequest,
) -> Result<(String, VolumeId), Error> {
    let (vmid, format) = (Vmid::try_from(request.vmid)?, requested_format(&request.format)?);
    check_target(guests, vmid, &request.target_disk).await?;
    let imported = async {
        let (volume, bytes) = import_image(guests, task, &request.source, &request.storage, format).await?;
        Ok::<_, Error>((attach(guests, task, &request.target_disk, &volume, bytes).await?, volume))
    };
    task.run(imported).await
}

/// Fails unless the VM can get a disk under this key, or as an unused one if that is empty. Returns the digest of its configuration.
pub(crate) async fn check_target(guests: &Guests, vmid: Vmid, key: &str) -> Result<String, Error> {
    let loaded = admit::check(guests, (vmid, GuestKind::Vm), Intent::Configure, Caller::USER).await?;
    let config = &loaded.config;
    let is_free = Slot::of(key).is_some() && config.get(key).is_none() && config.pending().get(key).is_none();
    if !key.is_empty() && !is_free {
        let reason = format!("'{}' is not a free disk key, such as scsi1", key.escape_debug());
        return Err(Error::invalid("target_disk", reason));
    }
    Ok(loaded.digest())
}

/// Gives the task's VM a new volume under `key`, and returns the key that it has got. The volume becomes an unused disk if `key`
/// is empty, or was taken during the copy.
pub(crate) async fn attach(
    guests: &Arc<Guests>,
    task: &Task,
    key: &str,
    volume: &VolumeId,
    bytes: u64,
) -> Result<String, Error> {
    if key.is_empty() {
        return add_unused(guests, &task.operation, volume).await;
    }
    let digest = match check_target(guests, task.operation.vmid(), key).await {
        Err(Error::Registry(RegistryError::InvalidField { .. })) => {
            task.progress
                .warn(&format!("{key} is no longer free, so the new disk is added as an unused one"));
            return add_unused(guests, &task.operation, volume).await;
        }
        checked => checked?,
    };
    let value = format!("{volume},size={}", property::print_size(bytes));
    let entries = vec![ConfigEntry { key: key.to_owned(), value }];
    let change = SetConfigRequest { entries, digest, ..Default::default() };
    if change_config(guests, &task.operation, &change).await?.pending.iter().any(|pending| pending == key) {
        task.progress.log(format!("{key} is pending until the next start"));
    }
    Ok(key.to_owned())
}

async fn add_unused(guests: &Guests, operation: &Operation, volume: &VolumeId) -> Result<String, Error> {
    let mut guest = admit(guests, (operation.vmid(), GuestKind::Vm), Intent::Configure, Caller::USER).await?;
    let mut keys = (0..=u8::MAX).map(|number| format!("unused{number}"));
    let key = keys.find(|key| guest.config.get(key).is_none());
    let key = key.ok_or_else(|| KeyError::new("unused255", "the VM has too many unused disks"))?;
    guest.config.set(&key, &volume.to_string());
    guest.commit(operation, &[]).await?;
    Ok(key)
}

/// Copies an image into a new volume, and returns that with its size.
async fn import_image(
    guests: &Guests,
    task: &Task,
    source: &str,
    storage: &str,
    format: Option<Format>,
) -> Result<(VolumeId, u64), Error> {
    guests.storages.check_content(storage, GuestKind::Vm).await?;
    let Import { image, disk_bytes, place } = import_source(guests, task, source).await?;
    let bytes = image.virtual_bytes;
    let (volume, _) = guests.volumes.allocate_in(&task.operation, storage, bytes, format).await?;
    check_not_migrating(guests, task.operation.vmid()).await?;
    task.progress.log(format!("importing {bytes} bytes to {volume}"));
    place.watch(copy::fill(guests, task, image, &volume, 0)).await??;
    let mut bytes = guests.volumes.volume(&volume).await?.virtual_bytes;
    // A larger allocation would not do: on LVM, the part that the copy does not fill holds data of deleted volumes.
    if bytes < disk_bytes {
        task.progress.log(format!("growing {volume} to {disk_bytes} bytes, the capacity in its descriptor"));
        bytes = guests.volumes.grow_volume(&volume, disk_bytes).await?;
    }
    Ok((volume, bytes))
}

/// Rejects a guest whose migration began before the volume was reserved. A later one finds the reservation.
pub(crate) async fn check_not_migrating(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let _guest_lock = guests.lock_guest(vmid).await;
    admit::check(guests, (vmid, GuestKind::Vm), Intent::ReadDisks, Caller::Recovery).await.map(drop)
}

async fn import_source(guests: &Guests, task: &Task, text: &str) -> Result<Import, Error> {
    let member = import::split_member(text).map(|(_, member)| member);
    let source = import::outer_source(text).parse::<import::Source>();
    let path = match source.map_err(|why| Error::invalid(OPTION, why.to_string()))? {
        // A descriptor would pass as a raw image.
        import::Source::Path(_) | import::Source::Content { .. }
            if member.is_none() && import::is_package(text) =>
        {
            let reason = "an OVA or OVF file is not a disk image; append /DISK, or use 'qm importovf'";
            return Err(Error::invalid(OPTION, reason));
        }
        import::Source::Path(path) => path,
        import::Source::Content { storage, file } => guests.storages.file_path(&storage, &file).await?,
        import::Source::Volume(_) if member.is_some() => {
            return Err(Error::invalid(OPTION, "an OVA must be a file, or in a storage's import content"));
        }
        import::Source::Volume(volume) => {
            // Unlike a clone, an import takes no point-in-time view.
            guests.volumes.check_not_running(&volume, true).await?;
            let (storage, image) = guests.volumes.open_volume(&volume).await?;
            let disk_bytes = image.virtual_bytes;
            return Ok(Import { image: Source::of_volume(image), disk_bytes, place: storage.place() });
        }
    };
    let cancelled = task.cancelled.clone();
    let mut observe = move |_| {
        if cancelled.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let place = guests.storages.place_of(&path).await;
    let host_path = text.starts_with('/').then(|| PathBuf::from(text));
    let inspect = move || match (member, host_path) {
        // A directory of the host may have the name of the OVA that was unpacked into it.
        (Some(_), Some(file)) if path.is_dir() => {
            Source::inspect(&file, &mut observe).map(|image| (image, None))
        }
        (Some(member), _) => {
            let package = Package::open(&path)?;
            package.disk(&member, &mut observe).map(|image| (image, package.capacity(&member)))
        }
        (None, _) => Source::inspect(&path, &mut observe).map(|image| (image, None)),
    };
    let inspected = place.io(move || Ok(inspect()?)).await;
    task.check_cancelled()?;
    let (image, capacity) = inspected?;
    let disk_bytes = image.virtual_bytes.max(capacity.unwrap_or(0)).checked_next_multiple_of(512);
    let disk_bytes =
        disk_bytes.ok_or_else(|| Error::invalid(OPTION, "the capacity in its descriptor is too large"))?;
    Ok(Import { image, disk_bytes, place })
}
