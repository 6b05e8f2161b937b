//! Files with one record per line and colons between its fields, such as `user.cfg`.
//!
//! Records are kept as bytes, because old files have comments in Latin-1 and an edit must not change other records.

use super::text::{BOM, line_end};

/// One line, without its newline.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record(Vec<u8>);

impl Record {
    /// A record of these fields, each followed by a colon. Free text must already be percent-encoded.
    #[must_use]
    pub fn new(fields: &[&str]) -> Self {
        Self(fields.iter().flat_map(|field| field.bytes().chain(*b":")).collect())
    }

    /// The line as trimmed text, with invalid UTF-8 replaced.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0).trim_start_matches(BOM).trim().to_owned()
    }

    /// A copy with one field replaced; missing fields are added. All other bytes are kept.
    #[must_use]
    pub fn with_field(&self, index: usize, value: &str) -> Self {
        let mut fields: Vec<&[u8]> = self.0.split(|byte| *byte == b':').collect();
        if fields.len() < index + 2 {
            fields = self.0.trim_ascii_end().split(|byte| *byte == b':').collect();
            fields.resize(index + 2, &[]);
        }
        fields[index] = value.as_bytes();
        Self(fields.join(&b':'))
    }
}

/// The trimmed fields in the [text](Record::text) of a record.
pub fn fields(text: &str) -> impl Iterator<Item = &str> {
    text.split(':').map(str::trim)
}

/// Reads a file. Its lines are those of [`text::lines`](super::text::lines).
#[must_use]
pub fn parse(content: &[u8]) -> Vec<Record> {
    let content = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(content);
    let end = line_end(content);
    let lines = content.split_inclusive(|byte| *byte == end);
    lines.map(|line| Record(line.strip_suffix(&[end]).unwrap_or(line).to_vec())).collect()
}

/// Writes a file.
#[must_use]
pub fn print(records: &[Record]) -> Vec<u8> {
    records.iter().flat_map(|record| record.0.iter().copied().chain(*b"\n")).collect()
}
