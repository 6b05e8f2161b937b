//! `priv/token.cfg`: one `TOKEN SECRET` line for each API token. As in pmxcfs, a line must match byte for byte.

/// Whether the file has this token. All lines are compared in full, so that the time does not reveal a partial match.
#[must_use]
pub fn contains(content: &[u8], token: &str, secret: &str) -> bool {
    let wanted = format!("{token} {secret}");
    content.split(|byte| *byte == b'\n').fold(false, |found, line| found | same(line, wanted.as_bytes()))
}

fn same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}
