//! `priv/token.cfg`: one `TOKEN SECRET` line for each API token. As in pmxcfs, a line must match byte for byte.
//!
//! In format 2 of a line, SECRET is replaced by `sha256=HEX`, so that a former member or a config backup has no usable token. Secrets are
//! random, and need no salt. A release that knows only format 1 accepts no secret for such a line, because none can contain `=`.

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

/// The config store's level from which every node reads format 2.
pub const HASHED_LEVEL: u32 = 4;
const HASH_PREFIX: &str = "sha256=";

/// A secret as format 2 stores it.
#[must_use]
pub fn hashed(secret: &str) -> String {
    format!("{HASH_PREFIX}{}", HEXLOWER.encode(&Sha256::digest(secret)))
}

/// The lines that accept this secret, one for each format. A stored hash is no secret, and has none.
#[must_use]
pub fn lines(token: &str, secret: &str) -> Vec<String> {
    if secret.starts_with(HASH_PREFIX) {
        return Vec::new();
    }
    vec![format!("{token} {secret}"), format!("{token} {}", hashed(secret))]
}

/// The tokens whose secrets the file has in clear text.
#[must_use]
pub fn in_clear_text(content: &str) -> Vec<&str> {
    let all = content.lines().filter_map(|line| line.split_once(' '));
    all.filter(|(_, secret)| !secret.starts_with(HASH_PREFIX)).map(|(token, _)| token).collect()
}

/// The file with every secret in format 2.
#[must_use]
pub fn all_hashed(content: &[u8]) -> Vec<u8> {
    let convert = |line: &[u8]| match str::from_utf8(line).ok().and_then(|line| line.split_once(' ')) {
        Some((token, secret)) if !secret.starts_with(HASH_PREFIX) => {
            format!("{token} {}", hashed(secret)).into()
        }
        _ => line.to_vec(),
    };
    content.split(|byte| *byte == b'\n').map(convert).collect::<Vec<Vec<u8>>>().join(&b'\n')
}

/// Whether the file has this token. All lines are compared in full, so that the time does not reveal a partial match.
#[must_use]
pub fn contains(content: &[u8], token: &str, secret: &str) -> bool {
    let has = |wanted: &String| {
        content.split(|byte| *byte == b'\n').fold(false, |found, line| found | same(line, wanted.as_bytes()))
    };
    lines(token, secret).iter().any(has)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_accept_the_secret_and_neither_accepts_its_hash() {
        let hash = "sha256=ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let file = format!("a@pve!old abc\na@pve!new {hash}\n");
        for token in ["a@pve!old", "a@pve!new"] {
            assert_eq!(
                ["abc", "abd", hash].map(|secret| contains(file.as_bytes(), token, secret)),
                [true, false, false]
            );
        }
        assert_eq!(in_clear_text(&file), ["a@pve!old"]);
        assert_eq!(all_hashed(file.as_bytes()), format!("a@pve!old {hash}\na@pve!new {hash}\n").as_bytes());
    }
}
