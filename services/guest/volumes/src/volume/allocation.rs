//! New volumes. An operation reserves a name before the volume is created, and no other gets that name while its record exists.

use std::collections::BTreeSet;

use engine_core::Record;
use quorate_formats::{
    guest::{VolumeId, references, volume::Format},
    storage::StorageKind,
};
use quorate_proto::guest::v1::Volume;
use quorate_storage::{Error as PluginError, Name, Plugin, Usage};
use quorate_types::{GuestKind, Vmid};

use super::{describe, removal::file_of, reserve};
use crate::{Error, OnlineStorage, Operation, Volumes};

/// Unit of the size of a disk.
const SECTOR: u64 = 512;

impl Volumes {
    /// Creates a volume that no operation owns, with the guest's next free name if `name` is empty. This needs no quorum.
    pub async fn allocate(
        &self,
        storage: &str,
        vmid: Vmid,
        bytes: u64,
        format: Option<Format>,
        name: &str,
    ) -> Result<Volume, Error> {
        if name.is_empty() {
            let operation = self.journal.begin(vmid);
            operation.keep_local();
            let (volume, _) = self.allocate_in(&operation, storage, bytes, format).await?;
            let described = self.volume(&volume).await?;
            return operation.save(Record::default()).await.map(|()| described);
        }
        check_size(bytes)?;
        let volume: VolumeId = format!("{storage}:{name}").parse()?;
        if volume.owner() != Some(vmid)
            || volume.base().is_some()
            || format.is_some_and(|format| format != volume.format())
        {
            let reason = "the volume name does not match the VMID or the format".to_owned();
            return Err(Error::InvalidField { field: "name", reason });
        }
        let online = self.storages.storage(storage).await?;
        let (volume, usage) = self.create(&online, Name::Exact(volume), bytes).await?;
        Ok(describe(&online, &volume, usage))
    }

    /// Creates a volume that `operation` owns. Returns it with its size, which the storage may have rounded up.
    pub async fn allocate_in(
        &self,
        operation: &Operation,
        storage: &str,
        bytes: u64,
        format: Option<Format>,
    ) -> Result<(VolumeId, u64), Error> {
        check_size(bytes)?;
        let (online, vmid) = (self.storages.storage(storage).await?, operation.vmid());
        let formats = match format {
            None if online.entry.capabilities().has_files => vec![Format::Raw, Format::Qcow2],
            format => vec![format.unwrap_or(Format::Raw)],
        };
        let create = |taken| self.create(&online, Name::Next { vmid, format, taken }, bytes);
        let (volume, usage) = self.create_reserved(operation, &online, formats, create).await?;
        Ok((volume, usage.virtual_bytes))
    }

    /// Overwrites what a new volume holds of deleted ones. Every volume needs this that no copy fills before a guest can read it.
    pub async fn erase_new(&self, volume: &VolumeId) -> Result<(), Error> {
        self.storages.with_plugin(volume, |plugin, volume| plugin.erase_new(volume)).await
    }

    /// Like [`Self::erase_new`], for a volume that no operation owns. It is deleted if that fails.
    pub async fn erase_or_free(&self, volume: &VolumeId) -> Result<(), Error> {
        let erase = |plugin: &dyn Plugin, volume: &VolumeId| {
            plugin.erase_new(volume).inspect_err(|_| drop(plugin.free(volume)))
        };
        self.storages.with_plugin(volume, erase).await
    }

    /// Creates a linked clone of a base image, which `operation` owns.
    pub async fn link(&self, operation: &Operation, base: &VolumeId) -> Result<VolumeId, Error> {
        let (storage, base, vmid) =
            (self.storages.storage(base.storage()).await?, base.clone(), operation.vmid());
        let format = if storage.entry.capabilities().has_files { Format::Qcow2 } else { base.format() };
        let link = |taken| {
            storage.call_or_undo(
                move |plugin| plugin.link(&base, vmid, &taken).map(|volume| (volume, ())),
                |plugin, (volume, ())| plugin.free(&volume).map(drop),
            )
        };
        let (volume, ()) = self.create_reserved(operation, &storage, vec![format], link).await?;
        tracing::info!(%volume, "linked clone created");
        Ok(volume)
    }

    /// Rejects the name of a missing volume that an operation is about to create or delete.
    pub async fn check_not_reserved(&self, volume: &VolumeId) -> Result<(), Error> {
        if let Some(operation) = self.reserving_operation(volume).await?
            && self.volume(volume).await.is_err()
        {
            let reason = format!("{operation} has reserved its name; choose another");
            return Err(Error::VolumeFailed { volume: volume.to_string(), reason });
        }
        Ok(())
    }

    /// Rejects a new reference to a volume that an operation is filling or has yet to delete, or to a replica.
    pub async fn check_attachable(&self, volume: &VolumeId) -> Result<(), Error> {
        self.check_not_replica(volume, false).await?;
        let Some(operation) = self.reserving_operation(volume).await? else { return Ok(()) };
        let reason = format!("{operation} is creating or deleting it; use another volume");
        Err(Error::VolumeFailed { volume: volume.to_string(), reason })
    }

    /// Describes the operation whose record lists a volume of this node, under any storage ID.
    async fn reserving_operation(&self, volume: &VolumeId) -> Result<Option<String>, Error> {
        let entries = self.journal.entries(volume.owner()).await?;
        if entries.is_empty() {
            return Ok(None);
        }
        let storages = self.storages.storage_config().await?;
        let file = file_of(&storages, volume);
        let is_shared = |one: &VolumeId| storages.get(one.storage()).is_some_and(|entry| entry.is_shared());
        for crate::Entry { id, record, .. } in entries {
            for listed in &record.volumes {
                if record.node != self.node.name && !is_shared(listed) && !is_shared(volume) {
                    continue;
                }
                let is_same = listed == volume || (file.is_some() && file_of(&storages, listed) == file);
                if is_same || self.is_alias(&storages, volume, listed).await? == Some(true) {
                    return Ok(Some(format!("operation {id} on node {}", record.node)));
                }
            }
        }
        Ok(None)
    }

    async fn create(
        &self,
        storage: &OnlineStorage,
        name: Name,
        bytes: u64,
    ) -> Result<(VolumeId, Usage), Error> {
        let preallocation = storage.entry.settings.get("preallocation").map(String::as_str);
        if storage.entry.capabilities().has_files && matches!(preallocation, Some("falloc" | "full")) {
            reserve::check(self, &storage.entry.name, "the preallocated volume", bytes).await?;
        }
        let _creation = self.creations.begin();
        let create = move |plugin: &dyn Plugin| {
            let volume = plugin.allocate(&name, bytes)?;
            let usage = plugin.describe(&volume).inspect_err(|_| drop(plugin.free(&volume)))?;
            Ok((volume, usage))
        };
        let (volume, usage) =
            storage.call_or_undo(create, |plugin, (volume, _)| plugin.free(&volume).map(drop)).await?;
        tracing::info!(%volume, bytes, "volume allocated");
        // LVM activates what it creates.
        self.active.note(&volume, None).await;
        Ok((volume, usage))
    }

    /// Runs `create`, which gives a volume the guest's first name that is not among its argument. The plugin chooses the format,
    /// so the name is reserved in each of the `formats`.
    async fn create_reserved<T, F: Future<Output = Result<(VolumeId, T), Error>>>(
        &self,
        operation: &Operation,
        storage: &OnlineStorage,
        formats: Vec<Format>,
        create: impl FnOnce(BTreeSet<String>) -> F,
    ) -> Result<(VolumeId, T), Error> {
        let (vmid, entry) = (operation.vmid(), storage.entry.clone());
        let queue = self.allocations.lock().entry(vmid).or_default().clone();
        let turn = queue.lock().await;
        let mut taken = BTreeSet::new();
        // On any storage, as two can have the same directory.
        for other in self.journal.entries(Some(vmid)).await?.iter().filter(|other| other.id != operation.id())
        {
            taken.extend(other.record.volumes.iter().map(|volume| volume.file_name().to_owned()));
        }
        taken.extend(self.referenced_names(vmid, &entry.name).await?);
        let predict = move |plugin: &dyn Plugin| -> Result<(Vec<VolumeId>, _), PluginError> {
            taken.extend(plugin.list(Some(vmid))?.iter().map(|volume| volume.file_name().to_owned()));
            let infix = format!("-{vmid}-disk-");
            let used: BTreeSet<usize> = taken
                .iter()
                .filter_map(|name| name.split_once(infix.as_str())?.1.split('.').next()?.parse().ok())
                .collect();
            let number = (0..used.len()).find(|number| !used.contains(number)).unwrap_or(used.len());
            let next = formats
                .iter()
                .filter_map(|format| entry.volume_id(vmid, &format!("disk-{number}"), *format).ok());
            // With `tagged_only`, a volume can exist without being listed.
            Ok((
                next.filter(|volume| matches!(plugin.describe(volume), Err(PluginError::Missing(_))))
                    .collect(),
                taken,
            ))
        };
        let (predicted, taken) = storage.call(predict).await?;
        operation.reserve(&predicted).await?;
        drop(turn);
        let created = create(taken).await;
        let actual = created.as_ref().ok().map(|(volume, _)| volume.without_base());
        predicted.iter().filter(|one| actual.as_ref() != Some(one)).for_each(|one| operation.unreserve(one));
        if actual.as_ref().is_some_and(|volume| predicted.contains(volume)) {
            return created;
        }
        // Another program may have taken the predicted name, which must therefore leave the record at once.
        let corrected = operation.reserve(actual.as_slice()).await;
        created.and_then(|created| corrected.map(|()| created))
    }

    /// File names on a storage that a guest of this node refers to. One whose file was lost is not reused: the old
    /// line would then point at the new disk.
    async fn referenced_names(&self, vmid: Vmid, storage: &str) -> Result<BTreeSet<String>, Error> {
        // Pools of one name in two Ceph clusters count as one place, where a namesake would prevent a deletion.
        let storages = self.storages.storage_config().await?;
        let is_rbd = |name: &str| storages.get(name).is_some_and(|entry| entry.kind() == StorageKind::Rbd);
        let shares_names = |other: &str| other == storage || is_rbd(storage) && is_rbd(other);
        let mut found = BTreeSet::new();
        for kind in GuestKind::ALL {
            let Some(file) = self.node.store.get(&self.node.config_path(kind, vmid)).await? else { continue };
            let references = references::in_file(&file.content);
            let volumes = references.iter().filter_map(|reference| reference.volume());
            let volumes = volumes.filter(|volume| shares_names(volume.storage()));
            found.extend(volumes.map(|volume| volume.file_name().to_owned()));
        }
        Ok(found)
    }
}

fn check_size(bytes: u64) -> Result<(), Error> {
    if bytes == 0 || !bytes.is_multiple_of(SECTOR) {
        let reason = "expected a positive multiple of 512".to_owned();
        return Err(Error::InvalidField { field: "virtual_bytes", reason });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::testing::{FakeStore, volumes};

    #[tokio::test]
    async fn a_volume_that_is_being_freed_is_reserved_under_each_storage_id() {
        let configd = FakeStore::default();
        configd.put(
            "storage.cfg",
            "dir: a\n\tpath /srv/a\n\ndir: also-a\n\tpath /srv/a/\n\ndir: b\n\tpath /srv/b\n\n\
             zfspool: tank\n\tpool tank\n\nzfspool: also-tank\n\tpool tank\n\nzfspool: fast\n\tpool fast\n\n\
             nfs: nas\n\tserver nas1\n\texport /vms\n\nnfs: also-nas\n\tserver nas1\n\texport /vms\n\n\
             dir: on-nas\n\tpath /mnt/pve/nas\n\nnfs: spare\n\tserver nas2\n\texport /vms\n",
        );
        let (_root, volumes) = volumes("hp1", &configd, Weak::new());
        for (freed, alias, other, name) in [
            ("a", "also-a", "b", "100/vm-100-disk-0.raw"),
            ("tank", "also-tank", "fast", "vm-100-disk-0"),
            ("nas", "also-nas", "spare", "100/vm-100-disk-0.raw"),
            ("on-nas", "also-nas", "spare", "100/vm-100-disk-0.raw"),
        ] {
            let on = |storage: &str| format!("{storage}:{name}").parse::<VolumeId>().unwrap();
            let free = volumes.journal.begin_deletion(&on(freed)).await.unwrap().unwrap();
            let error = volumes.check_attachable(&on(alias)).await.unwrap_err().to_string();
            assert!(error.contains("is creating or deleting it"), "{alias}: {error}");
            volumes.check_attachable(&on(other)).await.unwrap();

            free.save(Record::default()).await.unwrap();
            volumes.check_attachable(&on(alias)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_new_rbd_image_is_no_namesake_of_the_guests_images_in_other_pools() {
        let configd = FakeStore::default();
        configd.put("storage.cfg", "rbd: old\n\tdisable\n\nrbd: new\n\tdisable\n\nlvm: san\n\tdisable\n");
        configd.put("nodes/hp1/qemu-server/100.conf", "scsi0: old:vm-100-disk-0\nscsi1: san:vm-100-disk-1\n");
        let (_root, volumes) = volumes("hp1", &configd, Weak::new());
        for (storage, taken) in [("new", "vm-100-disk-0"), ("san", "vm-100-disk-1")] {
            let names = volumes.referenced_names(Vmid::try_from(100).unwrap(), storage).await.unwrap();
            assert_eq!(names, BTreeSet::from([taken.to_owned()]));
        }
    }
}
