//! Lines, lists and percent-encoded free text.

use std::fmt::Write as _;

/// The byte order mark, which some editors put at the start of a file.
pub const BOM: char = '\u{feff}';

/// The lines of a file, without a leading byte order mark and without LF or CRLF.
pub fn lines(text: &str) -> std::str::Lines<'_> {
    text.trim_start_matches(BOM).lines()
}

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
    let trailing_blanks = text.trim_end_matches([' ', '\t']).len();
    let mut encoded = String::with_capacity(text.len());
    for (index, byte) in text.bytes().enumerate() {
        if matches!(byte, b'\t' | b' '..=b'~') && !matches!(byte, b'%' | b':') && index < trailing_blanks {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// Decodes `%XX`. A `%` without two hex digits is literal, and invalid UTF-8 is replaced.
#[must_use]
pub fn percent_decode(text: &str) -> String {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        if let [b'%', high, low, after @ ..] = rest
            && let Some((high, low)) = digit(high).zip(digit(low))
        {
            decoded.push((high * 16 + low) as u8);
            rest = after;
        } else {
            decoded.push(*first);
            rest = tail;
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}
