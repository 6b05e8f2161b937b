//! The writes through which an operation comes to own a guest's config lock or a snapshot, and through which it loses them.

use engine_core::{Record, SNAPSHOT_STATE, Snapshot};
use quorate_client::Transaction;
use quorate_formats::guest::{VmConfig, keys::KeyError};

use super::Operation;
use crate::{Error, LoadedConfig, Registry, WriteAccess};

/// Sets a config lock, and updates `loaded`. Version 0 stands for a free VMID. `also` adds to the record.
pub async fn lock(
    registry: &Registry,
    access: &WriteAccess,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    name: &str,
    also: impl FnOnce(&mut Record),
) -> Result<(), Error> {
    let mut next = Record { lock: Some(name.to_owned()), is_new: loaded.version == 0, ..operation.record() };
    also(&mut next);
    loaded.config.set("lock", name);
    acquire(registry, access, operation, loaded, next, Record::without_lock).await
}

/// Stores a configuration from which the operator has removed the lock, which its operation thereby loses.
pub async fn unlock(registry: &Registry, access: &WriteAccess, loaded: &LoadedConfig) -> Result<(), Error> {
    let (vmid, mut revocations) = (loaded.vmid, Transaction::default());
    for other in registry.volumes.journal.entries(Some(vmid)).await? {
        other.replace(&other.record.clone().without_lock(), &mut revocations)?;
    }
    registry.store_config(access.save(loaded).with(revocations)).await
}

/// Lists a snapshot as incomplete, and updates `loaded`. Unless a commit completes the section, the snapshot is then deleted.
pub async fn mark_snapshot(
    registry: &Registry,
    access: &WriteAccess,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    (snapshot, mut section, state): (Snapshot, VmConfig, &str),
    next: Record,
) -> Result<(), Error> {
    section.set(SNAPSHOT_STATE, state);
    let name = snapshot.name.clone();
    loaded.config.set_snapshot(&name, &section);
    let next = Record { snapshot: Some(snapshot), ..next };
    acquire(registry, access, operation, loaded, next, |other| other.without_snapshot(&name)).await
}

/// Fails while the VM has a device of an `affected` key that is still pending: a backup would omit it, and a revert would
/// make an open volume unused. `hotplug` affects all keys, because it could cancel their completion.
pub fn check_settled(
    registry: &Registry,
    LoadedConfig { vmid, config, .. }: &LoadedConfig,
    affected: impl Fn(&str) -> bool,
) -> Result<(), KeyError> {
    for (key, plugged) in registry.vm(*vmid).into_iter().flat_map(|vm| vm.run_state().unfinished_changes) {
        if plugged.is_some()
            && config.pending().get(&key).is_some()
            && (affected(&key) || affected("hotplug"))
        {
            let reason = "its interrupted hot plug is being completed; retry when its storage or bridge is available, or stop the VM";
            return Err(KeyError::new(&key, reason));
        }
    }
    Ok(())
}

/// Stores `loaded` with `next`, and takes from the guest's other records what `next` now owns.
async fn acquire(
    registry: &Registry,
    access: &WriteAccess,
    operation: &Operation,
    loaded: &mut LoadedConfig,
    next: Record,
    revoke: impl Fn(Record) -> Record,
) -> Result<(), Error> {
    let (vmid, mut revocations) = (loaded.vmid, Transaction::default());
    check_settled(registry, loaded, |_| true)?;
    let entries = registry.volumes.journal.entries(Some(vmid)).await?;
    for other in entries.iter().filter(|other| other.id != operation.id()) {
        let revoked = revoke(other.record.clone());
        // No transaction can take over a mirror, or change a record on this node's disk.
        if other.record.mirror && other.record.node == registry.node
            || other.version.is_none() && revoked.lock != other.record.lock
        {
            return Err(Error::TaskRunning(vmid.get()));
        }
        other.replace(&revoked, &mut revocations)?;
    }
    registry.store_config(access.save(loaded).with(revocations).recording(operation, next)).await?;
    *loaded = registry.load_config(vmid).await?;
    Ok(())
}
