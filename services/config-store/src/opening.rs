//! Opens the store and loads the replica, with a read-only fallback.

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use config_store_core::{Input, Replica, Settings};
use quorate_types::NodeId;
use tokio::sync::mpsc;

use crate::{
    archive::{self, ArchiveReason},
    error::Error,
    identity::Identity,
    rocks::{Store, StoreError},
    store_thread::{Report, StoreThread},
};

/// Placeholder id of a stand-alone node; never leaves the process.
const STANDALONE_NODE: NodeId = match NodeId::new(1) {
    Ok(node) => node,
    Err(_) => panic!("1 is not 0"),
};

/// A replica with its store.
pub(crate) struct Opened {
    pub(crate) replica: Replica,
    pub(crate) store: StoreThread,
    /// Batch completions and other events from the store thread.
    pub(crate) written: mpsc::UnboundedReceiver<Report>,
    pub(crate) conflict_entries: u64,
    /// Path of the archived corrupt store that this one replaced.
    pub(crate) damaged: Option<PathBuf>,
}

/// The location of a store, and its recovery policy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoreLocation<'a> {
    pub(crate) path: &'a Path,
    /// Whether other nodes have replicas. If so, a damaged store is archived and a new one is synchronised from them.
    pub(crate) repair: bool,
}

/// Opens the store, and creates it if it is missing.
///
/// # Errors
/// If the store cannot be opened or read, or is damaged while no other node has a replica.
pub(crate) fn open(location: StoreLocation<'_>, identity: &Identity) -> Result<Opened, Error> {
    match open_without_repair(location.path, identity) {
        Err(Error::Store(error)) if location.repair && error.is_damage() => {
            let reason = quorate_daemon::telemetry::chain(&error);
            archive::mark_lost(location.path)?;
            let damaged = archive::archive_store(location.path, ArchiveReason::Damaged)?;
            tracing::error!(reason, kept = %damaged.display(), "the store is corrupt: resynchronizing from the other nodes");
            Ok(Opened { damaged: Some(damaged), ..open_without_repair(location.path, identity)? })
        }
        opened => opened,
    }
}

fn open_without_repair(path: &Path, identity: &Identity) -> Result<Opened, Error> {
    std::fs::create_dir_all(path)
        .map_err(|source| Error::StoreDirectory { path: path.to_owned(), source })?;
    let store = Store::open(path)?;
    let (replica, conflict_entries) = load(&store, path, identity)?;
    let (completions, written) = mpsc::unbounded_channel();
    let store = StoreThread::start(store, completions)?;
    Ok(Opened { replica, store, written, conflict_entries, damaged: None })
}

/// Like [`open`], but opens an existing store read-only if the disk is full or faulty. The write error is then
/// returned too, and the caller must report the store failure to the replica.
///
/// # Errors
/// As [`open`], when the store cannot be read either.
pub(crate) fn open_or_read(
    location: StoreLocation<'_>,
    identity: &Identity,
) -> Result<(Opened, Option<Error>), Error> {
    match open(location, identity) {
        Ok(opened) => Ok((opened, None)),
        Err(error @ Error::Store(StoreError::Open { .. })) => match read(location.path, identity) {
            Ok(opened) => Ok((opened, Some(error))),
            Err(_) => Err(error),
        },
        Err(error) => Err(error),
    }
}

pub(crate) fn read(path: &Path, identity: &Identity) -> Result<Opened, Error> {
    let (replica, conflict_entries) = load(&Store::open_read_only(path)?, path, identity)?;
    let (_, written) = mpsc::unbounded_channel();
    Ok(Opened { replica, store: StoreThread::ended(), written, conflict_entries, damaged: None })
}

fn load(store: &Store, path: &Path, identity: &Identity) -> Result<(Replica, u64), Error> {
    let image = store.load()?;
    let conflict_entries = store.conflict_entries()?;
    let node = identity.node.unwrap_or(STANDALONE_NODE);
    let mut settings = Settings::new(node, rand::random());
    settings.store_was_lost = archive::is_marked_lost(path);
    let mut replica = Replica::load(settings, image);
    replica.handle_input(Instant::now(), Input::LocalMode(identity.node.is_none()));
    Ok((replica, conflict_entries))
}

#[cfg(test)]
mod tests {
    use config_store_core::{Batch, META_FORMAT, META_KEY, Space, Write};

    use super::*;

    #[tokio::test]
    async fn an_unwritable_store_opens_read_only_and_reports_the_error() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let standalone = Identity { node: None, cluster: String::new() };
        let path = dir.path().join("tree");
        let location = StoreLocation { path: &path, repair: false };
        open(location, &standalone).expect("a new store").store.close().await;
        // The lock's holder blocks other writers, as a full disk does.
        let holder = Store::open(&path).expect("the store is closed");

        let (_, failure) = open_or_read(location, &standalone).expect("it can be read");
        assert!(matches!(failure, Some(Error::Store(StoreError::Open { .. }))), "{failure:?}");

        drop(holder);
        let (_, failure) = open_or_read(location, &standalone).expect("it can be written again");
        assert!(failure.is_none(), "{failure:?}");
    }

    #[test]
    fn a_missing_store_that_cannot_be_created_is_an_error() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let standalone = Identity { node: None, cluster: String::new() };
        std::fs::write(dir.path().join("tree"), "not a directory").expect("writable");
        let path = dir.path().join("tree");
        assert!(open_or_read(StoreLocation { path: &path, repair: true }, &standalone).is_err());
    }

    #[tokio::test]
    async fn a_damaged_store_is_archived_only_if_other_replicas_exist() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let member = Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() };
        let path = dir.path().join("tree");
        open(StoreLocation { path: &path, repair: true }, &member).expect("a new store").store.close().await;
        std::fs::write(path.join("CURRENT"), "no manifest at all").expect("writable");

        let rejected =
            open(StoreLocation { path: &path, repair: false }, &member).map(|_| ()).expect_err("damaged");
        assert!(matches!(&rejected, Error::Store(error) if error.is_damage()), "{rejected:?}");

        let opened =
            open(StoreLocation { path: &path, repair: true }, &member).expect("a store in its place");
        let kept = opened.damaged.as_deref().expect("the damaged one is kept");
        assert!(kept.join("CURRENT").exists() && archive::is_marked_lost(&path), "{kept:?}");
    }

    #[tokio::test]
    async fn a_store_that_has_lost_its_manifest_is_damaged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let member = Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() };
        let path = dir.path().join("tree");
        let location = StoreLocation { path: &path, repair: true };
        open(location, &member).expect("a new store").store.close().await;
        let manifest = std::fs::read_to_string(path.join("CURRENT")).expect("readable");
        std::fs::remove_file(path.join(manifest.trim_end())).expect("it is there");

        let opened = open(location, &member).expect("a store in its place");

        assert!(opened.damaged.is_some() && archive::is_marked_lost(&path));
    }

    #[test]
    fn a_store_of_a_newer_format_is_rejected_and_kept() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let member = Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() };
        let path = dir.path().join("tree");
        let meta =
            Write { space: Space::Meta, key: META_KEY.into(), value: Some(vec![META_FORMAT + 1].into()) };
        Store::open(&path)
            .expect("a new store")
            .write(&Batch { id: 1, writes: vec![meta] })
            .expect("written");

        let rejected =
            open_or_read(StoreLocation { path: &path, repair: true }, &member).map(drop).expect_err("newer");

        assert!(matches!(rejected, Error::Store(StoreError::Newer { .. })), "{rejected:?}");
        assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 1, "nothing is archived");
    }

    #[test]
    fn a_history_of_a_newer_format_is_rejected_and_not_quarantined() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let member = Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() };
        let path = dir.path().join("tree");
        let record = Write { space: Space::History, key: vec![0; 9].into(), value: Some(vec![2].into()) };
        Store::open(&path)
            .expect("a new store")
            .write(&Batch { id: 1, writes: vec![record] })
            .expect("written");

        let rejected =
            open_or_read(StoreLocation { path: &path, repair: true }, &member).map(drop).expect_err("newer");

        let message = quorate_daemon::telemetry::chain(&rejected);
        assert!(message.contains("its history has format 2, this release supports up to 1"), "{message}");
        assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 1, "nothing is archived");
    }
}
