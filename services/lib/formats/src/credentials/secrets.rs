//! Secrets in files outside `priv/`: masks them for users and API tokens, and puts them back into a file that was edited in that form.
//!
//! Most secrets are recognized by their key alone, so that backup copies and renamed files are covered too.

use std::{borrow::Cow, collections::BTreeMap, ops::Range};

use crate::{
    guest::cloud_init::{MASK, PASSWORD},
    syntax::text::BOM,
};

/// Keys whose value is a secret in every file.
const KEYS: [&str; 5] = [PASSWORD, "password", "client-key", "key", "secret"];
/// The files in which `token` is a secret.
const TOKEN_FILES: [&str; 3] = ["notifications.cfg", "status.cfg", "sdn/ipams.cfg"];
/// Options that hold a secret: of a realm's `tfa`, a share's `options` and a fence `device`.
const OPTIONS: [&str; 4] = ["key=", "password=", "passwd=", "pass="];
/// The field of a user in `user.cfg` that can hold TOTP secrets.
const KEYS_FIELD: usize = 8;

/// A written file has the mask where the stored one has no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' has the mask {MASK} in place of a secret, and none is stored for it; enter the value, or remove it"
)]
pub struct StrayMask(String);

/// A secret in a file.
struct Secret<'a> {
    /// Its section, and its key or user. They identify it across an edit.
    name: (&'a str, &'a str),
    /// Its position in the file.
    span: Range<usize>,
}

/// The name and the position of the secret in a line without its line end.
fn in_line<'a>(path: &str, line: &'a str) -> Option<(&'a str, Range<usize>)> {
    let is_separator = |letter: char| letter == ':' || letter.is_whitespace();
    let entry =
        line.trim_start_matches(|letter: char| letter == BOM || letter == '#' || letter.is_whitespace());
    let (key, value) = entry.split_once(is_separator)?;
    let value = value.trim_start_matches(is_separator);
    let start = line.len() - value.len();
    let name = line[..line.len() - entry.len() + key.len()].trim_start();
    // The comments of a guest and of the datacenter are their description.
    if name.starts_with('#') && !path.starts_with("domains.cfg") {
        return None;
    }
    let span = match key {
        "user" if path.starts_with("user.cfg") => {
            let fields: Vec<&str> = entry.split(':').collect();
            // `x` only marks a user that has a second factor in `priv/tfa.cfg`.
            let keys = fields.get(KEYS_FIELD).filter(|keys| **keys != "x" && !keys.starts_with("x!"))?;
            let start = line.len() - entry.len() + fields[..KEYS_FIELD].join(":").len() + 1;
            return (!keys.is_empty()).then(|| (fields[1], start..start + keys.len()));
        }
        "http_proxy" => {
            let user = value.find("://").map_or(0, |at| at + 3);
            start + user + value[user..].find(':')? + 1..start + value.rfind('@')?
        }
        "tfa" | "options" | "device" => {
            let at = OPTIONS.iter().filter_map(|option| Some(value.find(option)? + option.len())).min()?;
            start + at..line.len()
        }
        "token" if TOKEN_FILES.iter().any(|file| path.starts_with(file)) => start..line.len(),
        // A password can begin with a colon.
        _ if KEYS.contains(&key) => {
            let rest = entry[key.len()..].trim_start();
            line.len() - rest.strip_prefix(':').unwrap_or(rest).trim_start().len()..line.len()
        }
        _ => return None,
    };
    (!span.is_empty()).then_some((name, span))
}

fn find<'a>(path: &str, text: &'a str) -> Vec<Secret<'a>> {
    let (mut secrets, mut offset, mut bracketed, mut header) = (Vec::new(), 0, "", "");
    // No daemon reads the users' own notes, and a firewall's alias may have the name of a secret.
    let text = if path.starts_with("notes/") || path.ends_with(".fw") { "" } else { text };
    for raw in text.split_inclusive(if text.contains('\n') { '\n' } else { '\r' }) {
        let (line, is_indented) = (raw.trim_end(), raw.starts_with(char::is_whitespace));
        if let Some((name, span)) = in_line(path, line) {
            let section = if is_indented { header } else { bracketed };
            secrets.push(Secret { name: (section, name), span: offset + span.start..offset + span.end });
        } else if !is_indented {
            header = line;
            bracketed = if line.starts_with('[') { line } else { bracketed };
        }
        offset += raw.len();
    }
    secrets
}

/// `content`, whose text is `text`, with each span replaced.
fn replaced<'a>(content: &'a [u8], text: &str, changes: Vec<(Range<usize>, &str)>) -> Cow<'a, [u8]> {
    if changes.is_empty() {
        return Cow::Borrowed(content);
    }
    let (mut result, mut end) = (String::new(), 0);
    for (span, value) in changes {
        result.extend([&text[end..span.start], value]);
        end = span.end;
    }
    Cow::Owned((result + &text[end..]).into_bytes())
}

/// The file at `path` in the config store, with its secrets masked.
#[must_use]
pub fn masked<'a>(path: &str, content: &'a [u8]) -> Cow<'a, [u8]> {
    let text = String::from_utf8_lossy(content);
    replaced(content, &text, find(path, &text).into_iter().map(|secret| (secret.span, MASK)).collect())
}

/// The bytes from which to compute a file's digest for a caller. A hash of the whole file would let the caller guess a masked
/// secret offline, so a file with a secret is represented by its masked text and its version in the config store.
#[must_use]
pub fn digest_input<'a>(path: &str, content: &'a [u8], version: u64) -> Cow<'a, [u8]> {
    match masked(path, content) {
        Cow::Owned(masked) => [&masked[..], &version.to_be_bytes()].concat().into(),
        unchanged => unchanged,
    }
}

/// The `written` file, with the secrets of the `stored` one in place of their masks.
///
/// # Errors
/// [`StrayMask`].
pub fn unmasked<'a>(path: &str, written: &'a [u8], stored: &[u8]) -> Result<Cow<'a, [u8]>, StrayMask> {
    let (new, old) = (String::from_utf8_lossy(written), String::from_utf8_lossy(stored));
    // Each list ends with the first of its secrets.
    let mut known: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for secret in find(path, &old).into_iter().rev() {
        known.entry(secret.name).or_default().push(&old[secret.span]);
    }
    let mut changes = Vec::new();
    for Secret { name, span } in
        find(path, &new).into_iter().filter(|secret| new[secret.span.clone()] == *MASK)
    {
        let value = known.get_mut(&name).and_then(Vec::pop);
        changes.push((span, value.ok_or_else(|| StrayMask(name.1.chars().take(64).collect()))?));
    }
    Ok(replaced(written, &new, changes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GUEST: &str = "nodes/a/qemu-server/100.conf";

    fn shown(path: &str, text: &str) -> String {
        String::from_utf8(masked(path, text.as_bytes()).into_owned()).unwrap()
    }

    #[test]
    fn each_secret_is_masked_and_nothing_else() {
        for (path, text) in [
            (GUEST, "\u{feff}cipassword: §\r\nname: a\r\n[old]\r\ncipassword:§\r\n"),
            ("nodes/a/qemu-server/100.conf.tmp.7", "#password: in the safe\rcipassword: §\r"),
            (
                "domains.cfg",
                "openid: a\n\tclient-id b\n\tclient-key §\n#\tpassword §\n\ttfa type=yubico,key=§\n",
            ),
            ("datacenter.cfg", "http_proxy: http://al:§@proxy:3128\nhttp_proxy: http://proxy:3128\n"),
            ("user.cfg", "user:a@pve:1:0:::::§:\nuser:b@pve:1:0:::::x:\ntoken:a@pve!t:0:1::\n"),
            ("corosync.conf", "totem {\n  token: 3000\n  key: §\n  keyfile: /a\n}\n"),
            ("firewall/100.fw", "[ALIASES]\nsecret 10.0.0.1\n"),
            ("status.cfg", "influxdb: a\n\ttoken §\n"),
            ("storage.cfg", "cifs: a\n\toptions vers=3,password=§\n"),
        ] {
            assert_eq!(shown(path, &text.replace('§', "s3cr@t")), text.replace('§', MASK), "{path}");
        }
        assert_eq!(shown(GUEST, "cipassword: ::a b\n"), format!("cipassword: {MASK}\n"));
    }

    #[test]
    fn an_edit_keeps_each_masked_secret_in_its_section() {
        let stored = b"cipassword: one\n[a]\ncipassword: two\n[b]\ncipassword: three\n";
        let write =
            |text: &str| unmasked(GUEST, text.replace('§', MASK).as_bytes(), stored).map(Cow::into_owned);
        assert_eq!(
            write("cipassword: new\n[b]\ncipassword: §\n").unwrap(),
            b"cipassword: new\n[b]\ncipassword: three\n"
        );
        assert_eq!(write("[c]\ncipassword: §\n"), Err(StrayMask(PASSWORD.to_owned())));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(75), ..ProptestConfig::default() })]
        #[test]
        fn a_masked_file_that_is_written_back_is_unchanged(
            path in "user\\.cfg|domains\\.cfg|status\\.cfg",
            text in "([\t#]?(cipassword|key|token|user|http_proxy|tfa|\\[a\\])(: | |:)(://|key=|:::|[a\u{e4}:@ ]){0,6}\r?\n){0,6}",
        ) {
            let shown = shown(&path, &text);
            prop_assert_eq!(&*unmasked(&path, shown.as_bytes(), text.as_bytes()).unwrap(), text.as_bytes());
        }
    }
}
