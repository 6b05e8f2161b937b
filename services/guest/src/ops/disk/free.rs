//! `pvesm free`: deleting a file or a guest's volume that no guest needs.

use engine_core::Record;
use guestd_registry::Read;
use quorate_daemon::telemetry::chain;
use quorate_formats::{content::FileId, guest::VolumeId};

use crate::{
    admit::{Caller, Intent},
    checks::access::Access,
    error::{Error, RegistryError, VolumeError},
    guests::Guests,
    ops::backup::earlier_guests,
};

/// Deletes a file or a volume. With `force`, a reference to a file, or that of a volume's stopped owner, does not prevent it.
pub(crate) async fn delete_content(
    guests: &Guests,
    volume_id: &str,
    force: bool,
    access: Access,
) -> Result<(), Error> {
    if FileId::is_meant(volume_id) {
        let id: FileId = volume_id.parse().map_err(VolumeError::from)?;
        access.check_deletion(&id)?;
        earlier_guests::check_archive(guests, access, volume_id).await?;
        return Ok(guests.contents.delete_file(id, force).await?);
    }
    let volume: VolumeId = volume_id.parse()?;
    guests.orphans.wait_to_free(std::slice::from_ref(&volume)).await?;
    check_is_unused(guests, &volume, force).await?;
    let reservation = guests.volumes.journal.begin_deletion(&volume).await?;
    // No command can attach the volume now, but one may have done so since the first check.
    let freed = match check_is_unused(guests, &volume, force).await {
        Ok(()) => guests.volumes.free_for_operator(&volume, force).await.map_err(Error::from),
        Err(error) => Err(error),
    };
    if let Some(operation) = reservation
        && let Err(error) = operation.save(Record::default()).await
    {
        tracing::warn!(%volume, error = chain(&error), "cannot release the name of a volume; will retry");
    }
    if freed? { Ok(()) } else { Err(VolumeError::VolumeUnknown(volume.to_string()).into()) }
}

async fn check_is_unused(guests: &Guests, volume: &VolumeId, force: bool) -> Result<(), Error> {
    check_owner_is_idle(guests, volume).await?;
    if !force {
        guests.volumes.users_of(std::slice::from_ref(volume)).await?.check(volume, None)?;
    }
    check_owner_is_here(guests, volume).await
}

/// A restore, clone or migration creates volumes before a configuration refers to them.
async fn check_owner_is_idle(guests: &Guests, volume: &VolumeId) -> Result<(), Error> {
    let Some(vmid) = volume.owner() else { return Ok(()) };
    // `qm set` and a container's snapshot fill their volumes under this lock alone.
    drop(guests.lock_guest(vmid).await);
    if guests.tasks.is_busy(vmid) {
        return Err(RegistryError::TaskRunning(vmid.get()).into());
    }
    if let Some(owner) = guests.find_valid_config(vmid, Read::Latest).await? {
        owner.admit(Intent::Configure, Caller::USER)?;
    }
    Ok(())
}

/// Only a guest's own node knows its tasks and its process. On LVM, that node would go on writing to the extents of a deleted
/// volume, which another guest can get.
async fn check_owner_is_here(guests: &Guests, volume: &VolumeId) -> Result<(), Error> {
    let Some(vmid) = volume.owner() else { return Ok(()) };
    if !guests.storages.storage_entry(volume.storage()).await?.is_shared() {
        return Ok(());
    }
    // A linearizable read, since the replica may lack a guest that is being created.
    match guests.load_latest_config(vmid).await {
        Ok(_) | Err(RegistryError::GuestUnknown(_) | RegistryError::ConfigSyntax { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
