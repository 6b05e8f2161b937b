//! Conflict copies: this replica's writes that the prevailing history lacks.
//!
//! A copy is stored in its own key space, in the batch that adopts the winner's state. Index 0 is a header, followed by the
//! modified entries and the log records. Only the operator removes copies.

mod restore;
mod undone;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};

pub use self::{
    restore::{RestorePlan, RestoreStep},
    undone::UndoneChanges,
};
use crate::{
    batch::{BatchBuilder, Space},
    entry::Entry,
    epoch::Epoch,
    log::{Change, ChangeKind, Log, Record},
    operation::RequestId,
    path::ConfigPath,
    tree::Tree,
    wire::{Put, Reader, WireError},
};

/// Identifies the abandoned history, and the version at which it diverged from the winner's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictHeader {
    /// Number of the copy on this node, from 0.
    pub number: u64,
    /// The epoch of the abandoned history.
    pub epoch: Epoch,
    /// Its last version.
    pub version: u64,
    /// The last version that it shares with the winner's.
    pub common: u64,
    /// The winner's epoch.
    pub winner_epoch: Epoch,
    /// The winner's version.
    pub winner_version: u64,
}

/// One item of a conflict copy as read back from storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConflictItem {
    /// Index 0.
    Header(ConflictHeader),
    /// An entry that the abandoned history modified, with its content.
    Entry {
        /// Its path in that history.
        path: ConfigPath,
        /// The entry.
        entry: Entry,
    },
    /// A log record of the abandoned history.
    Record(Record),
    /// The last item of a copy that needs no review: no acknowledged change of a user was undone. Releases up to 0.2.0 skip it.
    Harmless,
}

impl ConflictItem {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Header(header) => {
                out.put_u8(1);
                out.put_u64_le(header.number);
                out.put_epoch(header.epoch);
                out.put_u64_le(header.version);
                out.put_u64_le(header.common);
                out.put_epoch(header.winner_epoch);
                out.put_u64_le(header.winner_version);
            }
            Self::Entry { path, entry } => {
                out.put_u8(2);
                out.put_path(path);
                entry.encode(&mut out);
            }
            Self::Record(record) => {
                out.put_u8(3);
                record.encode_to(&mut out);
            }
            Self::Harmless => out.put_u8(4),
        }
        out.freeze()
    }

    /// Reads a stored item.
    ///
    /// # Errors
    /// [`WireError`] if the bytes are not a valid item.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes);
        let item = match reader.u8()? {
            1 => Self::Header(ConflictHeader {
                number: reader.u64()?,
                epoch: reader.epoch()?,
                version: reader.u64()?,
                common: reader.u64()?,
                winner_epoch: reader.epoch()?,
                winner_version: reader.u64()?,
            }),
            2 => Self::Entry { path: reader.path()?, entry: Entry::decode(&mut reader)? },
            3 => Self::Record(Record::decode(&mut reader)?),
            4 => Self::Harmless,
            value => return Err(WireError::Unknown { what: "conflict item", value: value.into() }),
        };
        reader.finish()?;
        Ok(item)
    }
}

/// The key of an item: number of the copy and index, both big-endian.
#[must_use]
pub fn conflict_key(number: u64, index: u32) -> Bytes {
    let mut key = BytesMut::with_capacity(12);
    key.put_u64(number);
    key.put_u32(index);
    key.freeze()
}

/// The items of a copy: all entries with a version above `header.common` or listed in `also`, and all records above it.
/// `may_matter` is false if no acknowledged change of a user can be among them.
pub(crate) fn items(
    header: &ConflictHeader,
    also: &[u64],
    tree: &Tree,
    log: &Log,
    winner: &Tree,
    may_matter: bool,
) -> Vec<ConflictItem> {
    let changed = |entry: &&Entry| entry.head().version > header.common || also.contains(&entry.inode());
    let located = |entry: &Entry| {
        Some(ConflictItem::Entry { path: tree.path_of(entry.inode())?, entry: entry.clone() })
    };
    let mut items = vec![ConflictItem::Header(header.clone())];
    items.extend(tree.entries().filter(changed).filter_map(located));
    let records = compacted(header, tree, log, winner).into_iter().chain(log.after(header.common).cloned());
    items.extend(records.map(ConflictItem::Record));
    if !may_matter || UndoneChanges::of(&items).are_in_effect(winner) {
        items.push(ConflictItem::Harmless);
    }
    items
}

/// Reconstructs the deletions and renames of common files that the log no longer covers. They get the common version.
fn compacted(header: &ConflictHeader, tree: &Tree, log: &Log, winner: &Tree) -> Vec<Record> {
    let common = header.common;
    if header.version <= common || log.get(common + 1).is_some() {
        return Vec::new();
    }
    let removed: BTreeSet<u64> = log.after(common).filter_map(|record| record.change.removed).collect();
    let record = |entry: &Entry| {
        let inode = entry.inode();
        let old = winner.path_of(inode)?;
        let (kind, path, from, removed) = match tree.path_of(inode) {
            None if !removed.contains(&inode) => (ChangeKind::Deleted, old, None, Some(inode)),
            Some(new) if new != old && tree.entry(inode)?.head().version > common => {
                (ChangeKind::Renamed, new, Some(old), None)
            }
            _ => return None,
        };
        let change = Change {
            version: common,
            kind,
            path,
            from,
            inode,
            removed,
            writer: 0,
            mtime: 0,
            caller: None,
            more: false,
        };
        Some(Record { epoch: header.epoch, chain: [0; 32], request: RequestId([0; 16]), change })
    };
    winner
        .entries()
        .filter(|entry| entry.inode() <= common && !entry.is_directory())
        .filter_map(record)
        .collect()
}

/// Adds a copy to a batch, and returns the paths of its entries.
pub(crate) fn keep(builder: &mut BatchBuilder, number: u64, items: Vec<ConflictItem>) -> Vec<ConfigPath> {
    let mut paths = Vec::new();
    for (index, item) in (0..).zip(items) {
        builder.put(Space::Conflict, conflict_key(number, index), item.encode());
        if let ConflictItem::Entry { path, .. } = item {
            paths.push(path);
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::Meta,
        checksum::Checksum,
        operation::{Expect, Operation},
    };

    #[test]
    fn a_copy_holds_what_was_changed_after_the_common_version() {
        // given: a tree of two files, the second one written after the histories parted
        let mut tree = Tree::new();
        for name in ["old", "new"] {
            let content = Bytes::copy_from_slice(name.as_bytes());
            let path = name.parse().unwrap();
            tree.apply(1, 1, &Operation::Put { path, expect: Expect::Any, content }).unwrap();
        }
        let header = ConflictHeader {
            number: 4,
            epoch: Epoch { seq: 4, rep: 1, round: 0 },
            version: 3,
            common: 2,
            winner_epoch: Epoch { seq: 8, rep: 2, round: 0 },
            winner_version: 9,
        };

        // when
        let mut builder = BatchBuilder::default();
        let paths =
            keep(&mut builder, 4, items(&header, &[], &tree, &Log::new(3, [0; 32]), &Tree::new(), true));
        let meta = Meta {
            promised: Epoch::LOCAL,
            epoch: Epoch::LOCAL,
            root: tree.root(),
            chain: [0; 32],
            checksum: Checksum::default(),
            conflicts: 5,
            committed: 0,
            electorates: Default::default(),
        };
        let batch = builder.cut(1, &meta);

        // then
        assert_eq!(paths, ["new".parse().unwrap()]);
        let stored = batch.writes.iter().filter(|write| write.space == Space::Conflict);
        let items: Vec<ConflictItem> =
            stored.map(|write| ConflictItem::decode(write.value.clone().unwrap()).unwrap()).collect();
        assert_eq!(items[0], ConflictItem::Header(header));
        assert!(matches!(&items[1], ConflictItem::Entry { entry, .. } if &entry.content()[..] == b"new"));
        assert_eq!(items.len(), 2);
    }

    #[test]
    fn the_stored_marker_of_a_harmless_copy_is_read_and_written() {
        let stored = Bytes::from_static(include_bytes!("../tests/data/conflict-harmless-v1"));
        assert_eq!(ConflictItem::Harmless.encode(), stored);
        assert_eq!(ConflictItem::decode(stored), Ok(ConflictItem::Harmless));
    }
}
