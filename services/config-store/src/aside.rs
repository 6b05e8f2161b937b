//! Stores that are no longer used, and the note that a damaged one had to be given up.
//!
//! Beside the store `tree`: `tree.before-join.TIME` is what a node had before it joined a cluster,
//! `tree.damaged.TIME` what could not be read any more. The file `tree.forgot` says that this replica lost what it
//! had and is not in sync yet; it keeps an empty tree from being taken for the beginning of a new cluster.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_daemon::clock;

use crate::error::Error;

/// Stores of each kind that are kept. For those from before a join, the number is Proxmox VE's.
const KEPT_MAX: usize = 10;

/// Why a store is moved away: the middle of its new name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ArchiveReason {
    /// The cluster's tree takes its place.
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
/// [`Error::SetAside`].
pub(crate) fn set_aside(store: &Path, why: ArchiveReason) -> Result<PathBuf, Error> {
    let name = format!("tree.{}.{}", why.name(), clock::now());
    let names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{name}.{number}")));
    let backup = names.map(|name| store.with_file_name(name)).find(|path| !path.exists());
    let backup = backup.expect("an endless list of names has one that is free");
    std::fs::rename(store, &backup).map_err(|source| Error::SetAside { path: backup.clone(), source })?;
    prune(&backup, why);
    Ok(backup)
}

/// Removes the oldest stores of a kind. It never removes `newest`, even if the clock went back.
fn prune(newest: &Path, why: ArchiveReason) {
    // Until the replica is in sync, a damaged store may have writes that no other node has.
    if why == ArchiveReason::Damaged && is_forgotten(newest) {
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
        .filter_map(|path| Some((set_aside_at(&path, why)?, path)))
        .collect();
    others.sort();
    for (_, path) in others.iter().rev().skip(KEPT_MAX - 1) {
        std::fs::remove_dir_all(path)?;
        tracing::info!(path = %path.display(), "removing an old archived store");
    }
    Ok(())
}

/// The second, and the number within it, of a store of this kind; `None` for any other name.
fn set_aside_at(path: &Path, why: ArchiveReason) -> Option<(u64, u64)> {
    let prefix = format!("tree.{}.", why.name());
    let rest = path.file_name()?.to_str()?.strip_prefix(prefix.as_str())?;
    let (second, number) = rest.split_once('.').unwrap_or((rest, "1"));
    Some((second.parse().ok()?, number.parse().ok()?))
}

/// Notes that the store is given up, before it is, and makes room for it among the damaged ones.
///
/// # Errors
/// [`Error::SetAside`] when the note cannot be written.
pub(crate) fn note_forgotten(store: &Path) -> Result<(), Error> {
    prune(store, ArchiveReason::Damaged);
    let path = note(store);
    let written = std::fs::File::create(&path).and_then(|file| file.sync_all());
    written.map_err(|source| Error::SetAside { path, source })
}

/// Whether a store was given up and the replica has not been in sync since. True if the note cannot be examined.
pub(crate) fn is_forgotten(store: &Path) -> bool {
    note(store).try_exists().unwrap_or(true)
}

/// The replica is in sync, or in no cluster any more.
pub(crate) fn remembered(store: &Path) {
    match std::fs::remove_file(note(store)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, path = %note(store).display(), "cannot remove the lost-store marker");
        }
        _ => {}
    }
}

fn note(store: &Path) -> PathBuf {
    store.with_file_name("tree.forgot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trees_set_aside_within_one_second_keep_names_of_their_own() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = dir.path().join("tree");
        let mut backups = std::collections::BTreeSet::new();
        for _ in 0..3 {
            std::fs::create_dir(&store).expect("made");
            backups.insert(set_aside(&store, ArchiveReason::BeforeJoin).expect("moved"));
        }
        assert_eq!(backups.len(), 3);
        assert!(backups.iter().all(|path| path.exists()));
    }

    #[test]
    fn what_was_given_up_is_known_until_the_replica_is_in_sync() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = dir.path().join("tree");
        assert!(!is_forgotten(&store));
        note_forgotten(&store).expect("written");
        assert!(is_forgotten(&store));
        remembered(&store);
        assert!(!is_forgotten(&store));
        remembered(&store);
        std::os::unix::fs::symlink(note(&store), note(&store)).expect("a link to itself");
        assert!(is_forgotten(&store));
    }

    #[test]
    fn ten_stores_of_before_a_join_stay_even_if_the_clock_was_set_back() {
        for first in [5, clock::now() + 1000] {
            let dir = tempfile::tempdir().expect("temporary directory");
            let make = |name: &str| {
                std::fs::create_dir_all(dir.path().join(name).join("content")).expect("made");
                dir.path().join(name)
            };
            let old: Vec<PathBuf> =
                (first..first + 11).map(|second| make(&format!("tree.before-join.{second}"))).collect();
            let others = [make("tree.damaged.1"), make("tree.before-join.1.keep")];
            let newest = set_aside(&make("tree"), ArchiveReason::BeforeJoin).expect("moved");
            assert!(!old[0].exists() && !old[1].exists());
            assert!(newest.exists() && old[2..].iter().chain(&others).all(|path| path.exists()));
        }
    }

    #[test]
    fn ten_damaged_stores_stay_and_none_goes_before_the_replica_is_in_sync() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let make = |name: &str| {
            std::fs::create_dir(dir.path().join(name)).expect("made");
            dir.path().join(name)
        };
        let joined = make("tree.before-join.0");
        let old: Vec<PathBuf> = (1..=10).map(|second| make(&format!("tree.damaged.{second}"))).collect();
        let oldest = || old.iter().position(|path| path.exists());
        for _ in 0..3 {
            let store = make("tree");
            note_forgotten(&store).expect("written");
            set_aside(&store, ArchiveReason::Damaged).expect("moved");
            assert_eq!(oldest(), Some(1));
        }
        let store = make("tree");
        remembered(&store);
        let newest = set_aside(&store, ArchiveReason::Damaged).expect("moved");
        assert_eq!(oldest(), Some(4));
        assert!(newest.exists() && joined.exists());
    }
}
