//! A template's images never change: each write to one would corrupt the linked clones that have it as their base.

use std::collections::BTreeSet;

use engine_core::Record;
use guestd_registry::Read;
use guestd_volumes::has_linked_clones;
use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Reference},
};
use quorate_types::{GuestKind, Vmid};

use crate::{
    admit::{Admitted, Caller, Intent, admit, check_later_start},
    error::{Error, VolumeError},
    guests::Guests,
    ops::{configure, snapshot::container::native::discard_temporary_snapshot},
};

/// Whether a reference is one of the disks that become base images. CDs and cloud-init drives do not.
fn is_own_disk(vmid: Vmid, reference: &Reference) -> bool {
    reference.is_attached() && !reference.is_cdrom && reference.owner() == Some(vmid)
}

/// Whether a VM has a disk of its own that is not a base image.
pub(crate) fn needs_base_images(vmid: Vmid, config: &VmConfig) -> bool {
    let is_ordinary = |one: &Reference| one.volume().is_some_and(|volume| !volume.is_base());
    references::active(config).iter().any(|one| is_own_disk(vmid, one) && is_ordinary(one))
}

/// `qm template`.
pub(crate) async fn make_template(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    convert(&mut admit(guests, (vmid, GuestKind::Vm), Intent::Convert, Caller::USER).await?).await?;
    guests.cluster_log(Priority::Info, format!("guest {vmid} is now a template")).await;
    Ok(())
}

/// Turns a VM that was admitted for [`Intent::Convert`] into a template.
///
/// `template: 1` is written first and the new names last. After an interruption the VM cannot start.
pub(crate) async fn convert(guest: &mut Admitted<'_>) -> Result<(), Error> {
    let (guests, vmid) = (guest.guests(), guest.vmid());
    if let Some((name, _)) = guest.config.snapshots().next() {
        let reason = format!("VM {vmid} has snapshots, such as '{name}'; delete them, or clone the VM first");
        return Err(Error::invalid("vmid", reason));
    }
    // A template never starts, so they would wait forever.
    configure::change::apply_pending(&mut guest.config);
    let mut disks = match references::disks(&guest.config, |one| is_own_disk(vmid, one)) {
        Ok(disks) => disks,
        Err(reference) => {
            return Err(guests.storages.unsupported(&reference, "move or detach it first").await.into());
        }
    };
    // On thick LVM the disks keep their names, and only `template: 1` protects them.
    let storages = guests.storages.storage_config().await?;
    disks.retain(|disk| !disk.volume.is_base() && has_linked_clones(&storages, &disk.volume));
    let volumes: Vec<VolumeId> = disks.iter().map(|disk| disk.volume.clone()).collect();
    // A new name takes a volume away from others just as its deletion would.
    guests.volumes.check_removable(vmid, &volumes).await?;
    if !guest.config.flag("template") {
        for disk in &disks {
            guests.volumes.check_volume(&disk.volume).await.map_err(Error::about_key(&disk.key))?;
        }
    }
    guest.allow_overwrite(&volumes).await?;
    guest.config.set("template", "1");
    guest.save().await?;
    make_bases(guest, &volumes).await
}

/// Turns volumes of a template into base images.
///
/// After a failure or a crash, the engine completes it.
pub(crate) async fn make_bases(guest: &mut Admitted<'_>, volumes: &[VolumeId]) -> Result<(), Error> {
    let operation = guest.guests().volumes.journal.begin(guest.vmid());
    let bases: BTreeSet<VolumeId> = volumes.iter().map(VolumeId::without_base).collect();
    operation.save(Record { bases: bases.clone(), ..operation.record() }).await?;
    guest.reload().await?;
    rename_to_bases(guest, bases).await?;
    Ok(operation.save(Record { bases: BTreeSet::new(), ..operation.record() }).await?)
}

/// The steps of [`make_bases`]. They can be repeated, as a storage finds each volume under either name.
pub(crate) async fn rename_to_bases(
    guest: &mut Admitted<'_>,
    mut volumes: BTreeSet<VolumeId>,
) -> Result<(), Error> {
    let (guests, mut renamed) = (guest.guests(), Ok(()));
    for reference in references::active(&guest.config) {
        let Some(volume) = reference.volume().filter(|volume| volumes.remove(&volume.without_base())) else {
            continue;
        };
        if guest.kind == GuestKind::Container {
            discard_temporary_snapshot(guests, volume).await;
        }
        match guests.storages.with_plugin(volume, |plugin, volume| plugin.make_base(volume)).await {
            Ok(base) => references::rename(&mut guest.config, |old| {
                (old.without_base() == volume.without_base()).then(|| base.clone())
            }),
            Err(error) => renamed = Err(Error::about_key(&reference.key)(error)),
        }
    }
    guest.save().await?;
    renamed
}

/// Waits for the storage tools that an earlier guestd has left at work on a template, as one may still rename a volume. Call it
/// before taking the guest lock for an operation that gives up volumes.
pub(crate) async fn wait_for_renames(guests: &Guests, vmid: Vmid) -> Result<(), Error> {
    // The operation itself reports a configuration that cannot be read.
    if is_template(guests, vmid).await.unwrap_or(false) {
        guests.orphans.wait_briefly(vmid).await?;
    }
    Ok(())
}

/// Adds to the volumes that a guest gives up the base images to which an incomplete conversion has renamed them.
pub(crate) async fn with_renamed(
    guests: &Guests,
    config: &VmConfig,
    mut volumes: Vec<VolumeId>,
) -> Vec<VolumeId> {
    let (named, mut renamed) = (references::all(config), Vec::new());
    for volume in &volumes {
        if config.flag("template")
            && let Some(base) = volume.to_base().map(|base| base.without_base())
            // A base image that the configuration names is a disk of its own.
            && named.iter().filter_map(Reference::volume).all(|one| one.without_base() != base)
            && !volumes.contains(&base)
            && matches!(guests.volumes.volume(volume).await, Err(VolumeError::VolumeUnknown(_)))
        {
            renamed.push(base);
        }
    }
    volumes.append(&mut renamed);
    volumes
}

/// Rejects the start of a template, and of a guest that would write to a template's image.
pub(crate) async fn check_startable(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    let mut next = config.clone();
    next.apply_pending();
    check_later_start(vmid, &next)?;
    for reference in references::active(&next).iter().filter(|one| one.is_attached() && !one.is_read_only) {
        if let Some(volume) = reference.volume() {
            check_writable(guests, vmid, volume).await?;
        }
    }
    Ok(())
}

/// Rejects a volume that is named like a base image, or that belongs to another guest that is a template.
pub(crate) async fn check_writable(guests: &Guests, vmid: Vmid, volume: &VolumeId) -> Result<(), Error> {
    let is_base = match volume.owner() {
        _ if volume.is_base() => true,
        Some(owner) if owner != vmid => is_template(guests, owner).await?,
        _ => false,
    };
    if is_base { Err(VolumeError::VolumeReadOnly(volume.to_string()).into()) } else { Ok(()) }
}

async fn is_template(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    Ok(guests
        .find_valid_config(vmid, Read::Local)
        .await?
        .is_some_and(|loaded| loaded.config.flag("template")))
}

/// Rejects a guest that owns the base image of a linked clone. With `skips_offline`, a storage that cannot be reached is not
/// searched for clones that no configuration names.
pub(crate) async fn check_no_linked_clones(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    skips_offline: bool,
) -> Result<(), Error> {
    let all = references::all(config);
    let owned = all.iter().filter(|one| one.owner() == Some(vmid));
    let volumes: Vec<VolumeId> = owned.filter_map(|one| one.volume().cloned()).collect();
    let users = guests.volumes.volume_users().await?;
    volumes.iter().try_for_each(|volume| users.check_no_clones(volume))?;
    let mut searched = Vec::new();
    for volume in volumes {
        if !skips_offline || guests.storages.storage(volume.storage()).await.is_ok() {
            searched.push(volume);
        }
    }
    Ok(guests.volumes.check_no_overlays(&searched).await?)
}
