//! The takeover mark: a file beside a VM's images that gets a new ID whenever the VM is started after a takeover.
//!
//! The guard of a suspended copy compares the ID with the one that it has seen earlier. IDs have no order, so no clock is involved.
//! A later format must keep the key `id`. On shared LVM and RBD, the ID is in the metadata of each volume, and guestd compares it.

use std::{
    collections::BTreeMap,
    fmt::Display,
    path::{Path, PathBuf},
    str::FromStr,
};

use crate::syntax::key_value;

/// The name of a mark, without its VMID.
pub const PREFIX: &str = ".takeover-";
/// The first line of a record of seen marks. Each further one has an ID or `-`, and a directory or volume.
const SEEN_HEADER: &str = "format: 1\n";

/// The mark of a VM in a directory of images.
#[must_use]
pub fn path(folder: &Path, vmid: u32) -> PathBuf {
    folder.join(format!("{PREFIX}{vmid}"))
}

/// The file's text.
#[must_use]
pub fn print(id: u64) -> String {
    format!("format: 1\nid: {id:016x}\n")
}

/// The ID; `None` if the text is invalid or incomplete.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    u64::from_str_radix(key_value::get(text, "id").filter(|id| id.len() == 16)?, 16).ok()
}

/// The record of the marks that were seen while a VM ran: the ID, if any, of each directory or volume.
#[must_use]
pub fn print_seen<'a>(seen: impl IntoIterator<Item = (impl Display, &'a Option<u64>)>) -> String {
    let mut text = SEEN_HEADER.to_owned();
    for (place, id) in seen {
        let id = id.map_or_else(|| "-".to_owned(), |id| format!("{id:016x}"));
        text.push_str(&format!("{id} {place}\n"));
    }
    text
}

/// Reads the result of [`print_seen`], without its invalid lines.
#[must_use]
pub fn parse_seen<P: FromStr + Ord>(text: &str) -> BTreeMap<P, Option<u64>> {
    let entry = |line: &str| {
        let (id, place) = line.split_once(' ')?;
        let id = if id == "-" { None } else { Some(u64::from_str_radix(id, 16).ok()?) };
        Some((place.parse::<P>().ok()?, id))
    };
    text.strip_prefix(SEEN_HEADER).unwrap_or_default().lines().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_mark_has_an_id() {
        let text = include_str!("../../tests/data/takeover-mark-v1.txt");
        assert_eq!((parse(text), print(0x0123_4567_89ab_cdef).as_str()), (Some(0x0123_4567_89ab_cdef), text));
        for length in 0..text.len() - 1 {
            assert_eq!(parse(&text[..length]), None, "{length}");
        }
    }
}
