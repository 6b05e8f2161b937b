//! Directory listings, and when the kernel may serve them from its cache.
//!
//! Each `opendir` compares the directory with the listing that the kernel may hold, so a listing is never older than the view. If
//! they differ, the cache is dropped first. That is safe only while no other handle can add to it: until those are closed, new
//! handles bypass the cache. A handle that stays open learns of changes from a notice (`notices.rs`).
//!
//! Listings are sorted by name. In a cached one, the offset of an entry is a hash of its name, and the directory maps it back. A
//! reader whose cache is replaced halfway therefore continues after its last name, even if that entry is gone.
//!
//! Source: Linux, `fs/fuse/readdir.c`.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use config_store_core::{Checksum, ROOT, Tree};
use fuser::{FileType, FopenFlags};

use super::{
    errno::FsError,
    files::Handle,
    fixed::Fixed,
    reading::Opened,
    shared::{Shared, Table},
};

/// `.` and `..` begin every listing.
const DOTS: usize = 2;
/// Offsets from this one on identify a name. Lower ones are positions in a listing.
const FIRST_HASHED_OFFSET: u64 = 1 << 32;
/// Limit of the removed names that a directory remembers for a handle that stays open.
const REMOVED_NAMES_MAX: usize = 1 << 16;

/// One entry of a listed directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listed {
    /// The offset at which a reader continues after this entry.
    pub(super) offset: u64,
    pub(super) ino: u64,
    pub(super) kind: FileType,
    pub(super) name: Arc<str>,
}

/// The state of all inputs of listings. While it stays the same, no listing changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    tree: Checksum,
    unsent: u64,
    numbers: u64,
}

/// The content of the kernel's cache of one directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Cache {
    Empty,
    /// At most the listing with this fingerprint, which was current at `checked`.
    Holds {
        fingerprint: u64,
        checked: Stamp,
    },
    #[default]
    Unknown,
}

#[derive(Debug, Default)]
struct Directory {
    cache: Cache,
    /// Open handles that read from the cache and add to it.
    readers: usize,
    /// The names that the cache has held since it was last dropped, by offset.
    names: HashMap<u64, Arc<str>>,
}

impl Directory {
    /// Gives each entry an offset that does not depend on the other entries.
    fn hash_offsets(&mut self, hasher: &RandomState, entries: &mut [Listed]) {
        if self.names.len() > entries.len() + REMOVED_NAMES_MAX {
            self.names.clear();
        }
        for entry in entries {
            // An offset is signed in the kernel.
            let mut offset = FIRST_HASHED_OFFSET + (hasher.hash_one(&*entry.name) >> 2);
            while *self.names.entry(offset).or_insert_with(|| Arc::clone(&entry.name)) != entry.name {
                offset += 1;
            }
            entry.offset = offset;
        }
    }
}

/// How a new handle uses the kernel's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CacheUse {
    Keep,
    DropFirst,
    Bypass,
}

/// The directories that were opened since the kernel last forgot them, by number.
#[derive(Debug, Default)]
pub(super) struct Listings {
    directories: HashMap<u64, Directory>,
    hasher: RandomState,
}

impl Listings {
    /// Whether a handle is open that may read this directory from the cache.
    pub(super) fn has_readers(&self, ino: u64) -> bool {
        self.directories.get(&ino).is_some_and(|directory| directory.readers > 0)
    }

    /// The kernel has evicted this directory.
    pub(super) fn forget(&mut self, ino: u64) {
        self.directories.remove(&ino);
    }

    fn close(&mut self, ino: u64) {
        if let Some(directory) = self.directories.get_mut(&ino) {
            directory.readers = directory.readers.saturating_sub(1);
        }
    }

    /// The index in `entries` at which a reader continues from `offset`.
    fn position(&self, ino: u64, entries: &[Listed], offset: u64) -> usize {
        match self.directories.get(&ino).and_then(|directory| directory.names.get(&offset)) {
            Some(last) => DOTS + entries[DOTS..].partition_point(|entry| entry.name <= *last),
            None => usize::try_from(offset).unwrap_or(usize::MAX).min(entries.len()),
        }
    }

    /// An entry's share of a fingerprint, which is their sum.
    fn share(&self, ino: u64, kind: FileType, name: &str) -> u64 {
        self.hasher.hash_one((ino, kind == FileType::Directory, name))
    }
}

impl Table {
    fn stamp(&self, tree: &Tree) -> Stamp {
        Stamp {
            tree: tree.checksum(),
            unsent: self.files.unsent_changes(),
            numbers: self.inodes.renumberings(),
        }
    }

    /// Visits the entries of a directory of the tree, with those that only this mount has.
    fn each_entry(&self, tree: &Tree, directory: u64, mut visit: impl FnMut(u64, FileType, &Arc<str>)) {
        let above = tree.entry(directory).map_or(ROOT, |entry| entry.head().parent);
        let is_root = directory == ROOT;
        visit(self.inodes.of_entry(directory), FileType::Directory, &Arc::from("."));
        visit(self.inodes.of_entry(above), FileType::Directory, &Arc::from(".."));
        if is_root {
            Fixed::all().for_each(|(ino, fixed)| visit(ino, fixed.kind(), &Arc::from(fixed.name())));
        }
        for entry in tree.children(directory) {
            let name = &entry.head().name;
            let is_shadowed = is_root && Fixed::named(name).is_some();
            if !is_shadowed && self.files.unsent(&(directory, Arc::clone(name))).is_none() {
                let kind = if entry.is_directory() { FileType::Directory } else { FileType::RegularFile };
                visit(self.inodes.of_entry(entry.inode()), kind, name);
            }
        }
        self.files.unsent_in(directory).for_each(|(name, ino)| visit(ino, FileType::RegularFile, name));
    }

    fn fingerprint(&self, tree: &Tree, directory: u64) -> u64 {
        let mut sum = 0_u64;
        self.each_entry(tree, directory, |ino, kind, name| {
            sum = sum.wrapping_add(self.listings.share(ino, kind, name));
        });
        sum
    }

    /// Decides how a new handle of a directory uses the cache, and counts it as a reader if it does.
    fn use_of_cache(&mut self, tree: &Tree, ino: u64) -> Result<CacheUse, FsError> {
        let (inode, now) = (self.directory(tree, ino)?, self.stamp(tree));
        let known = self.listings.directories.get(&ino).map_or(Cache::Unknown, |directory| directory.cache);
        let cache = match known {
            Cache::Holds { fingerprint, checked } if checked != now => {
                match self.fingerprint(tree, inode) == fingerprint {
                    true => Cache::Holds { fingerprint, checked: now },
                    false => Cache::Unknown,
                }
            }
            known => known,
        };
        let directory = self.listings.directories.entry(ino).or_default();
        directory.cache = cache;
        let decision = match cache {
            Cache::Unknown if directory.readers > 0 => return Ok(CacheUse::Bypass),
            Cache::Unknown => CacheUse::DropFirst,
            Cache::Empty | Cache::Holds { .. } => CacheUse::Keep,
        };
        if decision == CacheUse::DropFirst {
            directory.names.clear();
        }
        directory.readers += 1;
        Ok(decision)
    }

    /// The entries of a directory by name. With `is_cached`, the kernel may add them to its cache.
    fn list(&mut self, tree: &Tree, ino: u64, is_cached: bool) -> Result<Vec<Listed>, FsError> {
        let (mut list, mut sum) = (Vec::new(), 0_u64);
        self.each_entry(tree, self.directory(tree, ino)?, |ino, kind, name| {
            sum = sum.wrapping_add(self.listings.share(ino, kind, name));
            list.push(Listed { offset: 0, ino, kind, name: Arc::clone(name) });
        });
        list[DOTS..].sort_by(|one, other| one.name.cmp(&other.name));
        for (entry, offset) in list.iter_mut().zip(1_u64..) {
            entry.offset = offset;
        }
        let served = Cache::Holds { fingerprint: sum, checked: self.stamp(tree) };
        let Listings { directories, hasher } = &mut self.listings;
        if let Some(directory) = directories.get_mut(&ino).filter(|_| is_cached) {
            directory.hash_offsets(hasher, &mut list[DOTS..]);
            directory.cache = match directory.cache {
                Cache::Empty => served,
                Cache::Holds { fingerprint, .. } if fingerprint == sum => served,
                Cache::Holds { .. } | Cache::Unknown => Cache::Unknown,
            };
        }
        Ok(list)
    }
}

impl Shared {
    pub(super) fn open_directory(&self, ino: u64) -> Result<Opened, FsError> {
        let decision = self.table().use_of_cache(&self.view.tree(), ino)?;
        // Explicitly, because some kernels keep the cache of a directory even without `FOPEN_KEEP_CACHE`.
        let is_dropped = decision == CacheUse::DropFirst && self.drop_pages(ino);
        let mut table = self.table();
        match (decision, table.listings.directories.get_mut(&ino)) {
            (CacheUse::DropFirst, Some(directory)) if is_dropped => directory.cache = Cache::Empty,
            (CacheUse::DropFirst, _) => table.listings.close(ino),
            (CacheUse::Keep | CacheUse::Bypass, _) => {}
        }
        let is_cached = is_dropped || decision == CacheUse::Keep;
        // It is listed at the first `readdir`.
        let handle = table.files.add(Handle::Directory { entries: Arc::default(), is_cached });
        let cached = FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE;
        Ok((handle, if is_cached { cached } else { FopenFlags::empty() }))
    }

    /// The listing that a handle reads at `offset`, and the index of its next entry. The listing is new at the beginning, and
    /// otherwise the one that the handle began with.
    pub(super) fn listing(
        &self,
        ino: u64,
        handle: u64,
        offset: u64,
    ) -> Result<(Arc<Vec<Listed>>, usize), FsError> {
        let mut table = self.table();
        let Some(Handle::Directory { mut entries, is_cached }) = table.files.handle(handle).cloned() else {
            return Err(FsError::Handle);
        };
        // A reader may seek first, or have begun in the cache. No listing is empty: it has `.` and `..`.
        if offset == 0 || entries.is_empty() {
            entries = Arc::new(table.list(&self.view.tree(), ino, is_cached)?);
            if let Some(Handle::Directory { entries: old, .. }) = table.files.handle_mut(handle) {
                old.clone_from(&entries);
            }
        }
        let position = table.listings.position(ino, &entries, offset);
        Ok((entries, position))
    }

    pub(super) fn close_directory(&self, ino: u64, handle: u64) {
        let mut table = self.table();
        if matches!(table.files.handle(handle), Some(Handle::Directory { is_cached: true, .. })) {
            table.listings.close(ino);
        }
        table.files.close(handle);
    }
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation};

    use super::*;
    use crate::mount::{files::OnConflict, inodes::ROOT_INO};

    fn put(tree: &mut Tree, path: &str) {
        let put =
            Operation::Put { path: path.parse().expect("a path"), expect: Expect::Any, content: "x".into() };
        tree.apply(1, 1, &put).expect("allowed");
    }

    /// Opens the root, lists it and closes it, as `Shared` does.
    fn read(table: &mut Table, tree: &Tree) -> CacheUse {
        let decision = table.use_of_cache(tree, ROOT_INO).expect("a directory");
        if decision == CacheUse::DropFirst {
            table.listings.directories.get_mut(&ROOT_INO).expect("opened").cache = Cache::Empty;
        }
        table.list(tree, ROOT_INO, decision != CacheUse::Bypass).expect("a directory");
        if decision != CacheUse::Bypass {
            table.listings.close(ROOT_INO);
        }
        decision
    }

    #[test]
    fn the_cache_is_kept_until_the_names_of_its_own_directory_change() {
        let (mut table, mut tree) = (Table::default(), Tree::new());
        tree.apply(1, 1, &Operation::Mkdir { path: "d".parse().expect("a path") }).expect("allowed");
        put(&mut tree, "a");
        assert_eq!([read(&mut table, &tree), read(&mut table, &tree)], [CacheUse::DropFirst, CacheUse::Keep]);

        put(&mut tree, "a");
        put(&mut tree, "d/elsewhere");
        assert_eq!(read(&mut table, &tree), CacheUse::Keep);

        put(&mut tree, "b");
        assert_eq!([read(&mut table, &tree), read(&mut table, &tree)], [CacheUse::DropFirst, CacheUse::Keep]);

        let ino = table.inodes.allocate();
        table.files.create(ino, (ROOT, Arc::from("unsent")), OnConflict::Merge, 1);
        assert_eq!(read(&mut table, &tree), CacheUse::DropFirst);
        table.files.mark_lost(ino, false);
        assert_eq!(read(&mut table, &tree), CacheUse::DropFirst);
    }

    #[test]
    fn an_outdated_cache_is_bypassed_while_another_handle_can_add_to_it() {
        let (mut table, mut tree) = (Table::default(), Tree::new());
        read(&mut table, &tree);
        assert_eq!(table.use_of_cache(&tree, ROOT_INO).expect("a directory"), CacheUse::Keep);
        put(&mut tree, "a");

        assert_eq!([read(&mut table, &tree), read(&mut table, &tree)], [CacheUse::Bypass; 2]);
        table.listings.close(ROOT_INO);
        assert_eq!(read(&mut table, &tree), CacheUse::DropFirst);
    }

    #[test]
    fn a_reader_continues_after_its_last_name_even_if_that_is_gone() {
        let (mut table, mut tree) = (Table::default(), Tree::new());
        for name in ["x4", "x2", "x6"] {
            put(&mut tree, name);
        }
        read(&mut table, &tree);
        let before = table.list(&tree, ROOT_INO, true).expect("a directory");
        let last = before.iter().find(|entry| &*entry.name == "x4").expect("listed").offset;
        let delete = Operation::Delete { path: "x4".parse().expect("a path"), expect: Expect::Any };
        tree.apply(1, 1, &delete).expect("allowed");
        for name in ["x5", "x1", "x3"] {
            put(&mut tree, name);
        }

        let after = table.list(&tree, ROOT_INO, true).expect("a directory");

        let rest = &after[table.listings.position(ROOT_INO, &after, last)..];
        assert_eq!(rest.iter().map(|entry| &*entry.name).collect::<Vec<_>>(), ["x5", "x6"]);
        assert!(before.iter().all(|entry| entry.offset == last || after.contains(entry)));
    }

    #[test]
    fn cached_or_not_a_listing_is_sorted_and_each_offset_leads_to_the_next_entry() {
        let (mut table, mut tree) = (Table::default(), Tree::new());
        (0..50).for_each(|number| put(&mut tree, &format!("file-{number}")));
        let ino = table.inodes.allocate();
        table.files.create(ino, (ROOT, Arc::from("+unsent")), OnConflict::Merge, 1);
        read(&mut table, &tree);
        for is_cached in [false, true] {
            let list = table.list(&tree, ROOT_INO, is_cached).expect("a directory");
            assert!(list[DOTS..].is_sorted_by(|one, next| one.name < next.name));
            for (index, entry) in list.iter().enumerate() {
                assert!(i64::try_from(entry.offset).is_ok());
                assert_eq!(table.listings.position(ROOT_INO, &list, entry.offset), index + 1);
            }
        }
    }
}
