//! Entries that a learner has fetched and not yet adopted.
//!
//! They outlast a failed transfer and a new epoch, so an interrupted learner does not start over. Their contents go to disk
//! ahead of the tree in small batches, under keys that nothing refers to; after a crash, the loader removes them as garbage.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    batch::{BatchBuilder, Space, content_key},
    entry::Entry,
    tree::Tree,
};

/// Fetching pauses while this many bytes wait for the disk.
const UNSTORED_MAX: usize = 16 * 1024 * 1024;

/// The staged entries. They are valid only while the replica's own tree does not change.
#[derive(Debug, Default)]
pub(super) struct Staging {
    entries: BTreeMap<u64, Entry>,
    /// The entries whose content is on disk or in the next batch.
    stored: BTreeSet<u64>,
    bytes: usize,
    unstored_bytes: usize,
    /// The snapshot transfers of this process. It only rises, so that a late response matches no newer transfer.
    transfers: u64,
}

fn key(entry: &Entry) -> Bytes {
    content_key(entry.inode(), entry.stored_at())
}

impl Staging {
    /// The number of the next snapshot transfer.
    pub(super) fn next_transfer(&mut self) -> u64 {
        self.transfers += 1;
        self.transfers
    }

    pub(super) fn get(&self, inode: u64) -> Option<&Entry> {
        self.entries.get(&inode)
    }

    /// The number of entries and the size of their contents.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    pub(super) fn has_room(&self) -> bool {
        self.unstored_bytes < UNSTORED_MAX
    }

    /// The builder's writes have become a batch.
    pub(super) fn batch_cut(&mut self) {
        self.unstored_bytes = 0;
    }

    /// Adds an entry. Its content is stored only under a key that the replica's `own` history cannot be using.
    pub(super) fn add(&mut self, builder: &mut BatchBuilder, own: &Tree, entry: Entry) {
        let inode = entry.inode();
        self.remove(builder, inode);
        let is_in_use = |own: &Entry| own.digest() == entry.digest() || own.stored_at() == entry.stored_at();
        if entry.stored_at() > own.version()
            && !entry.content().is_empty()
            && !own.entry(inode).is_some_and(is_in_use)
        {
            builder.put(Space::Content, key(&entry), entry.content().clone());
            self.stored.insert(inode);
            self.unstored_bytes += entry.content().len();
        }
        self.bytes += entry.content().len();
        self.entries.insert(inode, entry);
    }

    fn remove(&mut self, builder: &mut BatchBuilder, inode: u64) {
        let Some(entry) = self.entries.remove(&inode) else { return };
        self.bytes -= entry.content().len();
        if self.stored.remove(&inode) {
            builder.delete(Space::Content, key(&entry));
        }
    }

    /// Drops the entries for which `keep` is false, on disk too.
    pub(super) fn retain(&mut self, builder: &mut BatchBuilder, keep: impl Fn(&Entry) -> bool) {
        let dropped: Vec<u64> =
            self.entries.values().filter(|entry| !keep(entry)).map(Entry::inode).collect();
        dropped.into_iter().for_each(|inode| self.remove(builder, inode));
    }

    /// Clears the staging area once `tree` is the replica's. Returns the entries of that tree whose content is stored already.
    pub(super) fn release(&mut self, builder: &mut BatchBuilder, tree: &Tree) -> BTreeSet<u64> {
        self.retain(builder, |entry| {
            tree.entry(entry.inode()).is_some_and(|now| now == entry && now.stored_at() == entry.stored_at())
        });
        std::mem::replace(self, Self { transfers: self.transfers, ..Self::default() }).stored
    }

    /// Adds the stored contents to a rewrite of the whole store.
    pub(super) fn put_all(&self, builder: &mut BatchBuilder) {
        for entry in self.stored.iter().filter_map(|inode| self.get(*inode)) {
            builder.put(Space::Content, key(entry), entry.content().clone());
        }
    }
}
