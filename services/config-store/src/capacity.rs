//! Reports a config store that is at or near its limits.

use config_store_core::Replica;

/// With fewer free bytes, ordinary writes such as a new guest's config start to fail.
const FREE_BYTES_MIN: usize = 4096;
/// The usage from which the status warns.
const WARNING_PERCENT: usize = 90;

/// Whether the store is full, and a note that is empty while it has enough room.
pub(crate) fn report(replica: &Replica) -> (bool, String) {
    let tree = replica.tree();
    let (limits, bytes, entries) = (tree.limits(), tree.byte_count(), tree.entry_count());
    let is_full = bytes + FREE_BYTES_MIN > limits.total || entries >= limits.entries;
    let is_near = |used: usize, limit: usize| used * 100 / WARNING_PERCENT >= limit;
    if !is_full && !is_near(bytes, limits.total) && !is_near(entries, limits.entries) {
        return (false, String::new());
    }
    let state = if is_full { "full" } else { "nearly full" };
    let usage = format!("{bytes} of {} bytes, {entries} of {} entries", limits.total, limits.entries);
    (is_full, format!("the config store is {state} ({usage})"))
}
