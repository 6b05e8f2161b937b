//! `limits.cfg`: the size limits of the config store. They are in the store itself, so that all replicas reject the same writes.
//!
//! ```text
//! file: 4M
//! total: 1G
//! entries: 1000000
//! ```
//!
//! Sizes may end in `K`, `M` or `G` (powers of 1024). A missing line has pmxcfs's limit.
//!
//! The replicated state machine reads this file, so every release must accept the same files and derive the same values. Unlike the
//! other schemas, this one therefore rejects unknown keys and a byte order mark.

use crate::syntax::{
    key_value::{self, Line},
    text::{self, CR_LINE_ENDS},
};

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

/// The limits. Content that exceeds a lowered limit stays, and can only shrink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of one file.
    pub file: usize,
    /// Bytes of all files together.
    pub total: usize,
    /// Files and directories, the root not counted.
    pub entries: usize,
}

/// An invalid `limits.cfg`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// The file is too long or not UTF-8.
    #[error("the file must be UTF-8 text of at most {TEXT_MAX} bytes")]
    Text,
    /// The lines end with CR. Only [`check_line_ends`] returns this.
    #[error("{CR_LINE_ENDS}")]
    LineEnds,
    /// A line is malformed, or has an unknown key or an invalid value.
    #[error(
        "line {line}: invalid setting '{text}'; expected a line such as 'file: 4M', 'total: 1G' or 'entries: 1000000'"
    )]
    Line {
        /// The line number, from 1.
        line: usize,
        /// The line, trimmed.
        text: String,
    },
    /// `file` exceeds [`FILE_CEILING`].
    #[error("line {line}: 'file' cannot exceed {} MiB, because a file is replicated in one transaction", FILE_CEILING >> 20)]
    File {
        /// The line number, from 1.
        line: usize,
    },
}

impl Default for Limits {
    fn default() -> Self {
        Self { file: FILE_MAX, total: TREE_BYTES_MAX, entries: ENTRIES_MAX }
    }
}

impl Limits {
    /// Reads the file.
    ///
    /// # Errors
    /// [`LimitsError`].
    pub fn parse(content: &[u8]) -> Result<Self, LimitsError> {
        let short = Some(content).filter(|content| content.len() <= TEXT_MAX);
        let text = short.and_then(|content| std::str::from_utf8(content).ok()).ok_or(LimitsError::Text)?;
        let mut limits = Self::default();
        // Not `key_value::lines`: replicas of the first release reject a byte order mark, and all must decide alike.
        for (index, text) in text::lf_lines(text).enumerate() {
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

/// Rejects a file with CR line ends before it is replicated. The state machine reads it as one line, which may be a comment.
///
/// # Errors
/// [`LimitsError::LineEnds`].
pub fn check_line_ends(content: &[u8]) -> Result<(), LimitsError> {
    if text::has_cr_line_ends(content) { Err(LimitsError::LineEnds) } else { Ok(()) }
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
    fn a_missing_line_has_the_limit_of_pmxcfs() {
        let limits = Limits::parse(b"# larger\n\ntotal: 1G\nfile:4M\n").unwrap();
        assert_eq!(limits, Limits { file: 4 << 20, total: 1 << 30, ..Limits::default() });
        assert_eq!(Limits::parse(b""), Ok(Limits::default()));
    }

    #[test]
    fn an_error_names_its_line() {
        let error = |text: &str| Limits::parse(text.as_bytes()).unwrap_err().to_string();
        let hint = "expected a line such as 'file: 4M', 'total: 1G' or 'entries: 1000000'";
        assert_eq!(error("total: 1G\nfiles: 3"), format!("line 2: invalid setting 'files: 3'; {hint}"));
        assert_eq!(error("total: -1"), format!("line 1: invalid setting 'total: -1'; {hint}"));
        assert_eq!(
            error("total: 99999999999G"),
            format!("line 1: invalid setting 'total: 99999999999G'; {hint}")
        );
        assert_eq!(
            error("file: 5M"),
            "line 1: 'file' cannot exceed 4 MiB, because a file is replicated in one transaction"
        );
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in "[a-z0-9:KMG# \n]{0,60}", bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = (Limits::parse(text.as_bytes()), Limits::parse(&bytes));
        }
    }
}
