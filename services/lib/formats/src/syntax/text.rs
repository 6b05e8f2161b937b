//! Lines, lists and percent-encoded free text.

use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The byte order mark, which some editors put at the start of a file.
pub const BOM: char = '\u{feff}';

/// The lines of a file, without a leading byte order mark and without LF or CRLF.
///
/// CR alone ends a line only in a file without any LF. Elsewhere it is part of its line, as for Proxmox VE and the first release,
/// so that a value cannot start another line.
pub fn lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    split(text.trim_start_matches(BOM), line_end(text.as_bytes()))
}

/// The lines of a file exactly as Proxmox VE and the first release split it: a byte order mark stays, and CR alone ends no line.
pub fn lf_lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    split(text, b'\n')
}

fn split(text: &str, end: u8) -> impl DoubleEndedIterator<Item = &str> {
    text.split_terminator(char::from(end)).map(|line| line.strip_suffix('\r').unwrap_or(line))
}

/// The byte that ends the [`lines`] of a file.
pub(super) fn line_end(content: &[u8]) -> u8 {
    if content.contains(&b'\n') { b'\n' } else { b'\r' }
}

/// Whether a line has a CR with text on both sides: an editor may show it as two lines.
#[must_use]
pub fn has_bare_cr(line: impl AsRef<[u8]>) -> bool {
    line.as_ref().trim_ascii().contains(&b'\r')
}

/// Whether a file has several lines and all end with CR alone.
#[must_use]
pub fn has_cr_line_ends(content: &[u8]) -> bool {
    line_end(content) == b'\r' && has_bare_cr(content)
}

/// The cause and the remedy for a file that [`has_cr_line_ends`].
pub const CR_LINE_ENDS: &str = "the lines end with CR alone; convert the line ends to LF";
/// The cause and the remedy for a line that [`has_bare_cr`].
pub const BARE_CR: &str = "a CR inside the line does not start a new line; replace it with LF, or remove it";

/// The items of a list, which commas, semicolons or white space separate.
pub fn list(text: &str) -> impl Iterator<Item = &str> + Clone {
    let is_separator = |letter: char| matches!(letter, ',' | ';') || letter.is_whitespace();
    text.split(is_separator).filter(|item| !item.is_empty())
}

/// A value for a writer: trimmed, and with line breaks replaced by spaces so that it cannot start another line.
#[must_use]
pub fn single_line(value: &str) -> String {
    value.trim().replace(['\n', '\r'], " ")
}

/// Encodes free text. `%`, `:`, control and non-ASCII bytes become `%XX`, and so do trailing blanks, which readers drop.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.remove(b'\t').add(b'%').add(b':');
    let (text, blanks) = text.split_at(text.trim_end_matches([' ', '\t']).len());
    utf8_percent_encode(text, ESCAPED).chain(utf8_percent_encode(blanks, NON_ALPHANUMERIC)).collect()
}

/// Decodes `%XX`. A `%` without two hex digits is literal, and invalid UTF-8 is replaced.
#[must_use]
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Whether two words differ by at most one added, missing or changed letter, or by two swapped ones.
#[must_use]
pub fn is_near(one: &str, two: &str) -> bool {
    let (one, two) = (one.as_bytes(), two.as_bytes());
    let same = one.iter().zip(two).take_while(|(a, b)| a == b).count();
    let (one, two) = (&one[same..], &two[same..]);
    match one.len().cmp(&two.len()) {
        std::cmp::Ordering::Less => two.get(1..) == Some(one),
        std::cmp::Ordering::Greater => one.get(1..) == Some(two),
        std::cmp::Ordering::Equal => match (one, two) {
            ([a, b, one @ ..], [c, d, two @ ..]) if (a, b) == (d, c) => one == two,
            _ => one.get(1..) == two.get(1..),
        },
    }
}
