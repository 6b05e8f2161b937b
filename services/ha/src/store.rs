//! Adapts the config store to `ha-core`: loads its [`Files`] and commits its [`Edit`]s.

use std::{collections::BTreeMap, time::Duration};

use ha_core::{Edit, File, Files, Sid};
use quorate_client::{Changes, ConfigStore, Priority, Timeouts, Transaction, Watch};
use quorate_daemon::Root;
use quorate_formats::{
    guest::lease,
    paths::{self, GuestPath},
};
use quorate_proto::config::v1::EntryKind;
use quorate_types::GuestKind;

use crate::{
    error::Result,
    unsupported,
    validation::{self, ConfigErrors},
};

/// The write deadline is shorter than a lease, which leaves time for another renewal.
const TIMEOUTS: Timeouts = Timeouts { read: Duration::from_secs(2), write: Duration::from_secs(5) };

/// The local replica of the config store.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) client: ConfigStore,
}

impl Store {
    pub(crate) fn new(root: &Root) -> Self {
        Self { client: ConfigStore::local(root).with_timeouts(TIMEOUTS) }
    }

    pub(crate) async fn read(&self, path: &str) -> Result<Option<File>> {
        let file = self.client.get(path).await?;
        Ok(file.map(|file| File { text: file.text().into(), version: file.version }))
    }

    /// The text of a file; empty if it does not exist.
    pub(crate) async fn text(&self, path: &str) -> Result<String> {
        Ok(self.client.get(path).await?.map(|file| file.text()).unwrap_or_default())
    }

    /// The version of every file below a directory, by path.
    async fn versions(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let entries = self.client.list_recursive(directory).await?.into_iter();
        let files = entries.filter(|entry| entry.kind() == EntryKind::File);
        Ok(files.map(|entry| (entry.path, entry.version)).collect())
    }

    /// Loads and validates all files that HA depends on. Files whose version is unchanged are taken from `previous`.
    pub(crate) async fn load(&self, previous: &Files, known: &ConfigErrors) -> Result<(Files, ConfigErrors)> {
        let mut versions = self.versions("ha").await?;
        let (mut files, mut errors) = (Files::default(), ConfigErrors::new());
        for path in validation::USER_EDITED {
            let Some(version) = versions.remove(path) else { continue };
            let Some(file) = self.read_cached(previous, path, version).await? else { continue };
            let file = validation::effective(&self.client, path, file, previous, known, &mut errors).await?;
            files.0.insert(path.to_owned(), file);
        }
        let guests: Vec<Sid> = files.resources().all().into_keys().collect();
        let is_managed = |config: GuestPath<'_>| {
            config.kind == GuestKind::Vm && guests.iter().any(|sid| sid.guest() == config.vmid)
        };
        let is_needed =
            |path: &str| path.ends_with("/lrm_status") || GuestPath::parse(path).is_some_and(is_managed);
        versions.extend(self.versions("nodes").await?.into_iter().filter(|(path, _)| is_needed(path)));
        if !guests.is_empty() {
            let leases = self.versions(paths::LEASES).await?.into_iter();
            versions.extend(
                leases.filter(|(path, _)| guests.iter().any(|sid| lease::path(sid.guest()) == *path)),
            );
            let storages = self.read(paths::STORAGE_CFG).await?;
            versions.extend(storages.map(|file| (paths::STORAGE_CFG.to_owned(), file.version)));
        }
        for (path, version) in versions {
            if let Some(file) = self.read_cached(previous, &path, version).await? {
                files.0.insert(path, file);
            }
        }
        unsupported::report(&files, known, &mut errors);
        Ok((files, errors))
    }

    async fn read_cached(&self, cache: &Files, path: &str, version: u64) -> Result<Option<File>> {
        match cache.0.get(path).filter(|file| file.version == version) {
            Some(file) => Ok(Some(file.clone())),
            None => self.read(path).await,
        }
    }

    /// Watches every path that [`Store::load`] reads.
    pub(crate) fn watch(&self) -> Watch<Changes> {
        self.client.watch(["ha", "nodes", paths::LEASES, paths::STORAGE_CFG])
    }

    /// Applies the edits atomically. Returns the new version of the last changed file.
    pub(crate) async fn transact(&self, edits: &[Edit]) -> Result<u64> {
        let mut transaction = Transaction::default();
        for edit in edits {
            if let Edit::Put { path, .. } | Edit::Rename { to: path, .. } = edit
                && let Some((parent, _)) = path.rsplit_once('/')
            {
                self.client.ensure_dir(parent).await?;
            }
            match edit.clone() {
                Edit::Put { path, text, expected } => transaction.put(path, text, Some(expected)),
                Edit::Rename { from, to } => transaction.rename(from, to),
                Edit::Delete { path, expected } => transaction.delete(path, Some(expected)),
                Edit::Check { path, expected } => transaction.check(path, expected),
            }
        }
        let response = self.client.transact(transaction).await?;
        let changed = response.changes.last().and_then(|change| change.entry.as_ref());
        Ok(changed.map_or(response.version, |entry| entry.version))
    }

    /// Whether the VM exists on any node.
    pub(crate) async fn has_vm(&self, sid: Sid) -> Result<bool> {
        let guests = self.client.guests().await?;
        Ok(guests.iter().any(|guest| guest.vmid == sid.vmid() && guest.r#type == "qemu"))
    }

    /// Appends to the cluster log, best effort.
    pub(crate) async fn log(&self, message: String) {
        self.client.log(crate::NAME, Priority::Notice, message).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::fake::FakeStore;

    use super::*;

    #[tokio::test]
    async fn all_pages_are_loaded_and_a_stale_edit_is_a_conflict() {
        let directory = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(directory.path()), FakeStore::default());
        let _server = fake.serve(&root).drop_guard();
        fake.set_page_size(2);
        let needed = ["ha/resources.cfg", "nodes/hp1/lrm_status", "nodes/hp2/qemu-server/100.conf"];
        fake.put(needed[0], "vm: 100\n");
        for path in [needed[1], needed[2], "nodes/hp1/qemu-server/101.conf", "nodes/hp1/lxc/102.conf"] {
            fake.put(path, "");
        }
        let store = Store::new(&root);

        let (files, errors) = store.load(&Files::default(), &ConfigErrors::new()).await.unwrap();

        assert_eq!(files.0.keys().collect::<Vec<_>>(), needed);
        assert_eq!(errors, ConfigErrors::new());
        let create = [Edit::Put { path: "nodes/hp3/lrm_status".into(), text: "{}".into(), expected: 0 }];
        let version = store.transact(&create).await.unwrap();
        assert_eq!(store.read("nodes/hp3/lrm_status").await.unwrap().unwrap().version, version);
        assert!(store.transact(&create).await.unwrap_err().is_conflict());
    }
}
