//! Adapts the config store to `ha-core`: reads its [`File`]s and commits its [`Edit`]s.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ha_core::{Edit, File, Sid};
use quorate_client::{ConfigStore, ErrorKind, Priority, Timeouts, Transaction};
use quorate_daemon::Root;
use quorate_formats::guest::{Lease, lease};
use quorate_proto::config::v1::EntryKind;
use quorate_types::GuestKind;

use crate::error::Result;

/// Renewals and the manager's commits have their own write deadlines.
const TIMEOUTS: Timeouts = Timeouts { read: Duration::from_secs(2), write: Duration::from_secs(5) };
/// Concurrent reads.
pub(crate) const READS_MAX: usize = 16;

/// The local replica of the config store.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) client: ConfigStore,
}

impl Store {
    pub(crate) fn new(root: &Root) -> Self {
        Self { client: ConfigStore::local(root).with_timeouts(TIMEOUTS) }
    }

    /// The same connection, with another deadline for writes.
    pub(crate) fn with_write_timeout(&self, write: Duration) -> Self {
        Self { client: self.client.clone().with_timeouts(Timeouts { write, ..TIMEOUTS }) }
    }

    /// `None` if there is no file at this path.
    pub(crate) async fn read(&self, path: &str) -> Result<Option<File>> {
        let file = match self.client.get(path).await {
            Err(error) if matches!(error.kind(), ErrorKind::IsADirectory | ErrorKind::NotADirectory) => None,
            result => result?,
        };
        Ok(file.map(|file| File { text: file.text().into(), version: file.version }))
    }

    /// The text of a file; empty if it does not exist.
    pub(crate) async fn text(&self, path: &str) -> Result<String> {
        Ok(self.client.get(path).await?.map(|file| file.text()).unwrap_or_default())
    }

    /// Those of the guests whose lease a node holds.
    pub(crate) async fn held_by(&self, node: &str, sids: BTreeSet<Sid>) -> Result<BTreeSet<Sid>> {
        let read =
            |sid: Sid| async move { self.text(&lease::path(sid.guest())).await.map(|text| (sid, text)) };
        let leases: Vec<_> = stream::iter(sids).map(read).buffer_unordered(READS_MAX).try_collect().await?;
        let is_held = |text: &str| Lease::parse(text.as_bytes()).is_ok_and(|lease| lease.node == node);
        Ok(leases.into_iter().filter(|(_, text)| is_held(text)).map(|(sid, _)| sid).collect())
    }

    /// The version of every file below a directory, by path.
    pub(crate) async fn versions(&self, directory: &str) -> Result<BTreeMap<String, u64>> {
        let entries = self.client.list_recursive(directory).await?.into_iter();
        let files = entries.filter(|entry| entry.kind() == EntryKind::File);
        Ok(files.map(|entry| (entry.path, entry.version)).collect())
    }

    /// Applies the edits atomically. Returns the new version of the last changed file.
    pub(crate) async fn transact(&self, edits: &[Edit]) -> Result<u64> {
        self.transact_promptly(edits, Duration::ZERO).await
    }

    /// See [`ConfigStore::transact_promptly`].
    pub(crate) async fn transact_promptly(&self, edits: &[Edit], sync_timeout: Duration) -> Result<u64> {
        let mut transaction = Transaction::default();
        let mut parents = BTreeSet::new();
        for edit in edits {
            if let Edit::Put { path, expected: 0, .. } | Edit::Rename { to: path, .. } = edit
                && let Some((parent, _)) = path.rsplit_once('/')
                && parents.insert(parent)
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
        let response = self.client.transact_promptly(transaction, sync_timeout).await?;
        let changed = response.changes.last().and_then(|change| change.entry.as_ref());
        Ok(changed.map_or(response.version, |entry| entry.version))
    }

    /// See [`ConfigStore::touch_as_learner`]. An error counts as no confirmation: the renewal beside it reports the cause.
    pub(crate) async fn touch_as_learner(&self, path: &str) -> Option<String> {
        let content = self.client.touch_as_learner(path).await.ok()??;
        Some(String::from_utf8_lossy(&content).into_owned())
    }

    /// The kind of a guest; `None` if it exists on no node.
    pub(crate) async fn guest_kind(&self, sid: Sid) -> Result<Option<GuestKind>> {
        Ok(self.client.guest(sid.vmid()).await?.map(|guest| GuestKind::of_index(&guest.r#type)))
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
    async fn a_stale_edit_is_a_conflict() {
        let directory = tempfile::tempdir().unwrap();
        let (root, fake) = (Root::new(directory.path()), FakeStore::default());
        let _server = fake.serve(&root).drop_guard();
        let store = Store::new(&root);

        let create = [Edit::Put { path: "nodes/hp3/lrm_status".into(), text: "{}".into(), expected: 0 }];
        let version = store.transact(&create).await.unwrap();
        assert_eq!(store.read("nodes/hp3/lrm_status").await.unwrap().unwrap().version, version);
        assert!(store.transact(&create).await.unwrap_err().is_conflict());
    }
}
