//! `priv/token.cfg`: one `TOKEN SECRET` line for each API token. As in pmxcfs, a line must match byte for byte.

/// Whether the file has this token. All lines are compared in full, so that the time does not reveal a partial match.
#[must_use]
pub fn contains(content: &[u8], token: &str, secret: &str) -> bool {
    let wanted = format!("{token} {secret}");
    content.split(|byte| *byte == b'\n').fold(false, |found, line| found | same(line, wanted.as_bytes()))
}

/// The file without the secrets of the tokens that `is_meant` selects by ID.
#[must_use]
pub fn without(content: &[u8], is_meant: impl Fn(&str) -> bool) -> Vec<u8> {
    let is_kept =
        |line: &&[u8]| !is_meant(String::from_utf8_lossy(line).split(' ').next().unwrap_or_default());
    content.split_inclusive(|byte| *byte == b'\n').filter(is_kept).flatten().copied().collect()
}

/// The file with a token's secret added or replaced.
#[must_use]
pub fn with_secret(content: &[u8], token: &str, secret: &str) -> Vec<u8> {
    let mut content = without(content, |id| id == token);
    if content.last().is_some_and(|byte| *byte != b'\n') {
        content.push(b'\n');
    }
    content.extend(format!("{token} {secret}\n").bytes());
    content
}

/// Compares in a time that depends only on the lengths.
#[must_use]
pub fn same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}
