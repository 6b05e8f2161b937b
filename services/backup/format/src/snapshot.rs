//! A file in `snapshots/`. Quorate's metadata is in its tags, because restic drops unknown fields when it copies a snapshot.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use quorate_backup::{CHUNK_MAX, CHUNK_MIN, Disk, is_valid_name};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Fault, Id, format_time, from_json, parse_time, to_json};

/// The version of Quorate's tags and of the layout of its trees.
pub const FORMAT: u32 = 1;
/// The longest text.
pub const BYTES_MAX: u64 = 512 << 10;
/// The most chunks of a disk, which then has 32 TiB.
pub const CHUNKS_MAX: u64 = 1 << 23;
/// restic splits tags at commas and trims them, and a space separates the fields of ours.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b',').add(b'%');

/// A snapshot that Quorate has written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Seconds since the Unix epoch.
    pub time: i64,
    /// Its top directory.
    pub tree: Id,
    /// The number of changes of its labels. Each writes a new snapshot, which hides the earlier ones.
    pub revision: u32,
    /// The size of its disks and files.
    pub bytes: u64,
    /// The caller's metadata.
    pub labels: BTreeMap<String, String>,
    /// Its disks, each of which [is valid](is_valid_disk).
    pub disks: Vec<Disk>,
}

#[derive(Deserialize)]
struct File {
    time: String,
    tree: Id,
    #[serde(default)]
    tags: Option<Vec<String>>,
}

/// Whether a reader accepts this name and these sizes.
#[must_use]
pub fn is_valid_disk(disk: &Disk) -> bool {
    is_valid_name(&disk.name)
        && disk.chunk_bytes.is_power_of_two()
        && (CHUNK_MIN..=CHUNK_MAX).contains(&disk.chunk_bytes)
        && disk.bytes.div_ceil(disk.chunk_bytes.into()) <= CHUNKS_MAX
}

/// The top directory of any snapshot.
///
/// # Errors
/// If the text is invalid.
pub fn tree_of(json: &[u8]) -> Result<Id, Fault> {
    Ok(from_json::<File>(json)?.tree)
}

impl Snapshot {
    /// The ID of the backup, which is the same in all its revisions and copies.
    #[must_use]
    pub fn backup_id(&self) -> String {
        format!("{:.16}", Id::of(&[&self.time.to_be_bytes()[..], &self.tree.0].concat()))
    }

    /// The text of its file. restic shows `repository` as the host.
    #[must_use]
    pub fn encode(&self, repository: &str) -> Vec<u8> {
        let escape = |text| utf8_percent_encode(text, ESCAPED);
        let mut tags = vec![
            format!("quorate {FORMAT}"),
            format!("revision {}", self.revision),
            format!("bytes {}", self.bytes),
        ];
        for Disk { name, volume, bytes, chunk_bytes, token } in &self.disks {
            let token = token.as_deref().map(|token| format!(" ={}", escape(token))).unwrap_or_default();
            tags.push(format!("disk {name} {bytes} {chunk_bytes} ={}{token}", escape(volume)));
        }
        tags.extend(self.labels.iter().map(|(name, value)| format!("label {name} ={}", escape(value))));
        to_json(&json!({
            "time": format_time(self.time), "tree": self.tree, "paths": ["/"], "hostname": repository, "tags": tags,
        }))
    }

    /// Parses the text of a file. It is `None` if Quorate has not written it. Unknown tags are an administrator's.
    ///
    /// # Errors
    /// If it is invalid, or has a later format.
    pub fn parse(json: &[u8]) -> Result<Option<Self>, Fault> {
        let File { time, tree, tags } = from_json(json)?;
        let tags = tags.unwrap_or_default();
        match tags.iter().find_map(|tag| tag.strip_prefix("quorate ")?.parse().ok()) {
            None => return Ok(None),
            Some(FORMAT) => {}
            Some(format) => return Err(Fault::Newer(format)),
        }
        let mut snapshot = Self { time: parse_time(&time)?, tree, ..Self::default() };
        for tag in &tags {
            snapshot.apply(tag).ok_or_else(|| Fault::invalid(format!("invalid tag '{tag}'")))?;
        }
        Ok(Some(snapshot))
    }

    fn apply(&mut self, tag: &str) -> Option<()> {
        // The equals sign keeps an empty text from being trimmed away.
        let text =
            |field: &str| Some(percent_decode_str(field.strip_prefix('=')?).decode_utf8().ok()?.into_owned());
        match tag.split(' ').collect::<Vec<_>>()[..] {
            ["revision", number] => self.revision = number.parse().ok()?,
            ["bytes", number] => self.bytes = number.parse().ok()?,
            ["label", name, value] if is_valid_name(name) => {
                drop(self.labels.insert(name.to_owned(), text(value)?))
            }
            ["disk", name, bytes, chunk_bytes, volume, ref token @ ..] => {
                let token = if let [token] = token { Some(text(token)?) } else { None };
                let (bytes, chunk_bytes) = (bytes.parse().ok()?, chunk_bytes.parse().ok()?);
                let disk = Disk { name: name.to_owned(), volume: text(volume)?, bytes, chunk_bytes, token };
                let is_new = self.disks.iter().all(|other| other.name != name);
                self.disks.push((is_new && is_valid_disk(&disk)).then_some(disk)?);
            }
            _ => {}
        }
        Some(())
    }
}
