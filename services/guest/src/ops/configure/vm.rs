//! What create and set generate for a VM: volumes, MAC addresses and UUIDs.

use guest_core::command_line::{firmware::Ovmf, machine};
use guestd_qemu::{efi, host};
use guestd_registry::engine::Operation;
use guestd_volumes::state_file;
use quorate_daemon::clock::now;
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::{
        Drive, ReadError, VmConfig, VolumeId, cloud_init,
        drive::{Medium, Slot},
        keys::KeyError,
        network::{self, Nic},
        state_disk::{EFI, Source, StateDisk, TPM},
        values,
        volume::Format,
    },
    paths,
    settings::VM,
    syntax::property::{Properties, print_size},
    version::major_minor,
};
use quorate_proto::guest::v1::ConfigEntry;
use quorate_types::{GuestKind, Vmid};

use super::container::bytes_of;
use crate::{
    error::Error,
    guests::Guests,
    ops::{cloud_init::resolve_cloud_init_drive, power::hookscript},
};

/// Gives a new VM its identity, and records the QEMU version from which its hardware defaults follow.
pub(crate) async fn add_defaults(config: &mut VmConfig) {
    let version = host::qemu_version().await;
    if let Some(version) = version.as_deref().and_then(major_minor) {
        machine::pin_for_windows(config, version);
    }
    let creation = version.map(|version| format!("creation-qemu={version},")).unwrap_or_default();
    for (key, value) in [
        ("meta", format!("{creation}ctime={}", now())),
        ("smbios1", format!("uuid={}", values::uuid(rand::random()))),
        ("vmgenid", values::uuid(rand::random())),
    ] {
        if config.get(key).is_none() {
            config.set(key, &value);
        }
    }
}

/// Rejects a change of the version of an existing TPM state, which swtpm could not read.
pub(crate) fn check_tpm_version(config: &VmConfig, entry: &ConfigEntry) -> Result<(), KeyError> {
    let parse = |value: &str| StateDisk::parse(value).ok().filter(|_| entry.key == TPM);
    let (Some(old), Some(new)) = (config.get(TPM).and_then(parse), parse(&entry.value)) else {
        return Ok(());
    };
    let [was, is] = [&old, &new].map(|disk| disk.options.get("version").unwrap_or("v1.2"));
    if old.source == new.source && was != is {
        return Err(KeyError::new(
            TPM,
            format!("the volume holds a TPM of version {was}; use a new volume for {is}"),
        ));
    }
    Ok(())
}

/// The `mac_prefix` of `datacenter.cfg`.
pub(crate) async fn mac_prefix(guests: &Guests) -> Result<Option<String>, Error> {
    let file = guests.store.get(paths::DATACENTER_CFG).await?;
    Ok(file.and_then(|file| DatacenterConfig::parse(&file.text()).get("mac_prefix").map(str::to_owned)))
}

/// The MAC address that a NIC was given, or else a random one.
pub(super) async fn mac_address(guests: &Guests, given: Option<&str>) -> Result<String, Error> {
    if let Some(address) = given {
        return Ok(address.to_owned());
    }
    Ok(network::address_with_prefix(mac_prefix(guests).await?.as_deref(), rand::random()))
}

/// Completes a value. New volumes belong to `operation`.
pub(crate) async fn resolve_value(
    guests: &Guests,
    vmid: Vmid,
    key: &str,
    value: &str,
    operation: &Operation,
) -> Result<String, Error> {
    if let Some(number) = network::number_of(key) {
        let nic = Nic::parse(number, value).map_err(|source| ReadError::Nic { number, source })?;
        return Ok(nic.with_address(&mac_address(guests, nic.mac.as_deref()).await?));
    }
    if let Some((slot, storage)) = Slot::of(key).zip(cloud_init::requested_storage(value)) {
        return resolve_cloud_init_drive(guests, vmid, slot, value, storage, operation).await;
    }
    match (key, Slot::of(key)) {
        (_, Some(slot)) => resolve_drive(guests, slot, value, operation).await,
        (EFI | TPM, _) => resolve_state_disk(guests, key, value, operation).await,
        (hookscript::KEY, _) => {
            Ok(hookscript::script_path(guests, value.trim()).await.map(|_| value.trim().to_owned())?)
        }
        ("vmgenid", _) if value.trim() == "1" => Ok(values::uuid(rand::random())),
        _ => Ok(value.trim().to_owned()),
    }
}

async fn resolve_drive(
    guests: &Guests,
    slot: Slot,
    value: &str,
    operation: &Operation,
) -> Result<String, Error> {
    let mut drive = Drive::parse(slot, value).map_err(|source| ReadError::Drive { slot, source })?;
    let Medium::New { storage, size } = &drive.medium else {
        if let Some(volume) = drive.volume() {
            let bytes = guests.volumes.check_volume(volume).await?.virtual_bytes;
            if !drive.is_cdrom && drive.options.get("size").is_none() {
                drive.options.set("size", &print_size(bytes));
            }
        }
        return Ok(drive.to_string());
    };
    let (volume, bytes) = allocate_disk(guests, storage, bytes_of(*size), &drive.options, operation).await?;
    Ok(drive.with_volume(volume, Some(&print_size(bytes))).to_string())
}

async fn resolve_state_disk(
    guests: &Guests,
    key: &str,
    value: &str,
    operation: &Operation,
) -> Result<String, Error> {
    let StateDisk { source, mut options } = StateDisk::parse(value).map_err(|why| KeyError::new(key, why))?;
    let storage = match source {
        Source::New(storage) => storage,
        Source::Volume(volume) => {
            return Ok(guests.volumes.check_volume(&volume).await.map(|_| options.print_after(&volume))?);
        }
    };
    for (option, value) in VM.initial_options(key) {
        if options.get(option).is_none() {
            options.set(option, value);
        }
    }
    let mut alone = VmConfig::default();
    alone.set(key, &options.print_after(format!("{storage}:1")));
    let ovmf = (key == EFI).then(|| Ovmf::of(&alone));
    if let Some(ovmf) = &ovmf {
        if options.boolean("pre-enrolled-keys", false) == Ok(true) && options.get("efitype") != Some("4m") {
            return Err(KeyError::new(key, "'pre-enrolled-keys=1' needs 'efitype=4m'").into());
        }
        efi::check_installed(&ovmf.variables).map_err(|reason| KeyError::new(key, reason))?;
    }
    let bytes = ovmf.as_ref().map_or(state_file::STATE_BYTES, |ovmf| ovmf.variable_bytes);
    if key == TPM && options.get("format").is_none() {
        // Whatever the storage's default is.
        options.set("format", Format::Raw.name());
    }
    let (volume, bytes) = allocate_disk(guests, &storage, bytes, &options, operation).await?;
    if let Some(ovmf) = &ovmf {
        efi::initialize(&guests.volumes, ovmf, &volume).await?;
    }
    options.take("format");
    options.set("size", &print_size(bytes));
    Ok(options.print_after(volume))
}

/// Returns the volume and its size, which the storage may have rounded up.
async fn allocate_disk(
    guests: &Guests,
    storage: &str,
    bytes: u64,
    options: &Properties,
    operation: &Operation,
) -> Result<(VolumeId, u64), Error> {
    let format: Option<Format> = options.get("format").map(str::parse).transpose()?;
    guests.storages.check_content(storage, GuestKind::Vm).await?;
    let (volume, bytes) = guests.volumes.allocate_in(operation, storage, bytes, format).await?;
    guests.volumes.erase_new(&volume).await?;
    Ok((volume, bytes))
}
