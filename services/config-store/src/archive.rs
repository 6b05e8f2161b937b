//! Archives of replaced stores, and the lost-store marker.
//!
//! Next to the store `tree`, `tree.before-join.TIME` is the node's store from before it joined a cluster, and
//! `tree.damaged.TIME` is an unreadable store. The marker `tree.forgot` records that this replica lost its state
//! and is not in sync yet; it prevents an empty store from being treated as the start of a new cluster.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_daemon::clock;

use crate::error::Error;

/// The number of archives to keep of each kind. For those from before a join, it matches Proxmox VE.
const KEPT_MAX: usize = 10;

/// The reason a store is archived, which becomes part of the archive's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArchiveReason {
    /// The cluster's store replaces it.
    BeforeJoin,
    /// It cannot be read.
    Damaged,
}

impl ArchiveReason {
    fn name(self) -> &'static str {
        match self {
            Self::BeforeJoin => "before-join",
            Self::Damaged => "damaged",
        }
    }
}

/// Archives a store and returns its new path. Only the newest archives of each kind are kept.
///
/// # Errors
/// [`Error::StoreDirectory`].
pub(crate) fn archive_store(store: &Path, why: ArchiveReason) -> Result<PathBuf, Error> {
    let name = format!("tree.{}.{}", why.name(), clock::now());
    let names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{name}.{number}")));
    let backup = names.map(|name| store.with_file_name(name)).find(|path| !path.exists());
    let backup = backup.expect("an endless list of names has one that is free");
    std::fs::rename(store, &backup)
        .map_err(|source| Error::StoreDirectory { path: backup.clone(), source })?;
    prune(&backup, why);
    Ok(backup)
}

/// Removes the oldest stores of a kind. It never removes `newest`, even if the clock went back.
fn prune(newest: &Path, why: ArchiveReason) {
    // Until the replica is in sync, a damaged store may have writes that no other node has.
    if why == ArchiveReason::Damaged && is_marked_lost(newest) {
        return;
    }
    if let Err(error) = remove_oldest(newest, why) {
        tracing::warn!(%error, kind = why.name(), "cannot remove old archived stores");
    }
}

fn remove_oldest(newest: &Path, why: ArchiveReason) -> io::Result<()> {
    let Some(directory) = newest.parent() else { return Ok(()) };
    let paths = std::fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let mut others: Vec<_> = paths
        .filter(|path| path.as_path() != newest)
        .filter_map(|path| Some((archived_at(&path, why)?, path)))
        .collect();
    others.sort();
    for (_, path) in others.iter().rev().skip(KEPT_MAX - 1) {
        std::fs::remove_dir_all(path)?;
        tracing::info!(path = %path.display(), "removing an old archived store");
    }
    Ok(())
}

/// Parses the timestamp and sequence number from the name of an archive of this kind; `None` for any other name.
fn archived_at(path: &Path, why: ArchiveReason) -> Option<(u64, u64)> {
    let prefix = format!("tree.{}.", why.name());
    let rest = path.file_name()?.to_str()?.strip_prefix(prefix.as_str())?;
    let (second, number) = rest.split_once('.').unwrap_or((rest, "1"));
    Some((second.parse().ok()?, number.parse().ok()?))
}

/// Writes the lost-store marker and prunes the damaged archives. Must be called before the store is archived.
///
/// # Errors
/// [`Error::StoreDirectory`] if the marker cannot be written.
pub(crate) fn mark_lost(store: &Path) -> Result<(), Error> {
    prune(store, ArchiveReason::Damaged);
    let path = marker_path(store);
    let written = std::fs::File::create(&path).and_then(|file| file.sync_all());
    written.map_err(|source| Error::StoreDirectory { path, source })
}

/// Whether the store was lost and the replica has not been in sync since. True if the marker cannot be examined.
pub(crate) fn is_marked_lost(store: &Path) -> bool {
    marker_path(store).try_exists().unwrap_or(true)
}

/// Removes the marker, once the replica is in sync or has left its cluster.
pub(crate) fn clear_lost_marker(store: &Path) {
    if let Err(error) = quorate_daemon::if_found(std::fs::remove_file(marker_path(store))) {
        tracing::warn!(%error, path = %marker_path(store).display(), "cannot remove the lost-store marker");
    }
}

fn marker_path(store: &Path) -> PathBuf {
    store.with_file_name("tree.forgot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_archived_within_one_second_get_unique_names() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = dir.path().join("tree");
        let mut backups = std::collections::BTreeSet::new();
        for _ in 0..3 {
            std::fs::create_dir(&store).expect("created");
            backups.insert(archive_store(&store, ArchiveReason::BeforeJoin).expect("moved"));
        }
        assert_eq!(backups.len(), 3);
        assert!(backups.iter().all(|path| path.exists()));
    }

    #[test]
    fn the_lost_store_marker_persists_until_the_replica_is_in_sync() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = dir.path().join("tree");
        assert!(!is_marked_lost(&store));
        mark_lost(&store).expect("written");
        assert!(is_marked_lost(&store));
        clear_lost_marker(&store);
        assert!(!is_marked_lost(&store));
        clear_lost_marker(&store);
        std::os::unix::fs::symlink(marker_path(&store), marker_path(&store)).expect("a link to itself");
        assert!(is_marked_lost(&store));
    }

    #[test]
    fn ten_pre_join_archives_are_kept_even_if_the_clock_was_set_back() {
        for first in [5, clock::now() + 1000] {
            let dir = tempfile::tempdir().expect("temporary directory");
            let make = |name: &str| {
                std::fs::create_dir_all(dir.path().join(name).join("content")).expect("created");
                dir.path().join(name)
            };
            let old: Vec<PathBuf> =
                (first..first + 11).map(|second| make(&format!("tree.before-join.{second}"))).collect();
            let others = [make("tree.damaged.1"), make("tree.before-join.1.keep")];
            let newest = archive_store(&make("tree"), ArchiveReason::BeforeJoin).expect("moved");
            assert!(!old[0].exists() && !old[1].exists());
            assert!(newest.exists() && old[2..].iter().chain(&others).all(|path| path.exists()));
        }
    }

    #[test]
    fn ten_damaged_stores_are_kept_and_none_is_pruned_before_the_replica_is_in_sync() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let make = |name: &str| {
            std::fs::create_dir(dir.path().join(name)).expect("created");
            dir.path().join(name)
        };
        let joined = make("tree.before-join.0");
        let old: Vec<PathBuf> = (1..=10).map(|second| make(&format!("tree.damaged.{second}"))).collect();
        let oldest = || old.iter().position(|path| path.exists());
        for _ in 0..3 {
            let store = make("tree");
            mark_lost(&store).expect("written");
            archive_store(&store, ArchiveReason::Damaged).expect("moved");
            assert_eq!(oldest(), Some(1));
        }
        let store = make("tree");
        clear_lost_marker(&store);
        let newest = archive_store(&store, ArchiveReason::Damaged).expect("moved");
        assert_eq!(oldest(), Some(4));
        assert!(newest.exists() && joined.exists());
    }
}
