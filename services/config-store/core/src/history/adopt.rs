//! Updates the file history after a state transfer from another replica.

use std::collections::{BTreeMap, BTreeSet};

use super::{FileVersion, History, KeptContent, VersionKind, same_content};
use crate::{
    batch::BatchBuilder,
    entry::{Entry, Kind},
    log::{Change, ChangeKind, Record},
    path::ConfigPath,
    tree::Tree,
};

/// A tree that replaced another one.
pub(crate) struct Adopted<'a> {
    /// The tree before.
    pub(crate) old: &'a Tree,
    /// The tree now.
    pub(crate) new: &'a Tree,
    /// Inodes that differ.
    pub(crate) touched: Vec<u64>,
    /// The last version that both histories have.
    pub(crate) common: u64,
}

impl Adopted<'_> {
    fn files(&self, tree: &Tree) -> Vec<(ConfigPath, Entry)> {
        let files =
            self.touched.iter().filter_map(|inode| tree.entry(*inode)).filter(|entry| !entry.is_directory());
        files.filter_map(|entry| Some((tree.path_of(entry.inode())?, entry.clone()))).collect()
    }
}

impl History {
    /// Drops the abandoned history's records after the common version (its conflict copy has them), keeps the common
    /// ones, and imports the later changes from the log records.
    pub(crate) fn adopted(
        &mut self,
        builder: &mut BatchBuilder,
        adopted: &Adopted<'_>,
        records: impl Iterator<Item = Record>,
    ) {
        let (old, new) = (adopted.files(adopted.old), adopted.files(adopted.new));
        let mut paths: BTreeSet<ConfigPath> = self.forget_after(builder, adopted.common);
        paths.extend(old.iter().chain(&new).map(|(path, _)| path.clone()));
        for (path, entry) in old.iter().filter(|(_, entry)| entry.head().version <= adopted.common) {
            self.ensure(builder, path, entry);
        }
        for (_, entry) in &old {
            let stays = adopted.new.entry(entry.inode()).is_some_and(|now| same_content(now, entry));
            if !stays {
                self.leave(builder, entry);
            }
        }
        new.iter().for_each(|(_, entry)| self.enter(entry));
        self.learn(builder, adopted, records);
        paths.iter().for_each(|path| self.reconcile(builder, adopted.new, path));
        self.prune(builder);
    }

    /// Removes records above a version and returns their paths, whose previous records become current again.
    fn forget_after(&mut self, builder: &mut BatchBuilder, version: u64) -> BTreeSet<ConfigPath> {
        let above = self.records().filter(|record| record.version > version);
        let above: Vec<(ConfigPath, u64)> =
            above.map(|record| (record.path.clone(), record.version)).collect();
        above.iter().for_each(|(path, version)| self.remove(builder, path, *version));
        let paths: BTreeSet<ConfigPath> = above.into_iter().map(|(path, _)| path).collect();
        for path in &paths {
            if let Some(item) = self.items.get_mut(path).and_then(|items| items.back_mut())
                && !item.record.kind.is_end()
                && let Some(ended) = item.ended.take()
            {
                self.past.remove(&(ended, item.record.version, path.clone()));
            }
        }
        paths
    }

    /// Only a file's newest content was transferred: it belongs to the last write and to later renames.
    fn learn(
        &mut self,
        builder: &mut BatchBuilder,
        adopted: &Adopted<'_>,
        records: impl Iterator<Item = Record>,
    ) {
        let changes: Vec<Change> = records.map(|record| record.change).collect();
        let mut kinds: BTreeMap<u64, Kind> = BTreeMap::new();
        let mut written: BTreeMap<u64, u64> = BTreeMap::new();
        for change in &changes {
            match change.kind {
                ChangeKind::Created(kind) => drop(kinds.insert(change.inode, kind)),
                ChangeKind::Renamed | ChangeKind::Deleted | ChangeKind::Touched | ChangeKind::Written => {}
            }
            if matches!(change.kind, ChangeKind::Created(_) | ChangeKind::Written) {
                written.insert(change.inode, change.version);
            }
        }
        for change in changes {
            let now = adopted.new.entry(change.inode);
            let entry = now.or_else(|| adopted.old.entry(change.inode));
            let kind = entry.map(|entry| entry.head().kind).or_else(|| kinds.get(&change.inode).copied());
            let moved_nowhere = change.from.as_ref() == Some(&change.path);
            if kind != Some(Kind::File) || change.kind == ChangeKind::Touched || moved_nowhere {
                continue;
            }
            let is_newest = written.get(&change.inode).is_none_or(|last| *last <= change.version);
            let content =
                now.filter(|_| is_newest && change.kind != ChangeKind::Deleted).map(KeptContent::of);
            self.add_change(builder, &change, content);
        }
    }

    /// Makes the newest record of a path consistent with the tree.
    fn reconcile(&mut self, builder: &mut BatchBuilder, tree: &Tree, path: &ConfigPath) {
        let file = tree.get(path).filter(|entry| !entry.is_directory());
        let known = self.latest(path, u64::MAX).map(|item| &item.record);
        match (file, known) {
            (Some(entry), _) => self.ensure(builder, path, entry),
            (None, Some(known)) if !known.kind.is_end() => {
                let gone = FileVersion {
                    version: tree.version().max(known.version + 1),
                    kind: VersionKind::Deleted,
                    other: None,
                    writer: 0,
                    mtime: tree.root().mtime,
                    caller: None,
                    content: None,
                    ..known.clone()
                };
                self.add(builder, gone);
            }
            _ => {}
        }
    }
}
