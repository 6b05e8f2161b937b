//! File history: the previous contents of each path, with author and time.
//!
//! Each replica keeps its own on a best-effort basis; replicas do not compare it. It is written in the same batch as
//! the change, so history and tree are always consistent.
//!
//! **Storage.** The content of a file is stored under (inode, version that wrote it), and stays there when a newer
//! one is written: a content goes to disk once, and keeping the old one costs nothing more. Each version of a path has a
//! small record of its own in the key space `history`. A content is deleted when neither the tree nor a record refers to
//! it.
//!
//! **Retention.** Superseded records and their contents are bounded by [`HistoryLimits`]. Those that were superseded
//! first are evicted first, and a path with many records evicts its own oldest ones, so that a file that is written
//! every second does not displace the others. The current version of a path is never evicted and is not counted.
//! Directories, locks among them, and modification times have no history.
//!
//! **Gaps.** A replica that catches up reads the changes and their authors from the log, but receives only the newest
//! content of each file: intermediate versions are listed without content. Changes older than the winner's log are not
//! listed; the current state then appears as [`VersionKind::Found`].

mod adopt;
mod load;
mod record;

use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};

pub(crate) use self::adopt::Adopted;
pub(crate) use self::record::HISTORY_FORMAT;
pub use self::record::{FileVersion, KeptContent, VersionKind};
use crate::{
    batch::{BatchBuilder, Space, content_key},
    entry::Entry,
    log::{Change, ChangeKind},
    path::ConfigPath,
    tree::{Step, Tree},
};

/// Retention limits of a replica's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Bytes of superseded contents.
    pub bytes: usize,
    /// Superseded versions.
    pub versions: usize,
    /// Versions of one path.
    pub versions_of_path: usize,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { bytes: 64 << 20, versions: 10_000, versions_of_path: 200 }
    }
}

/// A record and the version that superseded it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Item {
    record: FileVersion,
    ended: Option<u64>,
}

impl Item {
    /// Marks it as superseded by this version, unless it already is.
    fn end(&mut self, ended: u64, past: &mut BTreeSet<(u64, u64, ConfigPath)>) {
        if self.ended.is_none() {
            self.ended = Some(ended);
            past.insert((ended, self.record.version, self.record.path.clone()));
        }
    }
}

/// The references to a stored content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Stored {
    records: u32,
    /// Whether a file of the tree has it.
    live: bool,
    size: usize,
}

/// The history of all files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    limits: HistoryLimits,
    /// At least one record per path, oldest first.
    items: BTreeMap<ConfigPath, VecDeque<Item>>,
    /// Ordered by the superseding version, which is the eviction order.
    past: BTreeSet<(u64, u64, ConfigPath)>,
    /// By inode and the version that wrote it. Empty contents are not stored.
    contents: BTreeMap<(u64, u64), Stored>,
    /// Of contents that are not live.
    bytes: usize,
}

impl History {
    /// The number of superseded versions, and the bytes that only they refer to.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        (self.past.len(), self.bytes)
    }

    /// The records of `path` below version `before`, newest first. If a file was renamed to the path and replaced
    /// nothing, its history under the previous path follows.
    pub fn versions<'a>(
        &'a self,
        path: &ConfigPath,
        before: u64,
    ) -> impl Iterator<Item = &'a FileVersion> + 'a {
        let mut at = Some((path.clone(), before));
        std::iter::from_fn(move || {
            let (path, before) = at.take()?;
            let record = &self.latest(&path, before)?.record;
            let replaced = self.latest(&path, record.version).is_some_and(|item| !item.record.kind.is_end());
            let came_from =
                record.other.clone().filter(|_| record.kind == VersionKind::MovedHere && !replaced);
            at = Some((came_from.unwrap_or(path), record.version));
            Some(record)
        })
    }

    /// The newest record of a path below a version.
    fn latest(&self, path: &ConfigPath, before: u64) -> Option<&Item> {
        self.items.get(path)?.iter().rfind(|item| item.record.version < before)
    }

    /// All records, by path and version.
    fn records(&self) -> impl Iterator<Item = &FileVersion> {
        self.items.values().flatten().map(|item| &item.record)
    }

    /// Stores all records again.
    pub(crate) fn put_all(&self, builder: &mut BatchBuilder) {
        self.records().for_each(|record| builder.put(Space::History, record.key(), record.encode()));
    }

    /// Keys of the contents that no file has any more: only storage has those.
    #[must_use]
    pub fn past_contents(&self) -> Vec<bytes::Bytes> {
        let past = self.contents.iter().filter(|(_, stored)| !stored.live);
        past.map(|((inode, version), _)| content_key(*inode, *version)).collect()
    }

    /// Sets the limits; they are enforced from the next change on.
    pub(crate) fn set_limits(&mut self, limits: HistoryLimits) {
        self.limits = limits;
    }

    /// Drops the history of paths that no longer exist.
    pub(crate) fn forget_gone(&mut self, builder: &mut BatchBuilder, tree: &Tree) {
        let gone = self.records().filter(|record| tree.get(&record.path).is_none());
        let gone: Vec<(ConfigPath, u64)> = gone.map(|record| (record.path.clone(), record.version)).collect();
        gone.iter().for_each(|(path, version)| self.remove(builder, path, *version));
    }

    /// Records a change in its batch.
    pub(crate) fn performed(&mut self, builder: &mut BatchBuilder, step: &Step, change: &Change) {
        let file = |entry: &Option<Entry>| entry.clone().filter(|entry| !entry.is_directory());
        let (before, over, after) = (file(&step.before), file(&step.over), file(&step.after));
        if change.from.as_ref() == Some(&change.path) || (before.is_none() && after.is_none()) {
            return;
        }
        let old_path = change.from.as_ref().unwrap_or(&change.path);
        if change.kind == ChangeKind::Touched {
            return;
        }
        if let Some(before) = &before {
            self.ensure(builder, old_path, before);
        }
        if let Some(over) = &over {
            self.ensure(builder, &change.path, over);
        }
        if let Some(after) = &after {
            self.enter(after);
        }
        self.add_change(builder, change, after.as_ref().map(KeptContent::of));
        let same = before.as_ref().map(place) == after.as_ref().map(place);
        for gone in before.filter(|_| !same).into_iter().chain(over) {
            self.leave(builder, &gone);
        }
        self.prune(builder);
    }

    fn add_change(&mut self, builder: &mut BatchBuilder, change: &Change, content: Option<KeptContent>) {
        let record = FileVersion {
            path: change.path.clone(),
            version: change.version,
            kind: VersionKind::of(change.kind),
            other: change.from.clone(),
            inode: change.inode,
            writer: change.writer,
            mtime: change.mtime,
            caller: change.caller.clone(),
            content,
        };
        if let Some(from) = &change.from {
            let (path, other) = (from.clone(), Some(change.path.clone()));
            self.add(
                builder,
                FileVersion { path, other, kind: VersionKind::MovedAway, content: None, ..record.clone() },
            );
        }
        self.add(builder, record);
    }

    /// Ensures that the file at a path has a record, even if it predates the history.
    fn ensure(&mut self, builder: &mut BatchBuilder, path: &ConfigPath, entry: &Entry) {
        let content = KeptContent::of(entry);
        let known = self.latest(path, u64::MAX).is_some_and(|item| {
            let record = &item.record;
            !record.kind.is_end() && record.inode == entry.inode() && record.content == Some(content)
        });
        if !known {
            self.add(builder, FileVersion::found(path, entry));
        }
    }

    fn add(&mut self, builder: &mut BatchBuilder, record: FileVersion) {
        let (path, version) = (record.path.clone(), record.version);
        // Later records of an abandoned history must not remain above it.
        while let Some(latest) = self.latest(&path, u64::MAX).map(|item| item.record.version)
            && latest >= version
        {
            self.remove(builder, &path, latest);
        }
        if let Some(content) = &record.content
            && content.size > 0
        {
            let stored = self.contents.entry((record.inode, content.stored)).or_default();
            stored.records += 1;
        }
        builder.put(Space::History, record.key(), record.encode());
        let most = self.limits.versions_of_path;
        let items = self.append(record);
        if items.len() > most {
            let oldest = items[0].record.version;
            self.remove(builder, &path, oldest);
        }
    }

    /// Appends the newest record of a path and returns all of its records. Each is superseded by the next; one that
    /// records the file's absence counts as superseded immediately.
    fn append(&mut self, record: FileVersion) -> &VecDeque<Item> {
        let version = record.version;
        let items = self.items.entry(record.path.clone()).or_insert_with(|| VecDeque::with_capacity(1));
        if let Some(latest) = items.back_mut() {
            latest.end(version, &mut self.past);
        }
        let mut item = Item { record, ended: None };
        if item.record.kind.is_end() {
            item.end(version, &mut self.past);
        }
        items.push_back(item);
        items
    }

    fn take_item(&mut self, path: &ConfigPath, version: u64) -> Option<Item> {
        let btree_map::Entry::Occupied(mut of_path) = self.items.entry(path.clone()) else { return None };
        let items = of_path.get_mut();
        // As a rule it is the first.
        let index = items.iter().position(|item| item.record.version == version)?;
        let item = items.remove(index);
        if items.is_empty() {
            of_path.remove();
        } else if items.len() * 4 <= items.capacity() {
            items.shrink_to_fit();
        }
        item
    }

    fn remove(&mut self, builder: &mut BatchBuilder, path: &ConfigPath, version: u64) {
        let Some(item) = self.take_item(path, version) else { return };
        if let Some(ended) = item.ended {
            self.past.remove(&(ended, version, path.clone()));
        }
        builder.delete(Space::History, item.record.key());
        let Some(content) = item.record.content else { return };
        let place = (item.record.inode, content.stored);
        if let Some(stored) = self.contents.get_mut(&place) {
            stored.records = stored.records.saturating_sub(1);
            self.drop_unused(builder, place);
        }
    }

    /// Marks a content as referenced by the tree.
    fn enter(&mut self, entry: &Entry) {
        if entry.content().is_empty() {
            return;
        }
        let stored = self.contents.entry(place(entry)).or_default();
        if !stored.live && stored.records > 0 {
            self.bytes -= stored.size;
        }
        *stored = Stored { live: true, size: entry.content().len(), ..*stored };
    }

    /// Marks a content as no longer referenced by the tree.
    fn leave(&mut self, builder: &mut BatchBuilder, entry: &Entry) {
        let place = place(entry);
        match self.contents.get_mut(&place) {
            Some(stored) if stored.live => {
                stored.live = false;
                self.bytes += stored.size;
                if stored.records == 0 {
                    self.drop_unused(builder, place);
                }
            }
            _ => {}
        }
    }

    fn drop_unused(&mut self, builder: &mut BatchBuilder, place: (u64, u64)) {
        if let Some(stored) = self.contents.get(&place)
            && stored.records == 0
            && !stored.live
        {
            self.bytes -= stored.size;
            self.contents.remove(&place);
            builder.delete(Space::Content, content_key(place.0, place.1));
        }
    }

    fn prune(&mut self, builder: &mut BatchBuilder) {
        while self.past.len() > self.limits.versions || self.bytes > self.limits.bytes {
            let Some((_, version, path)) = self.past.first().cloned() else { return };
            self.remove(builder, &path, version);
        }
    }
}

/// The storage key of an entry's content.
fn place(entry: &Entry) -> (u64, u64) {
    (entry.inode(), entry.stored_at())
}

/// Whether two entries are one file with one content.
fn same_content(one: &Entry, other: &Entry) -> bool {
    place(one) == place(other) && one.digest() == other.digest()
}

#[cfg(test)]
mod tests;
