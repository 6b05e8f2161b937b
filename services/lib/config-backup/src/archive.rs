//! The backup format of the config store: a plain tar archive with a manifest, followed by the files.
//!
//! | name | content |
//! |---|---|
//! | `MANIFEST.json` | cluster, node and store version, and every entry with its SHA-256 |
//! | `tree/PATH` | files (mode 0600) and directories (0700), with their modification times |

use std::{
    collections::BTreeMap,
    fs::OpenOptions,
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use quorate_proto::config::v1::backup_response::Header;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tar::EntryType;

use crate::{BYTES_MAX, ENTRIES_MAX, Entry, FILE_MAX, Node, Snapshot, paths::path_problem};

const MANIFEST: &str = "MANIFEST.json";
const TREE: &str = "tree/";
const FORMAT: u32 = 1;
/// Maximum size of the manifest in bytes.
const MANIFEST_MAX: u64 = 256 << 20;

/// A failure to read or write an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// An I/O error, or input that is not a tar archive.
    #[error("cannot read or write the tar archive")]
    Io(#[from] io::Error),
    /// The archive was written by a newer release.
    #[error(transparent)]
    Newer(#[from] quorate_state::Newer),
    /// The archive is not a backup of a config store.
    #[error("not a config store backup: {0}")]
    NotABackup(String),
    /// The content does not match the manifest.
    #[error("the backup is corrupt: {0}")]
    Corrupt(String),
}

/// The content of `MANIFEST.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// Name of the cluster; empty for a standalone node.
    pub cluster: String,
    /// Name of the node that wrote the archive.
    pub node: String,
    /// Version of the store.
    pub version: u64,
    /// Checksum of the store, in hex.
    pub checksum: String,
    entries: BTreeMap<String, ManifestEntry>,
}

/// The field that the manifests of all releases have.
#[derive(Deserialize)]
struct Versioned {
    format: u64,
}

/// The manifest's record of one file or directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ManifestEntry {
    version: u64,
    /// Seconds since the Unix epoch.
    modified: u64,
    /// SHA-256 of a file's content, in hex; absent for a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
}

/// Writes an archive to a new file with mode 0600 and syncs it.
///
/// # Errors
/// [`ArchiveError::Io`], also if the file exists.
pub fn create(path: &Path, header: &Header, snapshot: &Snapshot) -> Result<Manifest, ArchiveError> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let manifest = write(io::BufWriter::new(&file), header, snapshot)?;
    file.sync_all()?;
    Ok(manifest)
}

/// Writes an archive to a stream.
///
/// # Errors
/// [`ArchiveError::Io`].
pub fn write(out: impl Write, header: &Header, snapshot: &Snapshot) -> Result<Manifest, ArchiveError> {
    let line = |entry: &Entry| ManifestEntry {
        version: entry.version,
        modified: entry.modified,
        sha256: match &entry.node {
            Node::File(content) => Some(sha256(content)),
            Node::Directory => None,
        },
    };
    let manifest = Manifest {
        format: FORMAT,
        cluster: header.cluster.clone(),
        node: header.node.clone(),
        version: header.version,
        checksum: header.checksum.clone(),
        entries: snapshot.iter().map(|(path, entry)| (path.clone(), line(entry))).collect(),
    };
    let mut archive = tar::Builder::new(out);
    let json = serde_json::to_vec_pretty(&manifest).map_err(io::Error::other)?;
    let newest = snapshot.values().map(|entry| entry.modified).max().unwrap_or_default();
    append(&mut archive, MANIFEST, EntryType::Regular, newest, &json)?;
    for (path, entry) in snapshot {
        let (kind, content) = match &entry.node {
            Node::File(content) => (EntryType::Regular, &content[..]),
            Node::Directory => (EntryType::Directory, &[][..]),
        };
        append(&mut archive, &format!("{TREE}{path}"), kind, entry.modified, content)?;
    }
    archive.into_inner()?.flush()?;
    Ok(manifest)
}

fn append(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    kind: EntryType,
    modified: u64,
    content: &[u8],
) -> Result<(), ArchiveError> {
    let mut head = tar::Header::new_gnu();
    head.set_entry_type(kind);
    head.set_mode(if kind == EntryType::Directory { 0o700 } else { 0o600 });
    head.set_mtime(modified);
    head.set_size(content.len() as u64);
    Ok(archive.append_data(&mut head, name, content)?)
}

fn sha256(content: &[u8]) -> String {
    HEXLOWER.encode(&Sha256::digest(content))
}

/// Reads an archive and verifies every file against the manifest.
///
/// # Errors
/// [`ArchiveError`].
pub fn read(input: impl Read) -> Result<(Manifest, Snapshot), ArchiveError> {
    let mut archive = tar::Archive::new(input);
    let mut manifest: Option<Manifest> = None;
    let mut snapshot = Snapshot::new();
    let mut bytes = 0;
    for entry in archive.entries()? {
        let entry = entry?;
        let name = String::from_utf8(entry.path_bytes().into_owned())
            .map_err(|_| ArchiveError::Corrupt("a file name is not valid UTF-8".to_owned()))?;
        let kind = entry.header().entry_type();
        if name == MANIFEST && manifest.is_none() {
            manifest = Some(read_manifest(entry)?);
            continue;
        }
        let Some(manifest) = &manifest else {
            return Err(ArchiveError::NotABackup(format!("the archive does not begin with {MANIFEST}")));
        };
        let path = name.strip_prefix(TREE).map(|path| path.trim_end_matches('/'));
        let path = path.ok_or_else(|| ArchiveError::NotABackup(format!("'{name}' is not below {TREE}")))?;
        let line = manifest.entries.get(path);
        let line = line.ok_or_else(|| ArchiveError::Corrupt(format!("'{path}' is not in the manifest")))?;
        let node = node(entry, kind, path, line)?;
        if let Node::File(content) = &node {
            bytes += content.len();
        }
        snapshot.insert(path.to_owned(), Entry { node, version: line.version, modified: line.modified });
        if bytes > BYTES_MAX || snapshot.len() > ENTRIES_MAX {
            return Err(ArchiveError::NotABackup(format!(
                "the archive exceeds the limit of {ENTRIES_MAX} entries or {BYTES_MAX} bytes"
            )));
        }
    }
    let manifest =
        manifest.ok_or_else(|| ArchiveError::NotABackup(format!("the archive has no {MANIFEST}")))?;
    match manifest.entries.keys().find(|path| !snapshot.contains_key(*path)) {
        Some(missing) => Err(ArchiveError::Corrupt(format!("'{missing}' is missing"))),
        None => Ok((manifest, snapshot)),
    }
}

fn read_manifest(entry: impl Read) -> Result<Manifest, ArchiveError> {
    let mut json = Vec::new();
    entry.take(MANIFEST_MAX).read_to_end(&mut json)?;
    // The version comes first: the other fields of a newer manifest need not parse.
    if let Ok(Versioned { format: found }) = serde_json::from_slice(&json)
        && found > u64::from(FORMAT)
    {
        return Err(
            quorate_state::Newer { file: "the backup".to_owned(), found, supported: FORMAT.into() }.into()
        );
    }
    let manifest: Manifest = serde_json::from_slice(&json)
        .map_err(|error| ArchiveError::NotABackup(format!("invalid {MANIFEST}: {error}")))?;
    if manifest.format != FORMAT {
        let why = format!("unsupported format {}, expected {FORMAT}", manifest.format);
        return Err(ArchiveError::NotABackup(why));
    }
    Ok(manifest)
}

fn node(entry: impl Read, kind: EntryType, path: &str, line: &ManifestEntry) -> Result<Node, ArchiveError> {
    let corrupt = |why: &str| ArchiveError::Corrupt(format!("'{path}': {why}"));
    if let Some(problem) = path_problem(path) {
        return Err(corrupt(problem));
    }
    match (kind, &line.sha256) {
        (EntryType::Directory, None) => Ok(Node::Directory),
        (EntryType::Regular, Some(digest)) => {
            let mut content = Vec::new();
            entry.take(FILE_MAX as u64 + 1).read_to_end(&mut content)?;
            if content.len() > FILE_MAX {
                return Err(corrupt("the file exceeds 4 MiB"));
            }
            if sha256(&content) != *digest {
                return Err(corrupt("the SHA-256 does not match the manifest"));
            }
            Ok(Node::File(Bytes::from(content)))
        }
        _ => Err(corrupt("the file type does not match the manifest")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header() -> Header {
        Header { cluster: "lab".to_owned(), node: "hp1".to_owned(), version: 17, ..Header::default() }
    }

    fn snapshots() -> impl Strategy<Value = Snapshot> {
        let content = proptest::collection::vec(any::<u8>(), 0..600);
        let file =
            (content, any::<u64>(), 0..u64::from(u32::MAX)).prop_map(|(content, version, modified)| Entry {
                node: Node::File(content.into()),
                version,
                modified,
            });
        let name = prop_oneof!["[a-z0-9._-]{3,9}", "[a-zäöü]{100}"];
        let path = proptest::collection::vec(name, 1..4).prop_map(|names| names.join("/"));
        proptest::collection::btree_map(path, file, 0..6).prop_map(|files| {
            let parents =
                files.keys().flat_map(|path| path.match_indices('/').map(|(at, _)| path[..at].to_owned()));
            let directory = Entry { node: Node::Directory, version: 3, modified: 4 };
            let directories: Vec<String> = parents.collect();
            directories.into_iter().map(|path| (path, directory.clone())).chain(files).collect()
        })
    }

    fn written(snapshot: &Snapshot) -> Vec<u8> {
        let mut out = Vec::new();
        write(&mut out, &header(), snapshot).unwrap();
        out
    }

    proptest! {
        #[test]
        fn every_snapshot_is_read_back_as_written(snapshot in snapshots()) {
            let (manifest, read) = read(&written(&snapshot)[..]).unwrap();
            prop_assert_eq!((manifest.cluster.as_str(), manifest.version), ("lab", 17));
            prop_assert_eq!(read, snapshot);
        }

        #[test]
        fn reading_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            let _ = read(&bytes[..]);
        }

        /// Corruption is detected unless it hits ignored bytes: padding, owner, mode.
        #[test]
        fn a_damaged_archive_never_gives_other_contents(snapshot in snapshots(), at in any::<prop::sample::Index>(), bit in 0..8) {
            let mut bytes = written(&snapshot);
            let at = at.index(bytes.len());
            bytes[at] ^= 1_u8 << bit;
            if let Ok((manifest, read)) = read(&bytes[..]) {
                for (path, entry) in read {
                    let Node::File(content) = entry.node else { continue };
                    prop_assert_eq!(manifest.entries[&path].sha256.clone(), Some(sha256(&content)));
                }
            }
        }

        #[test]
        fn a_truncated_archive_is_rejected(snapshot in snapshots(), at in any::<prop::sample::Index>()) {
            let bytes = written(&snapshot);
            // The two empty blocks that end an archive are optional.
            let end = at.index(bytes.len().saturating_sub(1024).max(1));
            prop_assert!(read(&bytes[..end]).is_err());
        }
    }

    #[test]
    fn another_kind_of_archive_is_not_reported_as_corrupt() {
        let mut out = Vec::new();
        let mut archive = tar::Builder::new(&mut out);
        append(&mut archive, "etc/passwd", EntryType::Regular, 0, b"root").unwrap();
        drop(archive);
        let error = read(&out[..]).unwrap_err().to_string();
        assert!(error.contains("does not begin with MANIFEST.json"), "{error}");
    }

    #[test]
    fn a_backup_of_a_newer_release_is_rejected_by_its_version() {
        let mut out = Vec::new();
        let mut archive = tar::Builder::new(&mut out);
        append(&mut archive, MANIFEST, EntryType::Regular, 0, br#"{"format":2,"entries":[]}"#).unwrap();
        drop(archive);
        let error = read(&out[..]).unwrap_err().to_string();
        assert!(error.contains("it has format 2, this release supports up to 1; install"), "{error}");
    }
}
