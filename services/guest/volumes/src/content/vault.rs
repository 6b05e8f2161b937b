//! The backups on a `restic` storage. Each request runs in a process of the backup worker.
//!
//! A guest's repository is named `qemu-VMID-IDENTITY` or `lxc-VMID-IDENTITY`. A backup has the name of an uncompressed archive, so
//! that every interface and privilege that applies to archives also applies to it. That name is one of its labels.

use std::collections::BTreeMap;

use guest_core::archive::Name;
pub use quorate_backup::operation::PROTECTED;
use quorate_backup::{
    Backup, ErrorKind, Event, Operation, Place, Secret, Target, Worker,
    operation::{Connect, Forget, List, Relabel},
};
pub use quorate_formats::storage::restic::repository_name;
use quorate_formats::{
    content::{FileId, FileType},
    storage::{StorageKind, restic},
};
use quorate_proto::guest::v1::Content;
use quorate_types::{GuestKind, Vmid};

use crate::{Error, OnlineStorage, Storages};

/// The label with a backup's name.
pub const NAME: &str = "name";
/// The label with its notes.
pub const NOTES: &str = "notes";

/// A `restic` storage that was online when it was looked up.
#[derive(Debug, Clone)]
pub struct Vault {
    /// The storage.
    pub storage: OnlineStorage,
    /// Its address and secrets.
    pub target: Target,
}

/// A backup whose name fits its repository.
#[derive(Debug, Clone)]
pub struct Stored {
    /// Its name.
    pub name: Name,
    /// The worker's description.
    pub backup: Backup,
}

impl Stored {
    fn of(backup: Backup) -> Option<Self> {
        let name: Name = backup.labels.get(NAME)?.parse().ok()?;
        backup
            .reference
            .repository
            .starts_with(&restic::repository_prefix(name.kind, name.vmid))
            .then_some(Self { name, backup })
    }

    /// Whether it must not be pruned or deleted.
    pub fn is_protected(&self) -> bool {
        self.backup.labels.contains_key(PROTECTED)
    }

    /// The name of its repository.
    pub fn repository(&self) -> &str {
        &self.backup.reference.repository
    }
}

impl Storages {
    /// The storage of this name, if it has the type `restic`. Another type is not accessed.
    pub async fn vault(&self, name: &str) -> Result<Option<Vault>, Error> {
        if self.storage_entry(name).await?.kind() != StorageKind::Restic {
            return Ok(None);
        }
        let storage = self.backup_storage(name).await?;
        let unusable = |reason: String| Error::StorageUnusable { name: name.to_owned(), reason };
        let secret = async |path: String| {
            let file = self.node.store.get(&path).await?;
            let value = file.as_ref().and_then(|file| restic::secret_value(&file.content));
            let missing =
                || unusable(format!("/etc/pve/{path} is missing; it needs the line password=SECRET"));
            value.map(|value| Secret(value.to_owned())).ok_or_else(missing)
        };
        let (root, entry) = (self.node.root.as_path(), &storage.entry);
        let place = match entry.place().map_err(unusable)? {
            restic::Place::Directory(path) => Place::Directory(root.join(path.trim_start_matches('/'))),
            _ => {
                let text = entry.required("repository").map_err(unusable)?;
                text.parse().map_err(|error: quorate_backup::Error| unusable(error.message))?
            }
        };
        let login = match entry.settings.get("username") {
            Some(user) => Some((user.clone(), secret(restic::access_secret_path(name)).await?)),
            None => None,
        };
        let (password, cache) =
            (secret(restic::password_path(name)).await?, root.join("var/cache/quorate/backup"));
        Ok(Some(Vault { storage, target: Target { place, password, login, proxy: None, cache } }))
    }
}

impl Vault {
    /// The name of the storage.
    pub fn name(&self) -> &str {
        &self.storage.entry.name
    }

    /// The volume ID of a backup.
    pub fn volume_id(&self, name: Name) -> String {
        format!("{}:backup/{name}", self.name())
    }

    /// The error for a failed request of the worker.
    pub fn failed(&self, error: quorate_backup::Error) -> Error {
        let (name, reason) = (self.name().to_owned(), error.message);
        match error.kind {
            ErrorKind::Full => Error::StorageFull { name, reason },
            _ => Error::StorageUnusable { name, reason },
        }
    }

    /// Runs a request for as long as the storage responds. Its messages go to the log of the current task.
    pub async fn request<O: Operation>(
        &self,
        operation: O,
    ) -> Result<Result<O::Output, quorate_backup::Error>, Error> {
        let report = |event| match event {
            Event::Log(line) => quorate_task::log(line),
            Event::Warning(line) => quorate_task::warn(line),
            _ => {}
        };
        self.storage.watch(Box::pin(Worker::default().run(&self.target, operation, report))).await
    }

    /// Like [`Self::request`], for a caller that does not distinguish the worker's errors.
    pub async fn run<O: Operation>(&self, operation: O) -> Result<O::Output, Error> {
        self.request(operation).await?.map_err(|error| self.failed(error))
    }

    /// Verifies the address, the login and the password, and initializes a place that is still empty.
    pub async fn connect(&self) -> Result<(), Error> {
        self.run(Connect { create: true }).await.map(drop)
    }

    /// The backups of one VMID or of all, sorted by repository and time, and the faults that may hide others.
    pub async fn survey(&self, only: Option<(GuestKind, Vmid)>) -> Result<(Vec<Stored>, Vec<String>), Error> {
        let prefix = only.map(|(kind, vmid)| restic::repository_prefix(kind, vmid)).unwrap_or_default();
        self.survey_repositories(prefix).await
    }

    /// The same for the repositories whose names begin with `prefix`.
    pub async fn survey_repositories(&self, prefix: String) -> Result<(Vec<Stored>, Vec<String>), Error> {
        let listing = match self.request(List { prefix }).await? {
            // A directory that is not shared is initialized by the first backup on each node.
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(Default::default()),
            listing => listing.map_err(|error| self.failed(error))?,
        };
        let faults = listing.faults.into_iter().map(|fault| fault.message).collect();
        Ok((listing.backups.into_iter().filter_map(Stored::of).collect(), faults))
    }

    /// The backup with this ID.
    pub async fn find(&self, id: &FileId) -> Result<Stored, Error> {
        let unknown = || Error::VolumeUnknown(id.to_string());
        let failed = |reason: String| Error::VolumeFailed { volume: id.to_string(), reason };
        let name = id.name().parse::<Name>().ok().filter(|_| id.kind() == FileType::Backup);
        let name = name.ok_or_else(unknown)?;
        let (mut found, faults) = self.survey(Some((name.kind, name.vmid))).await?;
        found.retain(|stored| stored.name == name);
        match (found.pop(), found.first()) {
            (Some(stored), None) => Ok(stored),
            (Some(_), Some(_)) => {
                Err(failed("several backups have this name; use restic to remove one".to_owned()))
            }
            (None, _) => Err(faults.into_iter().next().map_or_else(unknown, failed)),
        }
    }

    /// A backup as an entry of the storage's content.
    pub fn describe(&self, stored: &Stored) -> Content {
        let Stored { name, backup } = stored;
        Content {
            volume_id: self.volume_id(*name),
            content: "backup".to_owned(),
            format: "restic".to_owned(),
            size_bytes: backup.bytes,
            allocated_bytes: 0,
            vmid: name.vmid.get(),
            path: format!("{}/{}", self.target.place, stored.repository()),
            modified: Some(prost_types::Timestamp { seconds: backup.time, nanos: 0 }),
            notes: backup.labels.get(NOTES).cloned().unwrap_or_default(),
            protected: stored.is_protected(),
            of_earlier_guest: false,
        }
    }

    /// Changes the notes and the protection of a backup.
    pub(super) async fn update(
        &self,
        stored: Stored,
        notes: Option<String>,
        protected: Option<bool>,
    ) -> Result<(), Error> {
        let notes = notes.map(|notes| (NOTES.to_owned(), Some(notes).filter(|notes| !notes.is_empty())));
        let protected = protected.map(|protected| (PROTECTED.to_owned(), protected.then(|| "1".to_owned())));
        let labels: BTreeMap<_, _> = notes.into_iter().chain(protected).collect();
        self.run(Relabel { backup: stored.backup.reference, labels }).await.map(drop)
    }

    /// Deletes backups of one repository, and frees their space.
    pub async fn delete(&self, backups: &[&Stored]) -> Result<(), Error> {
        self.try_delete(backups).await?.map_err(|error| self.failed(error))
    }

    /// Like [`Self::delete`], with the worker's own error.
    pub async fn try_delete(&self, backups: &[&Stored]) -> Result<Result<(), quorate_backup::Error>, Error> {
        let Some(first) = backups.first() else { return Ok(Ok(())) };
        assert!(backups.iter().all(|one| one.repository() == first.repository()), "they are of one guest");
        if let Some(protected) = backups.iter().find(|one| one.is_protected()) {
            let reason = "the backup is protected; to delete it, first remove its protection".to_owned();
            return Err(Error::VolumeFailed { volume: self.volume_id(protected.name), reason });
        }
        let ids = backups.iter().map(|one| one.backup.reference.id.clone()).collect();
        self.request(Forget { repository: first.repository().to_owned(), ids, prune: true }).await
    }
}

#[cfg(test)]
mod tests {
    use quorate_backup::BackupRef;

    use super::*;

    #[test]
    fn a_repository_cannot_offer_a_backup_under_the_name_of_another_guest() {
        let is_listed = |repository: &str, name: &str| {
            let backup = Backup {
                reference: BackupRef { repository: repository.to_owned(), id: String::new() },
                snapshot: String::new(),
                time: 0,
                labels: [(NAME.to_owned(), name.to_owned())].into(),
                disks: Vec::new(),
                bytes: 0,
            };
            Stored::of(backup).is_some()
        };
        let name = "vzdump-qemu-100-2027_01_01-00_00_00.vma";
        assert!(is_listed("qemu-100-17", name));
        assert!(!is_listed("qemu-1000-17", name) && !is_listed("lxc-100-17", name));
        assert!(!is_listed("qemu-100-17", "../notes"));
    }
}
