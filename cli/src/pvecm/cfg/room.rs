//! How much a tree may hold, and how much it does.

use quorate_config_backup::{Node, Snapshot};

/// How much the tree may hold.
pub(super) const LIMITS: &str = "limits.cfg";
/// Bytes and entries that interim limits leave for themselves, and for others who write meanwhile.
const SPARE_BYTES: usize = 1 << 20;
const SPARE_ENTRIES: usize = 1000;

/// Room that is given, or taken.
#[derive(Debug, Clone, Default)]
pub(super) struct Room {
    /// Bytes of one file.
    pub(super) file: usize,
    /// Bytes of all files together.
    pub(super) total: usize,
    /// Files and directories.
    pub(super) entries: usize,
}

impl Room {
    /// The limits of a tree. The defaults are pmxcfs's.
    pub(super) fn given_by(tree: &Snapshot) -> Self {
        Self {
            file: limit(tree, "file").unwrap_or(1 << 20),
            total: limit(tree, "total").unwrap_or(128 << 20),
            entries: limit(tree, "entries").unwrap_or(262_144),
        }
    }

    /// What a tree holds.
    pub(super) fn taken_by(tree: &Snapshot) -> Self {
        let sizes = || tree.values().map(|entry| entry.node.size());
        Self { file: sizes().max().unwrap_or_default(), total: sizes().sum(), entries: tree.len() }
    }

    /// The larger of each.
    pub(super) fn at_least(&self, other: &Self) -> Self {
        Self {
            file: self.file.max(other.file),
            total: self.total.max(other.total),
            entries: self.entries.max(other.entries),
        }
    }

    /// With some to spare.
    pub(super) const fn ample(&self) -> Self {
        Self { file: self.file, total: self.total + SPARE_BYTES, entries: self.entries + SPARE_ENTRIES }
    }

    /// Where it is too small, one sentence each.
    pub(super) fn lacks(&self, needed: &Self) -> Vec<String> {
        let all = [
            ("file", self.file, needed.file),
            ("total", self.total, needed.total),
            ("entries", self.entries, needed.entries),
        ];
        let lacking = all.into_iter().filter(|(_, given, needed)| given < needed);
        lacking
            .map(|(key, _, needed)| format!("'{LIMITS}' must first allow '{key}: {needed}' or more"))
            .collect()
    }

    /// As a limits.cfg.
    pub(super) fn text(&self) -> String {
        format!("file: {}\ntotal: {}\nentries: {}\n", self.file, self.total, self.entries)
    }
}

/// What the limits.cfg of a tree says for a key. Whether the file makes sense is judged by configd.
fn limit(tree: &Snapshot, key: &str) -> Option<usize> {
    let Node::File(content) = &tree.get(LIMITS)?.node else { return None };
    let mut lines = std::str::from_utf8(content).ok()?.lines().filter_map(|line| line.split_once(':'));
    let value = lines.rfind(|(name, _)| name.trim() == key)?.1.trim();
    let mut units = [("K", 1_usize << 10), ("M", 1 << 20), ("G", 1 << 30), ("", 1)].into_iter();
    units.find_map(|(unit, factor)| value.strip_suffix(unit)?.parse::<usize>().ok()?.checked_mul(factor))
}
