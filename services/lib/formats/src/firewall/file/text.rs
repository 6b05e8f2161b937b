//! From the bytes of a file to its lines, however an editor saved them.

/// Decodes UTF-8, or UTF-16 with a byte order mark. Invalid bytes become U+FFFD: harmless in a comment, an error elsewhere.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

/// A line without its comment, byte order marks and surrounding blanks.
#[must_use]
pub fn content(line: &str) -> &str {
    let is_blank = |letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}');
    line.split('#').next().unwrap_or_default().trim_matches(is_blank)
}
