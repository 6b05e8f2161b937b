//! From the bytes of a file to its lines, however an editor saved them.

/// Decodes UTF-8, or UTF-16 with a byte order mark. Invalid bytes become U+FFFD: harmless in a comment, an error elsewhere.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks::<2>().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// A line without its comment, byte order marks and surrounding blanks.
#[must_use]
pub fn content(line: &str) -> &str {
    let is_blank = |letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}');
    line.split('#').next().unwrap_or_default().trim_matches(is_blank)
}
