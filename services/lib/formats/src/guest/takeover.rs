//! The takeover mark: a file beside a VM's images that gets a new ID whenever the VM is started after a takeover.
//!
//! The guard of a suspended copy compares the ID with the one that it has seen earlier. IDs have no order, so no clock is involved.
//! A later format must keep the key `id`.

use std::path::{Path, PathBuf};

use crate::syntax::key_value;

/// The name of a mark, without its VMID.
pub const PREFIX: &str = ".takeover-";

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
