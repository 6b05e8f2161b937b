//! The volumes that a write attaches to a guest or detaches from it.

use std::collections::BTreeSet;

use quorate_client::Transaction;
use quorate_formats::guest::{VmConfig, VolumeId, references};
use quorate_types::Vmid;

use crate::{Error, Registry, error::VolumeError};

/// Rejects the new `volumes` of a configuration if one is being deleted, or is a disk that has been deleted since it was validated.
///
/// An operation's deletion begins with a write of the owner's configuration, and only then looks for other users. The returned
/// checks therefore fail the transaction if the configuration of another owner has changed. `pvesm free` writes `DELETIONS`
/// instead, whose version the caller has read before.
pub(super) async fn check_new_references(
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
    volumes: &BTreeSet<VolumeId>,
) -> Result<Transaction, Error> {
    let mut preconditions = Transaction::default();
    for volume in volumes {
        if let Some(owner) = volume.owner().filter(|owner| *owner != vmid)
            && let Some(placement) = registry.placement(owner).await?
        {
            let path = placement.config_path(owner);
            let file = registry.store.get(&path).await?.ok_or(Error::DigestMismatch(vmid.get()))?;
            preconditions.check(path, file.version);
        }
        registry.volumes.check_attachable(volume).await?;
        // An unused disk may name a missing volume.
        let is_disk = references::all(config)
            .iter()
            .any(|one| !one.is_unused() && one.volume().is_some_and(|named| named.without_base() == *volume));
        if is_disk && let Err(error @ VolumeError::VolumeUnknown(_)) = registry.volumes.volume(volume).await {
            return Err(error.into());
        }
    }
    Ok(preconditions)
}

/// The guests' volumes that a configuration file names, without their bases. Cloud-init drives are left out: a start recreates them.
pub(super) fn disks_in(file: &[u8]) -> BTreeSet<VolumeId> {
    let references = references::in_file(file);
    let volumes = references.iter().filter_map(|one| one.volume());
    volumes.filter(|one| one.owner().is_some() && !one.is_cloudinit()).map(VolumeId::without_base).collect()
}

/// Repeats at the commit that no other guest uses a volume that a user borrows, and returns whether there is such a volume.
pub(super) async fn check_exclusive(
    registry: &Registry,
    vmid: Vmid,
    attached: &BTreeSet<VolumeId>,
) -> Result<bool, Error> {
    let borrowed: Vec<VolumeId> =
        attached.iter().filter(|it| it.owner() != Some(vmid) && !it.is_base()).cloned().collect();
    // Root may share a disk between VMs.
    if borrowed.is_empty() || quorate_task::user() == "root@pam" {
        return Ok(false);
    }
    let users = registry.volumes.users_of(&borrowed).await?;
    for volume in &borrowed {
        users.check(volume, Some(vmid))?;
    }
    Ok(true)
}

/// The VM's cloud-init volumes that one version of its configuration file refers to, and the next does not.
pub(super) fn detached_cloud_init(vmid: Vmid, former: &[u8], next: &[u8]) -> Vec<VolumeId> {
    let volumes = |file: &[u8]| -> BTreeSet<VolumeId> {
        let own = references::in_file(file)
            .into_iter()
            .filter(|one| one.is_cloudinit() && one.owner() == Some(vmid));
        own.filter_map(|one| one.volume().cloned()).collect()
    };
    volumes(former).difference(&volumes(next)).cloned().collect()
}
