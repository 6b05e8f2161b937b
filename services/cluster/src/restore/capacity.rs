//! The limits of a config store, and its usage in the same terms.

use quorate_config_backup::Snapshot;
use quorate_formats::{limits::Limits, paths::LIMITS_CFG};

/// Headroom that interim limits leave for their own file and for concurrent writers.
const SPARE_BYTES: usize = 1 << 20;
const SPARE_ENTRIES: usize = 1000;

/// No capacity at all.
pub(super) const ZERO: Limits = Limits { file: 0, total: 0, entries: 0 };

/// The limits that a snapshot's `limits.cfg` sets; the defaults if it is missing or invalid.
pub(super) fn limits(snapshot: &Snapshot) -> Limits {
    super::content(snapshot, LIMITS_CFG).and_then(|content| Limits::parse(content).ok()).unwrap_or_default()
}

/// The lowest limits that a snapshot satisfies.
pub(super) fn usage(snapshot: &Snapshot) -> Limits {
    let sizes = || snapshot.values().map(|entry| entry.node.size());
    Limits { file: sizes().max().unwrap_or_default(), total: sizes().sum(), entries: snapshot.len() }
}

/// The higher value of each limit.
pub(super) fn max(a: Limits, b: Limits) -> Limits {
    Limits { file: a.file.max(b.file), total: a.total.max(b.total), entries: a.entries.max(b.entries) }
}

pub(super) const fn with_headroom(limits: Limits) -> Limits {
    Limits { file: limits.file, total: limits.total + SPARE_BYTES, entries: limits.entries + SPARE_ENTRIES }
}

/// Whether a store of this size stays writable under `limits`.
pub(super) fn has_headroom(limits: Limits, bytes: u64, entries: u64) -> bool {
    bytes + SPARE_BYTES as u64 <= limits.total as u64
        && entries + SPARE_ENTRIES as u64 <= limits.entries as u64
}

/// One sentence for each limit that is lower than needed.
pub(super) fn shortfalls(allowed: Limits, needed: Limits) -> Vec<String> {
    let all = [
        ("file", allowed.file, needed.file),
        ("total", allowed.total, needed.total),
        ("entries", allowed.entries, needed.entries),
    ];
    let too_low = all.into_iter().filter(|(_, allowed, needed)| allowed < needed);
    too_low
        .map(|(key, _, needed)| format!("'{LIMITS_CFG}' must first allow '{key}: {needed}' or more"))
        .collect()
}
