//! The entries of the fake store and the semantics of its operations.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_daemon::status;
use quorate_proto::config::v1::{
    Change, Entry, EntryKind,
    change::Kind,
    transact_operation::{Mkdir, Operation},
};
use quorate_types::Reason;
use tonic::{Code, Status};

#[derive(Clone)]
pub(super) struct Inode {
    /// `None` for a directory.
    pub(super) content: Option<Bytes>,
    version: u64,
}

impl Inode {
    pub(super) fn entry(&self, path: &str) -> Entry {
        let kind = if self.content.is_some() { EntryKind::File } else { EntryKind::Directory };
        let size = self.content.as_ref().map_or(0, |content| content.len() as u64);
        Entry { path: path.to_owned(), kind: kind.into(), size, version: self.version, ..Entry::default() }
    }
}

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) inodes: BTreeMap<String, Inode>,
    pub(super) version: u64,
}

pub(super) fn rejected(code: Code, reason: Reason, path: &str, problem: &str) -> Status {
    status::error(code, reason, format!("'{path}' {problem}"), [("path", path)])
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Whether `path` is a descendant of `directory`; the empty path is the root.
pub(super) fn is_below(path: &str, directory: &str) -> bool {
    directory.is_empty() || path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
}

impl State {
    pub(super) fn inode(&self, path: &str) -> Result<&Inode, Status> {
        self.inodes
            .get(path)
            .ok_or_else(|| rejected(Code::NotFound, Reason::NotFound, path, "does not exist"))
    }

    pub(super) fn require_directory(&self, path: &str) -> Result<(), Status> {
        if !path.is_empty() && self.inode(path)?.content.is_some() {
            return Err(rejected(
                Code::FailedPrecondition,
                Reason::NotADirectory,
                path,
                "is not a directory",
            ));
        }
        Ok(())
    }

    pub(super) fn reject_directory(&self, path: &str) -> Result<(), Status> {
        if self.inodes.get(path).is_some_and(|inode| inode.content.is_none()) {
            return Err(rejected(Code::FailedPrecondition, Reason::IsADirectory, path, "is a directory"));
        }
        Ok(())
    }

    /// The operations that create `directory` and its missing parents.
    pub(super) fn missing_directories(&self, directory: &str) -> Vec<Operation> {
        let ends = directory.match_indices('/').map(|(end, _)| end).chain([directory.len()]);
        ends.map(|end| &directory[..end])
            .filter(|path| !path.is_empty() && !self.inodes.contains_key(*path))
            .map(|path| Operation::Mkdir(Mkdir { path: path.to_owned() }))
            .collect()
    }

    /// Applies one operation. A check yields no change.
    pub(super) fn apply(&mut self, operation: Operation) -> Result<Option<Change>, Status> {
        let change = match operation {
            Operation::Put(put) => {
                self.require_directory(parent(&put.path))?;
                self.require_version(&put.path, put.expected_version)?;
                self.reject_directory(&put.path)?;
                self.insert(&put.path, Some(put.content))
            }
            Operation::Mkdir(mkdir) => {
                self.require_directory(parent(&mkdir.path))?;
                self.require_absent(&mkdir.path)?;
                self.insert(&mkdir.path, None)
            }
            Operation::Rename(rename) => {
                let inode = self.remove(&rename.from, rename.expected_version)?;
                self.require_directory(parent(&rename.to))?;
                if rename.no_replace {
                    self.require_absent(&rename.to)?;
                }
                self.reject_directory(&rename.to)?;
                let change = self.insert(&rename.to, inode.content);
                Change { kind: Kind::Renamed.into(), old_path: rename.from, ..change }
            }
            Operation::Delete(delete) => {
                let entry = Some(self.remove(&delete.path, delete.expected_version)?.entry(&delete.path));
                self.version += 1;
                Change { kind: Kind::Deleted.into(), version: self.version, entry, ..Change::default() }
            }
            Operation::Check(check) => {
                if !check.expected_sha256.is_empty() {
                    return Err(Status::unimplemented("the fake configd does not check digests"));
                }
                if check.expected_version.is_none() {
                    self.inode(&check.path)?;
                }
                return self.require_version(&check.path, check.expected_version).map(|()| None);
            }
        };
        Ok(Some(change))
    }

    fn require_version(&self, path: &str, expected: Option<u64>) -> Result<(), Status> {
        match expected {
            None => Ok(()),
            Some(0) => self.require_absent(path),
            Some(version) if self.inode(path)?.version == version => Ok(()),
            Some(_) => {
                Err(rejected(Code::Aborted, Reason::VersionMismatch, path, "was modified concurrently"))
            }
        }
    }

    fn require_absent(&self, path: &str) -> Result<(), Status> {
        if self.inodes.contains_key(path) {
            return Err(rejected(Code::AlreadyExists, Reason::AlreadyExists, path, "already exists"));
        }
        Ok(())
    }

    fn insert(&mut self, path: &str, content: Option<Bytes>) -> Change {
        self.version += 1;
        let inode = Inode { content, version: self.version };
        let entry = Some(inode.entry(path));
        self.inodes.insert(path.to_owned(), inode);
        Change { kind: Kind::Put.into(), version: self.version, entry, ..Change::default() }
    }

    fn remove(&mut self, path: &str, expected: Option<u64>) -> Result<Inode, Status> {
        let inode = self.inode(path)?.clone();
        self.require_version(path, expected)?;
        if self.inodes.keys().any(|other| is_below(other, path)) {
            return Err(rejected(Code::FailedPrecondition, Reason::NotEmpty, path, "is not empty"));
        }
        self.inodes.remove(path);
        Ok(inode)
    }
}
