//! Migration records in the config store.

use quorate_client::{ConfigStore, File, Transaction};
use quorate_formats::migration::{Record, State};
use quorate_proto::config::v1::{
    EntryKind,
    transact_operation::{Operation, Rename},
};

use crate::error::{Error, Result};

const DIRECTORY: &str = "migrations";
/// Records of committed migrations whose source went down before it deleted its disks.
const ARCHIVE: &str = "migrations/left";

/// A record and the last known version of its file. All writes are conditional, so that a delayed one can neither recreate
/// a deleted record nor overwrite that of the guest's next migration.
#[derive(Debug, Clone)]
pub(crate) struct StoredRecord {
    pub(crate) record: Record,
    version: Option<u64>,
}

impl StoredRecord {
    /// Wraps a record that was read from the store.
    pub(crate) fn existing(record: Record) -> Self {
        Self { record, version: None }
    }

    /// Creates the record; fails if the guest already has one.
    pub(crate) async fn create(store: &ConfigStore, record: Record) -> Result<Self> {
        match store.create(&Record::path(record.vmid), record.encode()).await {
            Ok(version) => Ok(Self { record, version: Some(version) }),
            Err(error) if error.is_conflict() => Err(Error::AlreadyRunning(record.vmid)),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the current content of the record.
    pub(crate) async fn write(&mut self, store: &ConfigStore) -> Result<()> {
        let path = Record::path(self.record.vmid);
        if let Some(version) = self.version.take() {
            match store.compare_and_swap(&path, self.record.encode(), version).await {
                Ok(version) => {
                    self.version = Some(version);
                    return Ok(());
                }
                // An earlier write was applied, but its response was lost, or the record was deleted.
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let version = self.current_version(store).await?.ok_or(Error::RecordDeleted)?;
        self.version = Some(store.compare_and_swap(&path, self.record.encode(), version).await?);
        Ok(())
    }

    /// Deletes the record, archived or not. Idempotent.
    pub(crate) async fn delete(&self, store: &ConfigStore) -> Result<()> {
        match self.current_version(store).await? {
            Some(version) => store.delete(&Record::path(self.record.vmid), Some(version)).await?,
            None => delete_archived(store, &self.record.id).await?,
        };
        Ok(())
    }

    /// Moves the record to the archive, where it does not block the guest's next migration. When the source returns, it
    /// finds there which disks to delete.
    pub(crate) async fn archive(&self, store: &ConfigStore) -> Result<()> {
        let Some(version) = self.current_version(store).await? else { return Ok(()) };
        store.create_dir_all(ARCHIVE).await?;
        let rename = Operation::Rename(Rename {
            from: Record::path(self.record.vmid),
            to: archive_path(&self.record.id),
            expected_version: Some(version),
            no_replace: false,
        });
        store.transact(Transaction::from(vec![rename])).await?;
        Ok(())
    }

    /// The file's version, read linearizably; `None` unless the file belongs to this migration.
    async fn current_version(&self, store: &ConfigStore) -> Result<Option<u64>> {
        let Some(file) = store.get_linearizable(&Record::path(self.record.vmid)).await? else {
            return Ok(None);
        };
        let record = Record::of_guest(self.record.vmid, &file.content)?;
        Ok(record.filter(|record| record.id == self.record.id).map(|_| file.version))
    }
}

/// A guest's record in the local replica; `None` if it is missing or corrupt.
pub(crate) async fn get(store: &ConfigStore, vmid: u32) -> Result<Option<Record>> {
    parse(vmid, store.get(&Record::path(vmid)).await?)
}

/// Like [`get`], but never stale. Needs quorum.
pub(crate) async fn get_linearizable(store: &ConfigStore, vmid: u32) -> Result<Option<Record>> {
    parse(vmid, store.get_linearizable(&Record::path(vmid)).await?)
}

fn parse(vmid: u32, file: Option<File>) -> Result<Option<Record>> {
    let Some(file) = file else { return Ok(None) };
    Ok(Record::of_guest(vmid, &file.content)?)
}

fn archive_path(id: &str) -> String {
    format!("{ARCHIVE}/{id}.json")
}

/// Whether a migration has committed, read linearizably.
pub(crate) async fn is_committed(store: &ConfigStore, vmid: u32, id: &str) -> Result<bool> {
    if let Some(record) = get_linearizable(store, vmid).await?.filter(|record| record.id == id) {
        return Ok(record.state == State::Committed);
    }
    Ok(store.get_linearizable(&archive_path(id)).await?.is_some())
}

/// Deletes an archived record; returns whether it existed.
pub(crate) async fn delete_archived(store: &ConfigStore, id: &str) -> Result<bool> {
    Ok(store.delete(&archive_path(id), None).await?)
}

/// Whether the local replica has a record, archived or not.
pub(crate) async fn any_exists(store: &ConfigStore) -> Result<bool> {
    Ok(store.list_recursive(DIRECTORY).await?.iter().any(|entry| entry.kind() != EntryKind::Directory))
}

/// All records in the local replica, except archived ones.
pub(crate) async fn list(store: &ConfigStore) -> Result<Vec<Record>> {
    list_directory(store, DIRECTORY).await
}

/// All archived records in the local replica.
pub(crate) async fn list_archived(store: &ConfigStore) -> Result<Vec<Record>> {
    list_directory(store, ARCHIVE).await
}

async fn list_directory(store: &ConfigStore, directory: &str) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for entry in store.list(directory).await? {
        if entry.kind() == EntryKind::Directory {
            continue;
        }
        // It may have been deleted since the listing.
        let Some(file) = store.get(&entry.path).await? else { continue };
        match Record::parse(&file.content) {
            Ok(record) => records.push(record),
            Err(error) => tracing::warn!(path = entry.path, %error, "ignoring an invalid migration record"),
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;
    use quorate_daemon::Root;

    use super::*;

    fn record(id: &str, state: &str) -> Record {
        let text = format!(
            r#"{{"id":"{id}","vmid":100,"source":"hp1","target":"hp2","state":"{state}","online":true,"started":1}}"#
        );
        Record::parse(text.as_bytes()).unwrap()
    }

    #[tokio::test]
    async fn a_finished_migration_cannot_touch_the_record_of_the_next_one() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let _server = FakeStore::default().serve(&root).drop_guard();
        let store = ConfigStore::local(&root);
        assert!(!any_exists(&store).await.unwrap());
        let mut first = StoredRecord::create(&store, record("m1", "committed")).await.unwrap();
        let next = record("m2", "preparing");
        assert!(matches!(StoredRecord::create(&store, next.clone()).await, Err(Error::AlreadyRunning(100))));

        first.archive(&store).await.unwrap();
        assert!(any_exists(&store).await.unwrap());
        assert!(matches!(first.clone().write(&store).await, Err(Error::RecordDeleted)));
        StoredRecord::create(&store, next.clone()).await.unwrap();

        assert!(is_committed(&store, 100, "m1").await.unwrap());
        assert!(matches!(first.write(&store).await, Err(Error::RecordDeleted)));
        first.delete(&store).await.unwrap();
        assert_eq!(list(&store).await.unwrap(), [next]);
        assert_eq!(list_archived(&store).await.unwrap(), []);
    }
}
