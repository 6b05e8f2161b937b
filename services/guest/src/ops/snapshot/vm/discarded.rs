//! The snapshots of a VM or container that a restore overwrites.
//!
//! A volume that the restore keeps would keep its native snapshots too, where they block their names, a migration and
//! `qm template`. The restore therefore commits their deletion with its result. Snapshots that the guest did not list stay.

use std::sync::Arc;

use engine_core::{SNAPSHOT_STATE, Snapshot};
use guestd_volumes::has_native_snapshots;
use quorate_client::{Priority, Transaction};
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        references::{self, Reference},
    },
    storage::StorageConfig,
};

use super::memory;
use crate::{
    engine::{self, GuestLock, Reservation},
    error::Error,
    registry::Guests,
};

/// The most deletions that fit into the restore's transaction. Further snapshots stay listed as incomplete.
const DELETIONS_MAX: usize = Transaction::MAX_OPERATIONS - 16;

/// The references of an overwritten VM, without the volumes of saved memory, which are deleted with their snapshots.
pub(crate) fn without_saved_memory(old: &VmConfig) -> Vec<Reference> {
    let saved: Vec<VolumeId> =
        old.snapshots().filter_map(|(_, section)| memory::volume_of(&section)).collect();
    let mut all = references::all(old);
    all.retain(|one| one.key != "vmstate" || one.volume().is_none_or(|volume| !saved.contains(volume)));
    all
}

/// Commits a restore, and deletes what the old guest's snapshots hold outside the `replaced` volumes.
pub(crate) async fn commit_restore(
    guests: &Arc<Guests>,
    reservation: Reservation<'_>,
    mut config: VmConfig,
    replaced: &[VolumeId],
) -> Result<(), Error> {
    let vmid = reservation.vmid;
    let sections = match &reservation.old {
        Some(old) => remains(old, replaced, &guests.storages.storage_config().await?),
        None => Vec::new(),
    };
    for (name, section) in &sections {
        config.set_snapshot(name, section);
    }
    let (mut deletions, mut transaction) = (Vec::new(), Transaction::default());
    for (name, section) in sections.into_iter().take(DELETIONS_MAX) {
        let operation = guests.volumes.journal.begin(vmid);
        let saved = memory::volume_of(&section).filter(|volume| volume.owner() == Some(vmid));
        let mut record = operation.record().committed(&config, saved.as_slice());
        record.snapshot = Some(Snapshot { name: name.clone(), force: false });
        operation.stage(&record, &mut transaction).await?;
        deletions.push((name, operation, record));
    }
    reservation.commit_with(&config, replaced, transaction).await?;
    for (name, operation, record) in deletions {
        operation.confirm(record)?;
        let message = format!("guest {vmid}: deleting snapshot '{name}' of the overwritten guest");
        guests.cluster_log(Priority::Info, message).await;
        engine::settle(guests, &operation, GuestLock::Take).await;
    }
    Ok(())
}

/// The snapshots that outlive the `replaced` volumes, as incomplete sections with only the lines that their deletion needs.
fn remains(old: &VmConfig, replaced: &[VolumeId], storages: &StorageConfig) -> Vec<(String, VmConfig)> {
    let stays = |volume: &VolumeId| {
        has_native_snapshots(storages, volume)
            && replaced.iter().all(|other| other.without_base() != volume.without_base())
    };
    let mut found = Vec::new();
    for (name, section) in old.snapshots() {
        let mut lines = references::active(&section);
        lines.retain(|one| match one.key.as_str() {
            "vmstate" => memory::volume_of(&section).is_some(),
            _ => one.is_attached() && !one.is_read_only && one.volume().is_some_and(stays),
        });
        if lines.is_empty() {
            continue;
        }
        let mut rest = VmConfig::default();
        for Reference { key, .. } in &lines {
            rest.set(key, section.get(key).unwrap_or_default());
        }
        rest.set(SNAPSHOT_STATE, "delete");
        found.push((name.to_owned(), rest));
    }
    found
}

#[cfg(test)]
mod tests {
    use quorate_types::{GuestKind, Vmid};

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[test]
    fn only_native_snapshots_of_kept_volumes_and_saved_memory_remain() {
        let storages = StorageConfig::parse(b"lvmthin: thin\n\tvgname pve\n\tthinpool data\n").unwrap();
        let text = "scsi0: thin:vm-100-disk-0\n\n\
            [replaced]\nscsi0: thin:vm-100-disk-0\nunused0: thin:vm-100-disk-1\n\n\
            [kept]\nscsi0: thin:vm-100-disk-0\nscsi1: thin:vm-100-disk-1,backup=0\nscsi2: thin:vm-100-disk-2,ro=1\n\n\
            [file]\nscsi0: local:100/vm-100-disk-0.qcow2\nvmstate: local:100/vm-100-disk-0.qcow2\n\n\
            [live]\nscsi0: thin:vm-100-disk-0\nvmstate: thin:vm-100-memory-live\n";
        let old = VmConfig::parse(text.as_bytes()).unwrap();

        let found = remains(&old, &["thin:vm-100-disk-0".parse().unwrap()], &storages);
        let found: Vec<String> = found.iter().map(|(name, section)| format!("[{name}]\n{section}")).collect();
        assert_eq!(
            found,
            [
                "[kept]\nscsi1: thin:vm-100-disk-1,backup=0\nsnapstate: delete\n",
                "[live]\nsnapstate: delete\nvmstate: thin:vm-100-memory-live\n",
            ]
        );
        let labels: Vec<String> = without_saved_memory(&old).iter().map(Reference::label).collect();
        let saved: Vec<&str> =
            labels.iter().map(String::as_str).filter(|one| one.ends_with("vmstate")).collect();
        assert_eq!(saved, ["file.vmstate"]);
    }

    #[tokio::test]
    async fn a_restore_deletes_each_snapshot_that_remains() {
        let (configd, path) = (FakeStore::default(), "nodes/hp1/qemu-server/100.conf");
        let (_root, guests) = guests("hp1", &configd);
        configd.put(
            path,
            "memory: 16\n\n[a]\nvmstate: gone:vm-100-memory-a\n\n[b]\nvmstate: gone:vm-100-memory-b\n",
        );
        let operation = guests.volumes.journal.begin(Vmid::try_from(100).unwrap());
        let reservation = Reservation::new(&guests, &operation, GuestKind::Vm, true, "").await.unwrap();

        let config = VmConfig::parse(b"memory: 32\n").unwrap();
        commit_restore(&guests, reservation, config, &[]).await.unwrap();
        assert_eq!(configd.text(path).unwrap(), "memory: 32\n");
        assert!(guests.volumes.journal.entries(None).await.unwrap().is_empty());
        // The storage is not configured, so the log shows which volumes the engine has tried to delete.
        for volume in ["gone:vm-100-memory-a", "gone:vm-100-memory-b"] {
            assert!(configd.log().iter().any(|line| line.message.contains(volume)), "{volume}");
        }
    }
}
