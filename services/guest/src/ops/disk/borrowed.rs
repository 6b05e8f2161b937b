//! Volumes that a VM uses although they are named for another VMID, as those of Kubernetes' CSI driver are.
//!
//! The gateway requires `Datastore.Allocate` on the storage and `VM.Config.Disk` on that VMID.

use std::sync::Arc;

use quorate_formats::{
    access::Privilege::DatastoreAllocate,
    guest::{
        drive::Slot,
        references::{self, Reference},
    },
};
use quorate_proto::guest::v1::{SetConfigRequest, SetConfigResponse};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;

use crate::{
    checks::{access::Access, privileges},
    error::{Error, RegistryError},
    guests::Guests,
    ops::configure::{self, change},
};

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
            let change =
                SetConfigRequest { delete: keys, digest: loaded.digest(), skip_lock, ..Default::default() };
            match Box::pin(change::set_config(guests, vmid, &change)).await {
                // Another change came first, so the keys may name other volumes now.
                Err(Error::Registry(RegistryError::DigestMismatch(_))) if !abandoned.is_cancelled() => {
                    continue;
                }
                update => response.digest = update?.digest,
            }
        }
        detached.clear();
    }
    Ok(response)
}
