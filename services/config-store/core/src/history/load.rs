//! Loads the history's records and content references from storage.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{FileVersion, History, Stored, place};
use crate::tree::Tree;

impl History {
    /// Loads the history, given the tree and all stored contents. Also returns the keys of unreferenced
    /// contents.
    pub(crate) fn load(
        mut records: Vec<FileVersion>,
        tree: &Tree,
        contents: &BTreeMap<(u64, u64), Bytes>,
    ) -> (Self, Vec<(u64, u64)>) {
        let mut history = Self::default();
        let sized = contents.iter().map(|(place, content)| (*place, content.len()));
        history.contents = sized.map(|(place, size)| (place, Stored { size, ..Stored::default() })).collect();
        for entry in tree.entries() {
            if let Some(stored) = history.contents.get_mut(&place(entry)) {
                stored.live = true;
            }
        }
        records.sort_by_key(|record| record.version);
        records.into_iter().for_each(|record| history.take(record));
        let unused = |(_, stored): &(&(u64, u64), &Stored)| stored.records == 0 && !stored.live;
        let garbage: Vec<(u64, u64)> =
            history.contents.iter().filter(unused).map(|(place, _)| *place).collect();
        history.contents.retain(|_, stored| stored.records > 0 || stored.live);
        history.bytes =
            history.contents.values().filter(|stored| !stored.live).map(|stored| stored.size).sum();
        (history, garbage)
    }

    fn take(&mut self, mut record: FileVersion) {
        if let Some(content) = record.content.filter(|content| content.size > 0) {
            match self.contents.get_mut(&(record.inode, content.stored)) {
                Some(stored) => stored.records += 1,
                None => record.content = None,
            }
        }
        self.append(record);
    }

    /// Decodes a stored record; `None` if it is malformed, in which case the history omits it.
    pub(crate) fn read(key: &[u8], value: Bytes) -> Option<FileVersion> {
        FileVersion::decode(Bytes::copy_from_slice(key), value).ok()
    }
}
