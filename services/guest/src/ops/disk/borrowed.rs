//! Volumes that a VM uses although they are named for another VMID, as those of Kubernetes' CSI driver are.
//!
//! The gateway requires `Datastore.Allocate` on the storage and `VM.Config.Disk` on that VMID.

use std::{collections::BTreeSet, sync::Arc};

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    access::Privilege::DatastoreAllocate,
    guest::{
        Drive, VmConfig, VolumeId,
        drive::Slot,
        references::{self, Reference},
    },
};
use quorate_proto::guest::v1::{ConfigEntry, SetConfigRequest, SetConfigResponse};
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use crate::{
    admit::Caller,
    checks::{access::Access, privileges},
    error::Error,
    ops::configure::{self, change},
    registry::Guests,
};

/// The volume of another VMID that an entry attaches to a VM, with that VMID.
pub(crate) fn in_entry(vmid: Vmid, entry: &ConfigEntry) -> Option<(VolumeId, Vmid)> {
    let volume = Drive::parse(Slot::of(&entry.key)?, entry.value.trim()).ok()?.volume()?.clone();
    let owner = volume.owner().filter(|owner| *owner != vmid)?;
    (!volume.is_base() && volume.base().is_none() && !volume.is_cloudinit()).then_some((volume, owner))
}

/// Why a login cannot attach such a volume to `vmid`, if so.
pub(crate) async fn obstacle(
    guests: &Guests,
    vmid: Vmid,
    volume: &VolumeId,
    owner: Vmid,
) -> Result<Option<String>, Error> {
    if let Some(placement) = guests.placement(owner).await? {
        // The host mounts a container's volumes, and an operation creates volumes before a configuration refers to them.
        let file = guests.store.get_linearizable(&placement.config_path(owner)).await?;
        let config = file.and_then(|file| VmConfig::parse(&file.content).ok());
        let is_idle = config.is_some_and(|config| config.lock().is_none()) && !guests.tasks.is_busy(owner);
        if !is_idle || GuestKind::of_index(&placement.kind) == GuestKind::Container {
            return Ok(Some(format!(
                "volume '{volume}' belongs to guest {owner}, which is a container or locked"
            )));
        }
    }
    let users = guests.volumes.users_of(std::slice::from_ref(volume)).await?;
    if users.has_host_path(volume) {
        return Ok(Some(format!("a guest uses volume '{volume}' by its path")));
    }
    Ok(users.check(volume, Some(vmid)).err().map(|error| chain(&error)))
}

/// Repeats at the commit that no other guest uses a volume that a user borrows, and returns whether there is such a volume.
pub(crate) async fn check_exclusive(
    guests: &Guests,
    vmid: Vmid,
    attached: &BTreeSet<VolumeId>,
) -> Result<bool, Error> {
    let borrowed: Vec<VolumeId> =
        attached.iter().filter(|it| it.owner() != Some(vmid) && !it.is_base()).cloned().collect();
    // Root may share a disk between VMs.
    if borrowed.is_empty() || quorate_task::user() == "root@pam" {
        return Ok(false);
    }
    let users = guests.volumes.users_of(&borrowed).await?;
    for volume in &borrowed {
        users.check(volume, Some(vmid))?;
    }
    Ok(true)
}

/// Changes a configuration. A borrowed volume that the storage's administrator detaches through a login is released instead of
/// becoming `unusedN`, so that another VM can take it.
pub(crate) async fn set_config_releasing(
    guests: &Arc<Guests>,
    access: Access,
    vmid: Vmid,
    request: SetConfigRequest,
    abandoned: &CancellationToken,
) -> Result<SetConfigResponse, Error> {
    let mut detached = Vec::new();
    if access == Access::Session && request.delete.iter().any(|key| Slot::of(key).is_some()) {
        let held = privileges::current(guests).await?;
        detached = references::active(&guests.load_latest_config(vmid).await?.config);
        detached.retain(|one| {
            let volume = one.volume().filter(|volume| volume.owner() != Some(vmid));
            request.delete.contains(&one.key)
                && volume.is_some_and(|volume| {
                    held.has(&privileges::storage_path(volume.storage()), DatastoreAllocate)
                })
        });
    }
    let skip_lock = request.skip_lock;
    let mut response = configure::set_config(guests, vmid, request, abandoned).await?;
    while !detached.is_empty() {
        let loaded = guests.load_latest_config(vmid).await?;
        let is_released =
            |one: &Reference| one.is_unused() && detached.iter().any(|old| old.text == one.text);
        let keys: Vec<String> =
            references::active(&loaded.config).into_iter().filter(is_released).map(|one| one.key).collect();
        if !keys.is_empty() {
            let digest = loaded.digest();
            match Box::pin(change::set_config(guests, vmid, &[], &keys, &digest, Caller::user(skip_lock)))
                .await
            {
                // Another change came first, so the keys may name other volumes now.
                Err(Error::DigestMismatch(_)) if !abandoned.is_cancelled() => continue,
                update => response.digest = update?.digest,
            }
        }
        detached.clear();
    }
    Ok(response)
}
