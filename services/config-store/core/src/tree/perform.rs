//! Applies a validated operation. This step is infallible.

use std::{collections::BTreeMap, sync::Arc};

use super::{Root, Tree, check::Plan, may_be_guest};
use crate::{
    entry::{Entry, Head, Kind},
    log::ChangeKind,
};

/// The part of an entry that must be persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Touched {
    /// Its fields only.
    Head,
    /// Fields and content.
    Content,
    /// Nothing: the entry was deleted.
    Gone,
}

/// The effect of an applied operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effect {
    /// The tree's new version.
    pub version: u64,
    /// The entry that changed.
    pub inode: u64,
    /// The kind of change.
    pub kind: ChangeKind,
    /// The part to persist.
    pub touched: Touched,
    /// The removed entry: deleted, or replaced by a rename.
    pub removed: Option<u64>,
}

impl Tree {
    /// `None` if the plan changes nothing.
    pub(super) fn perform(&mut self, plan: Plan, writer: u32, mtime: u32) -> Option<Effect> {
        let version = self.root.version + 1;
        if matches!(plan, Plan::Nothing) {
            return None; // no version is used up
        }
        self.root = Root { version, writer, mtime };
        let stamp = |head: Head| Head { version, writer, mtime, ..head };
        let effect = |inode, kind, touched| Effect { version, inode, kind, touched, removed: None };
        Some(match plan {
            Plan::Nothing => unreachable!("returned above"),
            Plan::Insert { parent, name, kind, content } => {
                let head = stamp(Head { inode: version, parent, name, kind, version, writer, mtime });
                self.insert_entry(Entry::new(head, content));
                effect(version, ChangeKind::Created(kind), Touched::Content)
            }
            Plan::Replace { inode, content } => {
                self.alter(inode, |old| Entry::new(stamp(old.head().clone()), content));
                effect(inode, ChangeKind::Written, Touched::Content)
            }
            Plan::Touch { inode, mtime } => {
                self.alter(inode, |old| old.with_head(Head { version, writer, mtime, ..old.head().clone() }));
                effect(inode, ChangeKind::Touched, Touched::Head)
            }
            Plan::Move { inode, parent, name, over } => {
                self.relocate(inode, parent, name, over, stamp);
                Effect { removed: over, ..effect(inode, ChangeKind::Renamed, Touched::Head) }
            }
            Plan::Remove { inode } => {
                self.take(inode);
                self.children.remove(&inode);
                Effect { removed: Some(inode), ..effect(inode, ChangeKind::Deleted, Touched::Gone) }
            }
        })
    }

    fn relocate(
        &mut self,
        inode: u64,
        parent: u64,
        name: Arc<str>,
        over: Option<u64>,
        stamp: impl Fn(Head) -> Head,
    ) {
        if let Some(over) = over {
            self.take(over);
            self.children.remove(&over);
        }
        let old = self.take(inode);
        let head = stamp(Head { parent, name, ..old.head().clone() });
        self.insert_entry(old.with_head(head));
    }

    /// Replaces an entry with one of the same location and kind, so that no index changes.
    pub(super) fn alter(&mut self, inode: u64, new: impl FnOnce(&Entry) -> Entry) {
        let entry = Arc::make_mut(self.entries.get_mut(&inode).expect("the caller has looked it up"));
        self.bytes -= entry.content().len();
        self.sum.subtract(entry.hash());
        *entry = new(entry);
        self.bytes += entry.content().len();
        self.sum.add(entry.hash());
    }

    /// Adds an entry to all indexes.
    pub(super) fn insert_entry(&mut self, entry: Entry) {
        let head = entry.head();
        let (inode, parent, name) = (head.inode, head.parent, head.name.clone());
        if head.kind == Kind::Directory {
            self.children.entry(inode).or_default();
        }
        self.children.entry(parent).or_default().insert(name, inode);
        self.bytes += entry.content().len();
        self.sum.add(entry.hash());
        let may_be_guest = may_be_guest(&entry);
        self.entries.insert(inode, Arc::new(entry));
        if may_be_guest && let Some(guest) = self.guest_at(inode) {
            self.guests.insert(guest.vmid, inode);
        }
    }

    /// Removes an entry from all indexes; a directory keeps its own list of children.
    pub(super) fn take(&mut self, inode: u64) -> Entry {
        if let Some(guest) = self.guest_at(inode)
            && self.guests.get(&guest.vmid) == Some(&inode)
        {
            self.guests.remove(&guest.vmid);
        }
        let entry = self.entries.remove(&inode).expect("the plan names existing entries");
        let head = entry.head();
        if let Some(siblings) = self.children.get_mut(&head.parent)
            && siblings.get(&head.name) == Some(&inode)
        {
            siblings.remove(&head.name);
        }
        self.bytes -= entry.content().len();
        self.sum.subtract(entry.hash());
        Arc::unwrap_or_clone(entry)
    }

    /// Builds a tree from entries, for loading and for adopting another replica's state.
    pub(super) fn of_entries(root: Root, entries: BTreeMap<u64, Arc<Entry>>) -> Self {
        let mut tree = Self { root, ..Self::new() };
        for entry in entries.values() {
            let head = entry.head();
            if head.kind == Kind::Directory {
                tree.children.entry(head.inode).or_default();
            }
            tree.children.entry(head.parent).or_default().insert(head.name.clone(), head.inode);
            tree.bytes += entry.content().len();
            tree.sum.add(entry.hash());
        }
        tree.entries = entries;
        tree
    }
}
