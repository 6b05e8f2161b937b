//! Snapshots that the storage takes: LVM-thin, ZFS and RBD.
//!
//! Each volume gets its snapshot by a command of its own. The section is therefore written first, with `snapstate: prepare`:
//! what a crash leaves is listed, cannot be rolled back to, and is deleted by the engine. A rollback also takes
//! a command per volume, and that of RBD is not atomic, so the guest has a config lock until all have succeeded.

use std::collections::BTreeSet;

use engine_core::{SNAPSHOT_STATE, Snapshot};
use guestd_registry::engine::Operation;
use guestd_volumes::has_native_snapshots;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Reference, Section},
};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;

use super::vm::memory;
use crate::{
    admit::Admitted,
    error::{Error, VolumeError},
    guests::Guests,
};

/// Rejects a snapshot whose creation or deletion was interrupted.
pub(crate) fn check_complete(name: &str, snapshot: &VmConfig) -> Result<(), Error> {
    let reason =
        format!("snapshot '{name}' is incomplete, as its creation or deletion was interrupted; delete it");
    snapshot.get(SNAPSHOT_STATE).map_or(Ok(()), |_| Err(Error::invalid("name", reason)))
}

/// Like [`guestd_volumes::Storages::has_native_snapshot`], but fails if the storage does not allow a rollback to it.
pub(crate) async fn check_native_rollback(
    guests: &Guests,
    volume: &VolumeId,
    name: &str,
) -> Result<bool, Error> {
    if !guests.storages.has_native_snapshot(volume, name).await? {
        return Ok(false);
    }
    let name = name.to_owned();
    guests.storages.with_plugin(volume, move |plugin, volume| plugin.check_rollback(volume, &name)).await?;
    Ok(true)
}

/// Stores a snapshot as incomplete. `volumes` are about to get native ones.
pub(crate) async fn prepare_snapshot(
    guest: &mut Admitted<'_>,
    operation: &Operation,
    (name, snapshot): (&str, &VmConfig),
    volumes: &[VolumeId],
) -> Result<(), Error> {
    for volume in volumes {
        // It is not ours to delete after a failure.
        if guest.guests().storages.has_native_snapshot(volume, name).await? {
            let reason = format!(
                "its storage already has a snapshot '{name}' of it; choose another name, or delete it as root with 'delsnapshot --force'"
            );
            return Err(VolumeError::VolumeFailed { volume: volume.to_string(), reason }.into());
        }
    }
    let mut next = operation.record();
    next.reserve(memory::volume_of(snapshot).as_slice());
    let owned = Snapshot { name: name.to_owned(), force: false };
    guest.mark_snapshot(operation, (owned, snapshot.clone(), "prepare"), next).await
}

/// Deletes a snapshot from its volumes that have a native one, attached or not. A dry run only reaches their storages.
///
/// It stays, with a warning, in a volume that another guest has in a snapshot of the same name.
pub(crate) async fn delete_native_snapshots(
    guests: &Guests,
    vmid: Vmid,
    name: &str,
    snapshot: &VmConfig,
    is_dry_run: bool,
) -> Result<(), Error> {
    for reference in references::active(snapshot).iter().filter(|one| one.is_attached() && !one.is_read_only)
    {
        let Some(volume) = reference.volume() else { continue };
        if has_native_snapshots(&guests.storages.storage_config().await?, volume)
            && let Err(error) = guests.volumes.volume_users().await?.check_snapshot(volume, vmid, name)
        {
            if !is_dry_run {
                let message = format!("guest {vmid}: snapshot '{name}' stays in {volume}: {}", chain(&error));
                guests.cluster_log(Priority::Warning, message).await;
            }
            continue;
        }
        let deleted = match guests.storages.has_native_snapshot(volume, name).await {
            Ok(true) if !is_dry_run => {
                guests.storages.snapshot_volume(volume, SnapshotAction::Delete, name).await
            }
            Ok(_) | Err(VolumeError::VolumeUnknown(_)) => Ok(()),
            Err(error) => Err(error),
        };
        deleted.map_err(Error::about_key(&reference.key))?;
    }
    Ok(())
}

/// A warning for each native snapshot that outlives its section, because a restore keeps these volumes.
pub(crate) async fn describe_unlisted(guests: &Guests, kept: &[Reference]) -> Result<Vec<String>, Error> {
    let storages = guests.storages.storage_config().await?;
    let describe = |one: &Reference| {
        let Section::Named(name) = &one.section else { return None };
        guestd_volumes::check_snapshot_name(name).ok()?;
        let volume = one.volume().filter(|volume| has_native_snapshots(&storages, volume))?;
        Some(format!(
            "snapshot '{name}' stays on {volume}, unlisted; root can delete it with 'delsnapshot --force'"
        ))
    };
    let was_attached = |one: &Reference| Reference { section: Section::Current, ..one.clone() }.is_attached();
    Ok(kept.iter().filter(|one| was_attached(one) && !one.is_read_only).filter_map(describe).collect())
}

/// Deletes a snapshot that has no section from the guest's own volumes. Returns whether one of them had it.
pub(super) async fn delete_unlisted(guest: &Admitted<'_>, name: &str) -> Result<bool, Error> {
    let (guests, vmid) = (guest.guests(), guest.vmid());
    // Such as the snapshot that linked clones are based on.
    if guestd_volumes::check_snapshot_name(name).is_err() {
        return Ok(false);
    }
    let (users, mut found) = (guests.volumes.volume_users().await?, BTreeSet::new());
    for reference in references::all(&guest.config) {
        if let Some(volume) = reference.volume()
            && reference.owner() == Some(vmid)
            && !reference.is_cloudinit()
            && guests.storages.has_native_snapshot(volume, name).await?
        {
            users.check_snapshot(volume, vmid, name)?;
            found.insert(volume.without_base());
        }
    }
    for volume in &found {
        guests.storages.snapshot_volume(volume, SnapshotAction::Delete, name).await?;
        let message = format!("guest {vmid}: deleted an unlisted snapshot '{name}' from {volume}");
        guests.cluster_log(Priority::Notice, message).await;
    }
    Ok(!found.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_native_snapshot_that_another_guest_lists_is_not_deleted() {
        const DISK: &str = "scsi0: thin:vm-100-disk-0\n";
        let configd = FakeStore::default();
        // Each access to the disabled storage fails.
        configd.put("storage.cfg", "lvmthin: thin\n\tvgname vg\n\tthinpool data\n\tdisable\n");
        configd.put("nodes/hp1/qemu-server/100.conf", format!("{DISK}\n[s]\n{DISK}"));
        let (_root, guests) = guests("hp1", &configd);
        let (vmid, snapshot) = (Vmid::try_from(100).unwrap(), VmConfig::parse(DISK.as_bytes()).unwrap());

        for (other, is_kept) in [("t", false), ("s", true)] {
            configd.put("nodes/hp1/qemu-server/101.conf", format!("{DISK}\n[{other}]\n{DISK}"));
            let deleted = delete_native_snapshots(&guests, vmid, "s", &snapshot, false).await;
            assert_eq!(deleted.is_ok(), is_kept, "{deleted:?}");
            let is_logged = configd.log().iter().any(|line| line.message.contains("'s' stays in thin:"));
            assert_eq!(is_logged, is_kept);
        }
    }
}
