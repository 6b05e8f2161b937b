//! An in-memory snapshot of a config store, read from configd, an archive or a database.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::config::v1::{
    BackupResponse, EntryKind,
    backup_response::{Header, Item, Part},
};
use tonic::{Status, Streaming};

/// Largest file that `limits.cfg` can allow, in bytes.
pub const FILE_MAX: usize = 4 << 20;
/// Maximum total content of a snapshot that is read from a file, in bytes. Snapshots are held in memory.
pub const BYTES_MAX: usize = 8 << 30;
/// Maximum number of files and directories in a snapshot that is read from a file.
pub const ENTRIES_MAX: usize = 10_000_000;

/// A file or a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Node {
    /// A directory.
    Directory,
    /// A file with its content.
    File(Bytes),
}

impl Node {
    /// Size of the content in bytes; 0 for a directory.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Directory => 0,
            Self::File(content) => content.len(),
        }
    }
}

/// An entry of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Kind and content.
    pub node: Node,
    /// Version of the last change, in the store that the snapshot was taken from.
    pub version: u64,
    /// Modification time in seconds since the Unix epoch.
    pub modified: u64,
}

/// Entries by path.
pub type Snapshot = BTreeMap<String, Entry>;

/// Collects the response of `HistoryService.Backup`. Returns `None` if the stream ended before the snapshot was complete.
///
/// # Errors
/// The status with which the stream failed.
pub async fn receive(mut parts: Streaming<BackupResponse>) -> Result<Option<(Header, Snapshot)>, Status> {
    let mut header = None;
    let mut snapshot = Snapshot::new();
    while let Some(response) = parts.message().await? {
        match response.part {
            Some(Part::Header(received)) => header = Some(received),
            Some(Part::Item(item)) => snapshot.extend(entry(item)),
            None => {}
        }
    }
    Ok(header.filter(|header| header.entries == snapshot.len() as u64).map(|header| (header, snapshot)))
}

fn entry(item: Item) -> Option<(String, Entry)> {
    let entry = item.entry?;
    let node = match entry.kind() {
        EntryKind::File => Node::File(item.content),
        EntryKind::Directory => Node::Directory,
        EntryKind::Unspecified => return None,
    };
    let modified = entry.modified.and_then(|time| u64::try_from(time.seconds).ok()).unwrap_or_default();
    Some((entry.path, Entry { node, version: entry.version, modified }))
}
