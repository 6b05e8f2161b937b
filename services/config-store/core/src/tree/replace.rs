//! Imports entries from storage or from the winner of a synchronisation.
//!
//! Unlike an operation, this does not increment the version. The result is validated as a whole, which rejects
//! orphans, duplicate names and duplicate VMIDs.

use std::collections::{BTreeMap, BTreeSet};

use super::{Root, Tree};
use crate::entry::{Entry, ROOT};

/// Entries to insert and to remove, and the resulting version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// Version, writer and mtime of the result.
    pub root: Root,
    /// New and changed entries.
    pub entries: Vec<Entry>,
    /// Inodes to remove; those that do not exist are ignored.
    pub removed: Vec<u64>,
}

/// The reason a set of entries is not a valid tree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplaceError {
    /// An entry's parent does not exist, is a file, or is a descendant of the entry.
    #[error("entry {inode} has no parent directory")]
    Orphan {
        /// The entry.
        inode: u64,
    },
    /// Two entries of one directory have the same name, or an entry has the root's inode.
    #[error("entry {inode} has a duplicate name or inode number")]
    Duplicate {
        /// The entry.
        inode: u64,
    },
    /// An entry is newer than the tree, or a directory has content.
    #[error("entry {inode} is inconsistent, or newer than the tree")]
    Contradiction {
        /// The entry.
        inode: u64,
    },
    /// Two configurations have the same VMID.
    #[error("VMID {vmid} has two configurations")]
    DuplicateGuest {
        /// The VMID.
        vmid: u32,
    },
}

impl Tree {
    /// This tree with some entries replaced.
    ///
    /// # Errors
    /// [`ReplaceError`] if the result is not a valid tree.
    pub fn replaced(&self, replacement: Replacement) -> Result<Self, ReplaceError> {
        let mut entries = self.entries.clone();
        for inode in &replacement.removed {
            entries.remove(inode);
        }
        for entry in replacement.entries {
            entries.insert(entry.inode(), entry.into());
        }
        let mut tree = Self::of_entries(replacement.root, entries);
        tree.check_shape()?;
        tree.register_guests()?;
        Ok(tree)
    }

    fn check_shape(&self) -> Result<(), ReplaceError> {
        let mut names = BTreeSet::new();
        for entry in self.entries.values() {
            let head = entry.head();
            let inode = head.inode;
            if inode == ROOT || !names.insert((head.parent, head.name.clone())) {
                return Err(ReplaceError::Duplicate { inode });
            }
            if head.version > self.root.version || (entry.is_directory() && !entry.content().is_empty()) {
                return Err(ReplaceError::Contradiction { inode });
            }
            if head.name.contains(['/', '\0']) || matches!(head.name.as_ref(), "." | "..") {
                return Err(ReplaceError::Contradiction { inode });
            }
        }
        self.check_reachable()
    }

    /// Checks that every entry is reachable from the root, by counting the entries of a traversal.
    fn check_reachable(&self) -> Result<(), ReplaceError> {
        let mut reached = BTreeSet::new();
        let mut directories = vec![ROOT];
        while let Some(directory) = directories.pop() {
            for child in self.children(directory) {
                reached.insert(child.inode());
                if child.is_directory() {
                    directories.push(child.inode());
                }
            }
        }
        match self.entries.keys().find(|inode| !reached.contains(inode)) {
            Some(&inode) => Err(ReplaceError::Orphan { inode }),
            None => Ok(()),
        }
    }

    fn register_guests(&mut self) -> Result<(), ReplaceError> {
        let mut guests = BTreeMap::new();
        for &inode in self.entries.keys() {
            if let Some(guest) = self.guest_at(inode)
                && guests.insert(guest.vmid, inode).is_some()
            {
                return Err(ReplaceError::DuplicateGuest { vmid: guest.vmid });
            }
        }
        self.guests = guests;
        Ok(())
    }
}
