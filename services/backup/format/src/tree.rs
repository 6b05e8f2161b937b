//! A tree blob, which lists a directory.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Fault, Id, format_time, from_json, parse_time, to_json};

/// Go's `fs.ModeDir`.
const MODE_DIRECTORY: u32 = 1 << 31;

/// An entry of a directory, with the fields that Quorate uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    name: String,
    /// `file`, `dir`, `symlink` and so on.
    #[serde(rename = "type")]
    pub kind: String,
    mode: u32,
    mtime: String,
    atime: String,
    /// The size of a file.
    pub size: u64,
    /// The chunks of a file.
    pub content: Option<Vec<Id>>,
    /// The tree of a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subtree: Option<Id>,
}

impl Node {
    /// A file that only its owner can read. The name must need no escapes.
    #[must_use]
    pub fn file(name: &str, time: i64, size: u64, content: Vec<Id>) -> Self {
        Self { size, content: Some(content), ..Self::new(name, "file", 0o600, time) }
    }

    /// The same for a directory.
    #[must_use]
    pub fn directory(name: &str, time: i64, subtree: Id) -> Self {
        Self { subtree: Some(subtree), ..Self::new(name, "dir", MODE_DIRECTORY | 0o700, time) }
    }

    fn new(name: &str, kind: &str, mode: u32, time: i64) -> Self {
        let mtime = format_time(time);
        Self { name: name.into(), kind: kind.into(), mode, atime: mtime.clone(), mtime, ..Self::default() }
    }

    /// Its name, with replacement characters for bytes that are not UTF-8.
    #[must_use]
    pub fn name(&self) -> String {
        unquote(&self.name)
            .map_or_else(|| self.name.clone(), |name| String::from_utf8_lossy(&name).into_owned())
    }

    /// Its last modification, in seconds since the Unix epoch.
    #[must_use]
    pub fn modified(&self) -> i64 {
        parse_time(&self.mtime).unwrap_or_default()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tree<T> {
    nodes: Option<Vec<T>>,
}

/// The blob of a directory.
#[must_use]
pub fn encode(mut nodes: Vec<Node>) -> Vec<u8> {
    nodes.sort_by(|left, right| left.name.cmp(&right.name));
    let mut blob = to_json(&Tree { nodes: Some(nodes) });
    blob.push(b'\n');
    blob
}

/// The entries of a directory.
///
/// # Errors
/// If the blob is invalid.
pub fn parse(blob: &[u8]) -> Result<Vec<Node>, Fault> {
    Ok(from_json::<Tree<Node>>(blob)?.nodes.unwrap_or_default())
}

/// The subdirectories of a directory that is safe to unpack. A name that is repeated could be a symbolic link and also a
/// directory, whose files would then be written through the link.
///
/// # Errors
/// If a name is repeated, or is not that of a child.
pub fn safe_subtrees(blob: &[u8]) -> Result<Vec<Id>, Fault> {
    let (mut names, mut subtrees) = (BTreeSet::new(), Vec::new());
    for node in from_json::<Tree<BTreeMap<String, Value>>>(blob)?.nodes.unwrap_or_default() {
        // Go's parser ignores the case of keys, so it would see other values than we do.
        let is_plain =
            node.keys().all(|key| key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'));
        let text = |key| node.get(key).and_then(Value::as_str);
        let name = text("name")
            .and_then(unquote)
            .filter(|name| is_plain && !matches!(&name[..], b"" | b"." | b"..") && !name.contains(&b'/'));
        if !name.is_some_and(|name| names.insert(name)) {
            let name = text("name").unwrap_or_default();
            return Err(Fault::invalid(format!("the entry '{name}' is invalid or repeated")));
        }
        subtrees.extend(text("subtree").map(str::parse::<Id>).transpose()?);
    }
    Ok(subtrees)
}

/// Reverses Go's `strconv.Quote`, with which restic stores a name.
pub(crate) fn unquote(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    while let Some((plain, escape)) = text.split_once('\\') {
        name.extend(plain.as_bytes());
        let (letter, rest) = escape.split_at_checked(1)?;
        let digits = match letter {
            "x" => 2,
            "u" => 4,
            "U" => 8,
            _ => 0,
        };
        let (hex, rest) = rest.split_at_checked(digits)?;
        match letter {
            "x" => name.push(u8::from_str_radix(hex, 16).ok()?),
            "u" | "U" => {
                name.extend(char::from_u32(u32::from_str_radix(hex, 16).ok()?)?.to_string().as_bytes())
            }
            _ => name.push(b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(letter)?]),
        }
        text = rest;
    }
    name.extend(text.as_bytes());
    Some(name)
}
