//! How much a tree may hold. It says so itself, in `limits.cfg`, so that every replica refuses the same:
//!
//! ```text
//! file: 4M
//! total: 1G
//! entries: 1000000
//! ```
//!
//! Numbers of bytes may end in `K`, `M` or `G`, powers of 1024. Without the file, or a line of it, the limits are those of pmxcfs.

use crate::syntax::key_value::{self, Line};

/// The default for the size of a file, as in pmxcfs.
pub const FILE_MAX: usize = 1024 * 1024;
/// The default for the size of all files together, as in pmxcfs.
pub const TREE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The default for the number of entries, not counting the root, as in pmxcfs.
pub const ENTRIES_MAX: usize = 262_144;
/// The highest possible `file` limit: the size of one transaction.
pub const FILE_CEILING: usize = 4 * 1024 * 1024;
/// The maximum size of `limits.cfg`, which is read for every operation that grows the store.
pub const TEXT_MAX: usize = 4096;

/// How much a tree may hold. What is there already stays when a limit falls below it; it can only shrink then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of one file.
    pub file: usize,
    /// Bytes of all files together.
    pub total: usize,
    /// Files and directories, the root not counted.
    pub entries: usize,
}

/// What is wrong with a `limits.cfg`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// It is no text, or far too long.
    #[error("it is no text of at most {TEXT_MAX} bytes")]
    Text,
    /// A line makes no sense.
    #[error("line {line}: '{text}' is none of 'file: 4M', 'total: 1G', 'entries: 1000000'")]
    Line {
        /// Which one, from 1.
        line: usize,
        /// What it says.
        text: String,
    },
    /// A file may not be so large.
    #[error("line {line}: a file has at most {} MiB, as it travels in one piece", FILE_CEILING >> 20)]
    File {
        /// Which line, from 1.
        line: usize,
    },
}

impl Default for Limits {
    fn default() -> Self {
        Self { file: FILE_MAX, total: TREE_BYTES_MAX, entries: ENTRIES_MAX }
    }
}

impl Limits {
    /// Reads a `limits.cfg`. Empty lines and those that begin with `#` say nothing.
    ///
    /// # Errors
    /// [`LimitsError`].
    pub fn parse(content: &[u8]) -> Result<Self, LimitsError> {
        let short = Some(content).filter(|content| content.len() <= TEXT_MAX);
        let text = short.and_then(|content| std::str::from_utf8(content).ok()).ok_or(LimitsError::Text)?;
        let mut limits = Self::default();
        // Not `key_value::lines`: replicas of the first release reject a byte order mark, and all must decide alike.
        for (index, text) in text.lines().enumerate() {
            let line = index + 1;
            let bad = || LimitsError::Line { line, text: text.trim().to_owned() };
            let (key, value) = match Line::parse(text) {
                Line::Blank | Line::Comment(_) => continue,
                Line::Entry { key, value } => (key, value),
                Line::Invalid(_) => return Err(bad()),
            };
            match key {
                "file" => limits.file = bytes(value).ok_or_else(bad)?,
                "total" => limits.total = bytes(value).ok_or_else(bad)?,
                "entries" => limits.entries = value.parse().map_err(|_| bad())?,
                _ => return Err(bad()),
            }
            if limits.file > FILE_CEILING {
                return Err(LimitsError::File { line });
            }
        }
        Ok(limits)
    }

    /// Writes the file.
    #[must_use]
    pub fn print(&self) -> String {
        let entries = [("file", self.file), ("total", self.total), ("entries", self.entries)];
        key_value::print(entries.map(|(key, value)| (key, value.to_string())))
    }
}

fn bytes(text: &str) -> Option<usize> {
    let (digits, shift) = match text.as_bytes().last()? {
        b'K' => (&text[..text.len() - 1], 10),
        b'M' => (&text[..text.len() - 1], 20),
        b'G' => (&text[..text.len() - 1], 30),
        _ => (text, 0),
    };
    digits.parse::<usize>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_a_file_does_not_say_is_as_pmxcfs_has_it() {
        let limits = Limits::parse(b"# larger\n\ntotal: 1G\nfile:4M\n").unwrap();
        assert_eq!(limits, Limits { file: 4 << 20, total: 1 << 30, ..Limits::default() });
        assert_eq!(Limits::parse(b""), Ok(Limits::default()));
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        let error = |text: &str| Limits::parse(text.as_bytes()).unwrap_err().to_string();
        let none = "is none of 'file: 4M', 'total: 1G', 'entries: 1000000'";
        assert_eq!(error("total: 1G\nfiles: 3"), format!("line 2: 'files: 3' {none}"));
        assert_eq!(error("total: -1"), format!("line 1: 'total: -1' {none}"));
        assert_eq!(error("total: 99999999999G"), format!("line 1: 'total: 99999999999G' {none}"));
        assert_eq!(error("file: 5M"), "line 1: a file has at most 4 MiB, as it travels in one piece");
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in "[a-z0-9:KMG# \n]{0,60}", bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = (Limits::parse(text.as_bytes()), Limits::parse(&bytes));
        }
    }
}
