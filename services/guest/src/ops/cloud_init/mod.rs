//! The cloud-init drive of a VM: its volume, and when its content is generated.
//!
//! The content follows from the configuration, so the volume is disposable. A start allocates it if it is missing, and it is
//! deleted once no line refers to it.

mod image;
pub(crate) mod instance_id;

use std::io::Read as _;

use guest_core::{
    cloud_init::{Data, Layout, Snippets},
    command_line::Image,
};
use guestd_qemu::{aio, hot_plug};
use guestd_registry::engine::Operation;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{
        Drive, VmConfig, VolumeId,
        cloud_init::{self, MASK, PASSWORD, VOLUME_BYTES, pending},
        drive::Slot,
        keys::KeyError,
        values,
        volume::{Access, Format},
    },
    syntax::property::{self, Properties},
};
use quorate_proto::guest::v1::{ConfigEntry, SetConfigResponse};
use quorate_types::{GuestKind, Vmid};

use crate::{
    admit::{Admitted, Caller, Intent, admit},
    error::{Error, RegistryError, VmError, VolumeError},
    guests::Guests,
    ops::{
        configure::{password, resolver::host_resolver},
        restore::vm::storage_for,
    },
};

/// The largest snippet, and the most bytes of all of a VM's snippets. Source: qm.conf(5).
const SNIPPET_MAX: usize = 1 << 20;
const SNIPPETS_MAX: usize = 3 << 20;

/// Replaces the password of a configuration that is shown.
pub(crate) fn mask_password(config: &mut VmConfig) {
    if config.get(PASSWORD).is_some() {
        config.set(PASSWORD, MASK);
    }
}

/// Completes a configuration to which `entries` were just applied: hashes its password, and rejects a second drive or
/// that of another VM.
pub(crate) fn complete(vmid: Vmid, config: &mut VmConfig, entries: &[ConfigEntry]) -> Result<(), Error> {
    let mut next = config.clone();
    next.apply_pending();
    let is_set = |key: &str| entries.iter().any(|entry| entry.key == key);
    // The entry has the blanks around the password, which the configuration drops.
    let entered = entries.iter().rfind(|entry| entry.key == PASSWORD).map(|entry| entry.value.as_str());
    // A change of `ostype` can leave a Windows password in a Linux VM.
    let password = entered.or(config.get(PASSWORD).filter(|_| is_set("ostype")));
    match password {
        Some(password) if !cloud_init::is_windows(&next) => {
            config.set(PASSWORD, &password::hash(password).map_err(|why| KeyError::new(PASSWORD, why))?);
        }
        Some(password) if password != password.trim() => {
            let reason = "a password for Windows cannot begin or end with a blank";
            return Err(KeyError::new(PASSWORD, reason).into());
        }
        _ => {}
    }
    if let Some((slot, _)) = cloud_init::lines(&next).find(|(slot, _)| is_set(&slot.to_string())) {
        cloud_init::check_single_drive(&next)?;
        if cloud_init::drive(&next, vmid).is_none() {
            let reason = "a cloud-init volume must be the VM's own, with media=cdrom; use STORAGE:cloudinit";
            return Err(KeyError::new(&slot.to_string(), reason).into());
        }
    }
    Ok(())
}

/// The line for `STORAGE:cloudinit`. A new volume belongs to `operation`.
pub(crate) async fn resolve_cloud_init_drive(
    guests: &Guests,
    vmid: Vmid,
    slot: Slot,
    value: &str,
    storage: &str,
    operation: &Operation,
) -> Result<String, Error> {
    let drive = cloud_init::new_drive(slot, value, storage, vmid)?;
    guests.storages.check_content(storage, GuestKind::Vm).await?;
    // A format that the storage lacks is rejected by the allocation.
    let format = property::find(value, "format").map_or(Ok(Format::Raw), str::parse)?;
    let drive = fit_to_storage(guests, vmid, drive, storage, format).await?;
    if let Some(volume) = drive.volume() {
        if let Err(VolumeError::VolumeUnknown(_)) = guests.volumes.volume(volume).await {
            operation.reserve(std::slice::from_ref(volume)).await?;
        }
        allocate_cloud_init_volume(guests, vmid, volume).await?;
    }
    Ok(drive.to_string())
}

/// Gives a new drive the name that its volume has on a storage without files.
async fn fit_to_storage(
    guests: &Guests,
    vmid: Vmid,
    drive: Drive,
    storage: &str,
    format: Format,
) -> Result<Drive, Error> {
    let entry = guests.storages.storage_entry(storage).await?;
    if entry.capabilities().has_files {
        return Ok(drive);
    }
    Ok(drive.with_volume(entry.volume_id(vmid, "cloudinit", format)?, None))
}

/// Returns whether the volume was missing.
async fn allocate_cloud_init_volume(guests: &Guests, vmid: Vmid, volume: &VolumeId) -> Result<bool, Error> {
    match guests.volumes.allocate(volume.storage(), vmid, VOLUME_BYTES, None, volume.name()).await {
        Err(VolumeError::VolumeExists(_)) => Ok(false),
        Err(error) => Err(error.into()),
        Ok(_) => Ok(guests.volumes.erase_or_free(volume).await.map(|()| true)?),
    }
}

/// Gives a restored VM its own drive, on `requested` or else on the storage of the archived one. Its first start allocates it.
pub(crate) async fn restore_cloud_init_drive(
    guests: &Guests,
    vmid: Vmid,
    config: &mut VmConfig,
    requested: &str,
) -> Result<(), Error> {
    let archived = config.clone();
    for (slot, value) in cloud_init::lines(&archived) {
        let storage =
            storage_for(guests, requested, cloud_init::storage_of(value).unwrap_or_default()).await?;
        let drive = cloud_init::new_drive(slot, value, &storage, vmid)?;
        let drive = fit_to_storage(guests, vmid, drive, &storage, Format::Raw).await?;
        config.set(&slot.to_string(), &drive.to_string());
    }
    Ok(())
}

/// Allocates the drive's volume if no start has yet, so that a migration can map it to a storage of the target.
pub(crate) async fn ensure_cloud_init_volume(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<(), Error> {
    if let Some((_, volume)) = cloud_init::drive(config, vmid)
        && let Err(VolumeError::VolumeUnknown(_)) = guests.volumes.volume(&volume).await
    {
        allocate_cloud_init_volume(guests, vmid, &volume).await?;
    }
    Ok(())
}

/// With `cloudinit` in `hotplug`, gives a running VM the changes that were just stored. A failure is a warning in `update`.
pub(crate) async fn hot_plug_cloud_init(guest: &mut Admitted<'_>, update: &mut SetConfigResponse) {
    let (guests, vmid, config) = (guest.guests(), guest.vmid(), &guest.config);
    // A backup or a migration works with the present drive, even if the caller skips its lock.
    let is_locked = guest.admit(Intent::Control, Caller::USER).is_err();
    if is_locked || cloud_init::drive(config, vmid).is_none() || guests.vm(vmid).is_none() {
        return;
    }
    let updated = async {
        // Hot plug has changed the file since, perhaps `hotplug` itself.
        guest.reload().await?;
        if values::hot_plugs(guest.config.get("hotplug"), "cloudinit") && pending::any(&guest.config) {
            replace_cloud_init_medium(guests, vmid, &mut guest.config).await?;
            guest.save().await?;
            update.digest = guest.written_digest().await;
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = updated.await {
        update.warnings.push(format!(
            "the cloud-init drive was not updated: {}; retry with 'qm cloudinit update {vmid}'",
            chain(&error)
        ));
    }
}

/// `qm cloudinit update`.
pub(crate) async fn update_cloud_init(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    let mut guest = admit(guests, (vmid, GuestKind::Vm), Intent::Configure, Caller::USER).await?;
    replace_cloud_init_medium(guests, vmid, &mut guest.config).await?;
    guest.save().await
}

/// Regenerates the drive, changes the CD of a running VM, and clears the pending changes.
async fn replace_cloud_init_medium(guests: &Guests, vmid: Vmid, config: &mut VmConfig) -> Result<(), Error> {
    let Some((slot, _)) = cloud_init::drive(config, vmid) else {
        let reason = match cloud_init::lines(&config.pending()).next() {
            Some((slot, _)) => format!("the drive {slot} is pending; the next start generates it"),
            None => {
                format!("the VM has no such drive; add one with 'qm set {vmid} --ide2 STORAGE:cloudinit'")
            }
        };
        return Err(Error::setting(vmid)(KeyError::new("cloudinit", reason)));
    };
    instance_id::pin(guests, config);
    generate_cloud_init(guests, vmid, config).await?;
    if let Some(vm) = guests.vm(vmid) {
        let key = slot.to_string();
        let drive = Drive::parse(slot, config.get(&key).unwrap_or_default())
            .map_err(|why| KeyError::new(&key, why))?;
        let loaded = hot_plug::load(&guests.volumes, &vm, &drive).await;
        loaded.map_err(|why| VmError::Qemu {
            vmid: vmid.get(),
            reason: format!("{key}: cannot change the CD: {why}"),
        })?;
    }
    pending::clear(config);
    Ok(())
}

/// Writes the drive's volume, if the VM has one. A running QEMU keeps reading the former content of a file.
pub(crate) async fn generate_cloud_init(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    let Some((slot, volume)) = cloud_init::drive(config, vmid) else { return Ok(()) };
    let data = cloud_init_data(guests, vmid, config).await?;
    ensure_cloud_init_volume(guests, vmid, config).await.map_err(Error::about_key(&slot.to_string()))?;
    let scratch = guests.run_dir().join(format!("{vmid}.cloudinit"));
    image::write(guests, data, &scratch, &volume).await.map_err(|error| match error {
        Error::Registry(RegistryError::Volume(
            VolumeError::StorageHung { .. } | VolumeError::ImageUnsafe { .. },
        )) => Error::about_key(&slot.to_string())(error),
        _ => Error::setting(vmid)(KeyError { key: slot.to_string(), reason: chain(&error) }),
    })
}

/// The image that a start is about to generate. It may be missing or damaged until then.
pub(crate) async fn future_cloud_init_image(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    volume: &VolumeId,
) -> Result<Image, Error> {
    if !volume.is_file() {
        // Only the storage knows how an existing volume is reached.
        ensure_cloud_init_volume(guests, vmid, config).await?;
        return Ok(aio::image(&guests.volumes, volume).await?);
    }
    let path = guests.storages.storage(volume.storage()).await?.directory()?.join(volume.relative_path());
    // It is replaced, never changed, so a lock would protect nothing.
    Ok(Image {
        path,
        format: volume.format(),
        access: Access::File,
        is_direct: false,
        uses_locks: false,
        is_exclusive: false,
        is_local: false,
        aio: guest_core::command_line::Aio::Threads,
    })
}

/// The data that a VM's drive would get now.
pub(crate) async fn cloud_init_data(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<Data, Error> {
    let snippets = match config.get("cicustom") {
        Some(value) if Layout::of(config) != Ok(Layout::OpenNebula) => {
            let read = read_snippets(guests, value).await;
            read.map_err(|reason| Error::setting(vmid)(KeyError::new("cicustom", reason)))?
        }
        _ => Snippets::default(),
    };
    Data::new(vmid, config, &host_resolver(guests), snippets).map_err(Error::setting(vmid))
}

async fn read_snippets(guests: &Guests, cicustom: &str) -> Result<Snippets, String> {
    let options = Properties::parse(cicustom, None).map_err(|why| why.to_string())?;
    let (mut contents, mut total) = ([None, None, None, None], 0);
    for (kind, content) in ["user", "network", "meta", "vendor"].into_iter().zip(&mut contents) {
        let Some(id) = options.get(kind) else { continue };
        let (storage, path) = guests.storages.snippet(id).await?;
        let read = storage.io(move || {
            let mut bytes = Vec::new();
            let file = std::fs::File::open(&path).map_err(VolumeError::file(&path))?;
            file.take(SNIPPET_MAX as u64 + 1).read_to_end(&mut bytes).map_err(VolumeError::file(path))?;
            Ok(bytes)
        });
        let bytes = read.await.map_err(|error| format!("cannot read {id}: {}", chain(&error)))?;
        total += bytes.len();
        if bytes.len() > SNIPPET_MAX || total > SNIPPETS_MAX {
            return Err(format!("{id} is too large: the limit is 1 MiB for a snippet, and 3 MiB for all"));
        }
        *content = Some(bytes);
    }
    let [user, network, meta, vendor] = contents;
    Ok(Snippets { user, network, meta, vendor })
}
