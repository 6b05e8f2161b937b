//! Maps entries to the kernel's inode numbers, and tracks the kernel's cached attributes and names.
//!
//! | number | use |
//! |---|---|
//! | 1 | the root |
//! | 2 to 11 | links and generated files in the root (`fixed.rs`) |
//! | from 0x100 | entries of the tree: their inode plus 0x100 |
//! | from 2^62 | files that were created here before they were in the tree; entries whose number a lost file has kept |
//!
//! A number is stable until the kernel forgets it. When the whole tree is replaced, numbers whose meaning changed get a new
//! generation. The kernel then treats them as different files, and fails operations on the old ones.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use config_store_core::ROOT;

/// The root's number.
pub(super) const ROOT_INO: u64 = 1;
const TREE: u64 = 0x100;
const OURS: u64 = 1 << 62;

/// A name in a directory of the tree.
pub(super) type Key = (u64, Arc<str>);

#[derive(Debug, Default)]
struct Known {
    /// The FUSE lookup count.
    lookups: u64,
    /// The name that the kernel last received for it.
    place: Option<Key>,
    /// Version of the attributes that the kernel last received; 0 if they were not from the tree.
    attr_version: u64,
    /// Version of the entry that the kernel's pages may hold.
    pages: u64,
    /// Its previous names. Their invalidations may have been dropped.
    left: HashSet<Key>,
    generation: u64,
}

impl Known {
    fn move_to(&mut self, place: Option<Key>) {
        if self.place != place {
            self.left.extend(std::mem::replace(&mut self.place, place));
        }
    }
}

/// The validity of the kernel's cache of a file when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cached {
    /// The size may be stale, so the page cache must be bypassed.
    Stale,
    /// The size is current, but the pages may be stale.
    Attributes,
    /// Attributes and pages are current.
    Pages,
}

/// The inodes that the kernel knows.
#[derive(Debug, Default)]
pub(super) struct Inodes {
    known: HashMap<u64, Known>,
    /// Inodes in the tree of files that were created here, by number.
    entered: HashMap<u64, u64>,
    /// The reverse.
    numbers: HashMap<u64, u64>,
    /// Numbers in place of those that lost files have kept, by inode. They stay when the kernel forgets them.
    substitutes: HashMap<u64, u64>,
    /// The reverse.
    substituted: HashMap<u64, u64>,
    allocated: u64,
    renumberings: u64,
    /// Names that requests in progress are changing. The kernel learns their new state from the replies.
    busy: HashMap<Key, usize>,
}

impl Inodes {
    /// The generation of a number.
    pub(super) fn generation(&self, ino: u64) -> u64 {
        self.known.get(&ino).map_or(0, |known| known.generation)
    }

    /// A counter of events that may have renumbered an entry.
    pub(super) fn renumberings(&self) -> u64 {
        self.renumberings
    }

    /// The number of an entry of the tree.
    pub(super) fn of_entry(&self, inode: u64) -> u64 {
        self.numbers.get(&inode).copied().unwrap_or_else(|| self.own(inode))
    }

    /// The number of an entry that was not created here.
    fn own(&self, inode: u64) -> u64 {
        if inode == ROOT {
            return ROOT_INO;
        }
        self.substitutes.get(&inode).copied().unwrap_or(TREE + inode)
    }

    /// A lost file keeps this number: an entry that has its inode, now or later, gets another one.
    pub(super) fn retire(&mut self, ino: u64) {
        let Some(inode) = self.entry_of(ino).filter(|inode| self.own(*inode) == ino) else { return };
        let substitute = self.allocate();
        self.substituted.remove(&ino);
        self.substituted.insert(substitute, inode);
        self.substitutes.insert(inode, substitute);
        self.renumberings += 1;
    }

    /// All numbers by which the kernel may know an entry. A file that was created here may have two.
    pub(super) fn all_of_entry(&self, inode: u64) -> impl Iterator<Item = u64> {
        [Some(self.own(inode)), self.numbers.get(&inode).copied()].into_iter().flatten()
    }

    /// The entry of the tree that has this number.
    pub(super) fn entry_of(&self, ino: u64) -> Option<u64> {
        match ino {
            ROOT_INO => Some(ROOT),
            OURS.. => self.entered.get(&ino).or_else(|| self.substituted.get(&ino)).copied(),
            TREE.. if !self.substitutes.contains_key(&(ino - TREE)) => Some(ino - TREE),
            _ => None,
        }
    }

    /// Allocates a number for a file that is not in the tree yet.
    pub(super) fn allocate(&mut self) -> u64 {
        self.allocated += 1;
        OURS + self.allocated
    }

    /// Records that a file created here was committed under this inode.
    pub(super) fn entered(&mut self, ino: u64, inode: u64) {
        self.entered.insert(ino, inode);
        self.numbers.insert(inode, ino);
        self.renumberings += 1;
    }

    /// Records a lookup reply for an entry and its name. Returns the entry's previous name if that must be invalidated: the
    /// notice of the rename is still queued, and will no longer find the entry under that name.
    pub(super) fn record_lookup(&mut self, ino: u64, place: Option<Key>) -> Option<Key> {
        let known = self.known.entry(ino).or_default();
        let previous = known.place.clone().filter(|previous| Some(previous) != place.as_ref());
        known.lookups += 1;
        known.move_to(place);
        previous.filter(|previous| !self.is_busy(previous))
    }

    /// Records that the kernel received an entry's attributes at this version; 0 if they are not from the tree.
    pub(super) fn record_attributes(&mut self, ino: u64, version: u64) {
        self.known.entry(ino).or_default().attr_version = version;
    }

    /// The validity of the kernel's cache of a file that is being opened at this version. The kernel drops stale pages.
    pub(super) fn opened(&mut self, ino: u64, version: u64) -> Cached {
        let Some(known) = self.known.get_mut(&ino) else { return Cached::Stale };
        if known.attr_version != version {
            return Cached::Stale;
        }
        let before = std::mem::replace(&mut known.pages, version);
        if before == version { Cached::Pages } else { Cached::Attributes }
    }

    /// The kernel has moved an entry itself, or removed it.
    pub(super) fn moved(&mut self, ino: u64, place: Option<Key>) {
        if let Some(known) = self.known.get_mut(&ino) {
            known.move_to(place);
        }
    }

    /// Decrements an entry's lookup count by `times`.
    pub(super) fn forget(&mut self, ino: u64, times: u64) {
        let Some(known) = self.known.get_mut(&ino) else { return };
        known.lookups = known.lookups.saturating_sub(times);
        if known.lookups > 0 {
            return;
        }
        self.known.remove(&ino);
        if let Some(inode) = self.entered.remove(&ino)
            && self.numbers.get(&inode) == Some(&ino)
        {
            self.numbers.remove(&inode);
            self.renumberings += 1;
        }
    }

    /// Whether the kernel knows this number. It always knows the root.
    pub(super) fn knows(&self, ino: u64) -> bool {
        ino == ROOT_INO || self.known.contains_key(&ino)
    }

    /// The name that the kernel last received for an entry.
    pub(super) fn place(&self, ino: u64) -> Option<&Key> {
        self.known.get(&ino)?.place.as_ref()
    }

    /// All numbers that the kernel knows, except the root's.
    pub(super) fn all(&self) -> impl Iterator<Item = u64> {
        self.known.keys().copied()
    }

    /// All names by which the kernel may know an entry.
    pub(super) fn names(&self) -> impl Iterator<Item = &Key> {
        self.known.values().flat_map(|known| known.place.iter().chain(&known.left))
    }

    /// Marks a name as being changed by a request, until [`Self::leave`].
    pub(super) fn enter(&mut self, key: &Key) {
        *self.busy.entry(key.clone()).or_default() += 1;
    }

    /// Reverses [`Self::enter`].
    pub(super) fn leave(&mut self, key: &Key) {
        if let Some(count) = self.busy.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.busy.remove(key);
            }
        }
    }

    /// Whether a request changes this name.
    pub(super) fn is_busy(&self, key: &Key) -> bool {
        self.busy.contains_key(key)
    }

    /// Records that the whole tree was replaced. All numbers that are not `kept` may now mean other entries.
    pub(super) fn renew(&mut self, kept: &HashSet<u64>) {
        self.entered.retain(|ino, _| kept.contains(ino));
        self.numbers.retain(|_, ino| kept.contains(&*ino));
        self.renumberings += 1;
        for (ino, known) in &mut self.known {
            (known.attr_version, known.pages) = (0, 0);
            known.left.clear();
            if *ino >= TREE && !kept.contains(ino) {
                known.place = None;
                known.generation += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        (ROOT, Arc::from(name))
    }

    #[test]
    fn entries_have_numbers_and_numbers_lead_to_entries() {
        let inodes = Inodes::default();
        for inode in [ROOT, 2, 262_144, 1 << 40] {
            assert_eq!(inodes.entry_of(inodes.of_entry(inode)), Some(inode));
        }
        assert_eq!((inodes.entry_of(2), inodes.entry_of(11), inodes.entry_of(OURS + 1)), (None, None, None));
    }

    #[test]
    fn a_file_created_here_keeps_its_number_until_it_is_forgotten() {
        let mut inodes = Inodes::default();
        let ino = inodes.allocate();
        inodes.record_lookup(ino, Some(key("a")));
        inodes.entered(ino, 7);
        assert_eq!((inodes.of_entry(7), inodes.entry_of(ino)), (ino, Some(7)));
        assert_eq!(inodes.all_of_entry(7).collect::<Vec<_>>(), [TREE + 7, ino]);

        inodes.record_lookup(ino, Some(key("a")));
        inodes.forget(ino, 1);
        assert!(inodes.knows(ino));
        inodes.forget(ino, 1);
        assert!(!inodes.knows(ino));
        assert_eq!((inodes.of_entry(7), inodes.entry_of(ino)), (TREE + 7, None));
        assert_ne!(inodes.allocate(), ino);
    }

    #[test]
    fn a_name_is_busy_until_the_last_request_is_done() {
        let mut inodes = Inodes::default();
        inodes.enter(&key("a"));
        inodes.enter(&key("a"));
        inodes.leave(&key("a"));
        assert!(inodes.is_busy(&key("a")) && !inodes.is_busy(&key("b")));
        inodes.leave(&key("a"));
        assert!(!inodes.is_busy(&key("a")));
    }

    #[test]
    fn pages_are_kept_only_for_the_version_that_the_kernel_knows() {
        let mut inodes = Inodes::default();
        assert_eq!(inodes.opened(300, 5), Cached::Stale);
        inodes.record_lookup(300, Some(key("a")));
        inodes.record_attributes(300, 5);
        assert_eq!((inodes.opened(300, 5), inodes.opened(300, 5)), (Cached::Attributes, Cached::Pages));
        assert_eq!(inodes.opened(300, 6), Cached::Stale, "it changed, and the kernel does not know yet");
        inodes.record_attributes(300, 6);
        assert_eq!((inodes.opened(300, 6), inodes.opened(300, 6)), (Cached::Attributes, Cached::Pages));
    }

    #[test]
    fn another_tree_is_another_generation() {
        let mut inodes = Inodes::default();
        let ino = inodes.of_entry(3);
        inodes.record_lookup(ino, Some(key("a")));
        inodes.renew(&HashSet::from([ino]));
        assert_eq!((inodes.generation(ino), inodes.place(ino)), (0, Some(&key("a"))));
        inodes.renew(&HashSet::new());
        assert_eq!((inodes.generation(ino), inodes.place(ino), inodes.knows(ino)), (1, None, true));
    }
}
