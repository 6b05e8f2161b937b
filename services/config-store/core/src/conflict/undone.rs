//! The users' changes in a conflict copy, reduced to their net effect on each file and guest.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_formats::{guest::config::without_lock, paths::RESOLVED_CONFLICTS};

use super::ConflictItem;
use crate::{
    authorship::{is_automatic, is_user_change},
    entry::Entry,
    guest::GuestConfig,
    log::{Change, ChangeKind},
    path::ConfigPath,
    sha256::sha256,
    tree::Tree,
};

/// The target of a change. A guest keeps its identity when its config moves.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    File(ConfigPath),
    Guest(u32),
}

impl Subject {
    fn of(path: &ConfigPath) -> Self {
        GuestConfig::of(path).map_or_else(|| Self::File(path.clone()), |guest| Self::Guest(guest.vmid))
    }

    pub(super) fn find<'a>(&self, tree: &'a Tree) -> Option<(ConfigPath, &'a Entry)> {
        let entry = match self {
            Self::File(path) => tree.get(path)?,
            Self::Guest(vmid) => tree.entry(*tree.guests().get(vmid)?)?,
        };
        Some((tree.path_of(entry.inode())?, entry))
    }

    /// A guest's lock belongs to an operation of the abandoned history, and is neither compared nor restored.
    pub(super) fn content(&self, entry: &Entry) -> Bytes {
        match (self, std::str::from_utf8(entry.content())) {
            (Self::Guest(_), Ok(text)) => without_lock(text).into(),
            _ => entry.content().clone(),
        }
    }
}

/// The final state of a subject in the abandoned history.
#[derive(Debug, Clone)]
pub(super) struct NetChange {
    pub(super) path: ConfigPath,
    /// `None` if it was deleted.
    pub(super) content: Option<Bytes>,
    /// Whether it existed when the histories diverged.
    pub(super) existed: bool,
    /// Whether a user may have chosen `path`. Otherwise a guest stays on its current node.
    pub(super) is_placed: bool,
}

impl NetChange {
    pub(super) fn is_in_effect(&self, subject: &Subject, tree: &Tree) -> bool {
        match (subject.find(tree).filter(|(_, entry)| !entry.is_directory()), &self.content) {
            (Some((path, entry)), Some(content)) => {
                (path == self.path || !self.is_placed) && subject.content(entry) == *content
            }
            (current, content) => current.is_none() && content.is_none(),
        }
    }
}

/// The users' changes to files that a conflict copy holds.
#[derive(Debug, Clone, Default)]
pub struct UndoneChanges {
    pub(super) common: u64,
    pub(super) changes: BTreeMap<Subject, NetChange>,
    /// Subjects that one transaction or rename changed together.
    pub(super) transactions: BTreeSet<BTreeSet<Subject>>,
    is_harmless: bool,
}

impl UndoneChanges {
    /// Evaluates all items of one copy.
    #[must_use]
    pub fn of(items: &[ConflictItem]) -> Self {
        let (mut undone, mut entries, mut records, mut version) =
            (Self::default(), Vec::new(), Vec::new(), 0);
        for item in items {
            match item {
                ConflictItem::Header(header) => (undone.common, version) = (header.common, header.version),
                ConflictItem::Entry { path, entry } => entries.push((path, entry)),
                ConflictItem::Record(record) => records.push(&record.change),
                ConflictItem::Harmless => undone.is_harmless = true,
            }
        }
        let logged: BTreeSet<u64> = records.iter().map(|change| change.version).collect();
        let common = undone.common;
        let is_complete = logged.range(common + 1..).count() as u64 == version.saturating_sub(common);
        records.split_inclusive(|change| !change.more).for_each(|transaction| undone.replay(transaction));
        for (path, entry) in entries.into_iter().filter(|(_, entry)| !entry.is_directory()) {
            let (subject, version) = (Subject::of(path), entry.head().version);
            // With a complete log, an entry that no user's change names was only touched, or moved by HA.
            if version <= common || (is_complete && !undone.changes.contains_key(&subject)) {
                continue;
            }
            let change = undone.note(path, entry.inode() <= common);
            change.content = Some(subject.content(entry));
        }
        undone.changes.retain(|_, change| {
            (change.existed || change.content.is_some()) && !is_automatic(change.path.as_str())
        });
        undone
    }

    fn replay(&mut self, transaction: &[&Change]) {
        if !is_user_change(transaction, &[]) {
            return;
        }
        let mut subjects = BTreeSet::new();
        for change in transaction {
            let existed = match change.kind {
                ChangeKind::Touched => continue,
                ChangeKind::Created(_) => false,
                ChangeKind::Renamed => change.removed.is_some(),
                ChangeKind::Written | ChangeKind::Deleted => true,
            };
            let subject = Subject::of(&change.path);
            if let Some(from) = &change.from {
                self.note(from, true);
                subjects.insert(Subject::of(from));
            }
            self.note(&change.path, existed).is_placed |= !existed;
            subjects.insert(subject);
        }
        self.transactions.insert(subjects);
    }

    /// The first mention of a subject determines whether it existed, and the last one its path.
    fn note(&mut self, path: &ConfigPath, existed: bool) -> &mut NetChange {
        let new = NetChange { path: path.clone(), content: None, existed, is_placed: false };
        let change = self.changes.entry(Subject::of(path)).or_insert(new);
        change.path = path.clone();
        change
    }

    /// Whether `tree` has the effect of every change.
    pub(super) fn are_in_effect(&self, tree: &Tree) -> bool {
        self.changes.iter().all(|(subject, change)| change.is_in_effect(subject, tree))
    }

    /// Identifies the changes. It is the same on all nodes that lost them.
    #[must_use]
    pub fn id(&self) -> String {
        let mut text = self.common.to_le_bytes().to_vec();
        for change in self.changes.values() {
            text.extend(sha256(change.path.as_str().as_bytes()));
            text.extend(change.content.as_ref().map_or([0; 32], |content| sha256(content)));
        }
        format!("{:016x}", sha256(&text)[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
    }

    pub(super) fn marker(&self) -> ConfigPath {
        format!("{RESOLVED_CONFLICTS}/{}", self.id()).parse().expect("hex digits are a valid name")
    }

    /// The number of files and guests whose possibly acknowledged changes were undone.
    #[must_use]
    pub fn count(&self) -> usize {
        if self.is_harmless { 0 } else { self.changes.len() }
    }

    /// Whether the administrator has restored or dismissed these changes.
    #[must_use]
    pub fn is_resolved(&self, tree: &Tree) -> bool {
        tree.get(&self.marker()).is_some()
    }
}
