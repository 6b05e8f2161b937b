//! The memdb: the whole tree in memory, with the rules of inode, version, writer and mtime.
//!
//! - The tree has one version, which every successful operation increments; an empty tree has version 1.
//! - A new entry's inode is the version that created it.
//! - A rejected operation changes nothing.
//!
//! An operation is first validated (`check.rs`, read-only) and then applied (`perform.rs`, infallible), so every
//! replica reaches the same result. Each operation of a transaction is validated against the result of the
//! preceding ones; a rejection rolls those back (`transact.rs`). Operations and VMID
//! uniqueness follow pmxcfs.

mod check;
mod error;
mod follow;
mod perform;
mod replace;
mod transact;

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

pub(crate) use check::Quota;
pub use error::OperationError;
pub use follow::{Place, Touch};
pub use perform::{Effect, Touched};
use quorate_formats::limits;
pub use quorate_formats::{
    limits::{ENTRIES_MAX, FILE_CEILING, FILE_MAX, Limits, LimitsError, TREE_BYTES_MAX},
    paths::LIMITS_CFG as LIMITS_PATH,
};
pub use replace::{ReplaceError, Replacement};
pub use transact::Step;

use crate::{
    checksum::Checksum,
    entry::{Entry, Kind, ROOT},
    guest::GuestConfig,
    path::ConfigPath,
};

/// Version of an empty tree, as in pmxcfs.
pub const EMPTY_VERSION: u64 = 1;
// The largest permitted file must fit into one transaction.
const _: () = assert!(FILE_CEILING == crate::transaction::TRANSACTION_BYTES_MAX);
/// The directory whose subdirectories are locks.
pub const LOCK_DIRECTORY: &str = quorate_formats::paths::LOCKS;
/// Path of the cluster configuration in the tree.
pub const COROSYNC_CONF: &str = "corosync.conf";

/// Version, writer and mtime of the last operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Root {
    /// The tree's version.
    pub version: u64,
    /// Node id of the last writer; 0 stand-alone.
    pub writer: u32,
    /// The writer's clock at that time, whole UTC seconds.
    pub mtime: u32,
}

/// The replicated tree.
#[derive(Debug, Clone)]
pub struct Tree {
    root: Root,
    /// The map's nodes are half empty, so it holds pointers.
    entries: BTreeMap<u64, Arc<Entry>>,
    children: BTreeMap<u64, BTreeMap<Arc<str>, u64>>,
    guests: BTreeMap<u32, u64>,
    bytes: usize,
    sum: Checksum,
}

impl Default for Tree {
    fn default() -> Self {
        Self::new()
    }
}

impl Tree {
    /// An empty tree of version 1.
    #[must_use]
    pub fn new() -> Self {
        Self {
            root: Root { version: EMPTY_VERSION, writer: 0, mtime: 0 },
            entries: BTreeMap::new(),
            children: BTreeMap::from([(ROOT, BTreeMap::new())]),
            guests: BTreeMap::new(),
            bytes: 0,
            sum: Checksum::default(),
        }
    }

    /// Version, writer and mtime of the last operation.
    #[must_use]
    pub fn root(&self) -> Root {
        self.root
    }

    /// The tree's version.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.root.version
    }

    /// The number of entries, excluding the root.
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// The total size of all files in bytes.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.bytes
    }

    /// The active limits.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let file = self.child(ROOT, LIMITS_PATH);
        // Validation keeps an invalid `limits.cfg` out of the tree.
        file.and_then(|file| Limits::parse(file.content()).ok()).unwrap_or_default()
    }

    /// The maximum size of the file at this path in bytes. A file that already exceeds the limit may keep its size.
    /// `limits.cfg` has its own limit, so that a limit that is too low can be corrected.
    #[must_use]
    pub fn file_max(&self, path: &ConfigPath) -> usize {
        if path.as_str() == LIMITS_PATH {
            return limits::TEXT_MAX;
        }
        self.limits().file.max(self.get(path).map_or(0, |entry| entry.content().len()))
    }

    /// The sum of all entries' hashes and the root's: equal on replicas of the same history.
    #[must_use]
    pub fn checksum(&self) -> Checksum {
        let mut sum = self.sum;
        let mut root = [0; 32];
        root[..8].copy_from_slice(&self.root.version.to_le_bytes());
        root[8..12].copy_from_slice(&self.root.writer.to_le_bytes());
        root[12..16].copy_from_slice(&self.root.mtime.to_le_bytes());
        sum.add(&root);
        sum
    }

    /// The entry with this inode; `None` for the root too.
    #[must_use]
    pub fn entry(&self, inode: u64) -> Option<&Entry> {
        self.entries.get(&inode).map(Arc::as_ref)
    }

    /// The entry at this path; `None` for the root too.
    #[must_use]
    pub fn get(&self, path: &ConfigPath) -> Option<&Entry> {
        self.entry(self.resolve(path).ok()?)
    }

    /// The entry at a path that is given as text; `None` also if that text is no valid path.
    #[must_use]
    pub fn lookup(&self, path: &str) -> Option<&Entry> {
        self.get(&path.parse().ok()?)
    }

    /// The entry called `name` in a directory.
    #[must_use]
    pub fn child(&self, directory: u64, name: &str) -> Option<&Entry> {
        self.entry(*self.children.get(&directory)?.get(name)?)
    }

    /// The inode at this path; [`ROOT`] for the root.
    ///
    /// # Errors
    /// [`OperationError::NotFound`] or [`OperationError::NotADirectory`], with the part that is missing
    /// or not a directory.
    pub fn resolve(&self, path: &ConfigPath) -> Result<u64, OperationError> {
        let mut inode = ROOT;
        let first = |count: usize| -> ConfigPath {
            let names: Vec<&str> = path.names().take(count).collect();
            names.join("/").parse().expect("the beginning of a valid path")
        };
        for (depth, name) in path.names().enumerate() {
            let Some(children) = self.children.get(&inode) else {
                return Err(OperationError::NotADirectory { path: first(depth) });
            };
            inode = *children.get(name).ok_or_else(|| OperationError::NotFound { path: first(depth + 1) })?;
        }
        Ok(inode)
    }

    /// The path of an entry; `None` if there is no such entry.
    #[must_use]
    pub fn path_of(&self, inode: u64) -> Option<ConfigPath> {
        let mut names = Vec::new();
        let mut at = inode;
        while at != ROOT {
            let head = self.entry(at)?.head();
            names.push(head.name.as_ref());
            at = head.parent;
        }
        names.reverse();
        names.join("/").parse().ok()
    }

    /// The entries of a directory, sorted by name; empty if the inode is not a directory.
    pub fn children(&self, directory: u64) -> impl Iterator<Item = &Entry> {
        let inodes = self.children.get(&directory).into_iter().flat_map(BTreeMap::values);
        inodes.filter_map(|inode| self.entry(*inode))
    }

    /// The entries of a directory, starting at a name that need not exist.
    pub fn children_from(&self, directory: u64, first: &str) -> impl Iterator<Item = &Entry> {
        let from = (Bound::Included(first), Bound::Unbounded);
        let names = self.children.get(&directory).map(|names| names.range::<str, _>(from));
        names.into_iter().flatten().filter_map(|(_, inode)| self.entry(*inode))
    }

    /// All entries, by inode.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.values().map(Arc::as_ref)
    }

    /// All guests by VMID, each with the inode of its configuration.
    #[must_use]
    pub fn guests(&self) -> &BTreeMap<u32, u64> {
        &self.guests
    }

    fn is_empty_directory(&self, inode: u64) -> bool {
        self.children.get(&inode).is_some_and(BTreeMap::is_empty)
    }

    fn guest_at(&self, inode: u64) -> Option<GuestConfig> {
        if !may_be_guest(self.entry(inode)?) {
            return None;
        }
        GuestConfig::of(&self.path_of(inode)?)
    }
}

/// Whether the entry can be a guest configuration, judging by its kind and name alone.
fn may_be_guest(entry: &Entry) -> bool {
    entry.head().kind == Kind::File && entry.head().name.ends_with(".conf")
}

#[cfg(test)]
mod tests;
