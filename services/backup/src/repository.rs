//! The verified reading of one repository, and the writing of its small files.

use std::{collections::HashMap, fmt::Display, sync::Arc};

use backup_format::{
    Fault, Id,
    blob::{BlobKind, Codec, pack_bytes},
    crypto::Key,
    document,
    index::{self, Index, IndexBuilder},
    snapshot::{self, Snapshot},
    tree::{self, Node},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_backup::{Error, ErrorKind};

use crate::{
    Job, Result,
    backend::{Backend, File, Kind, Span},
    lock::Lock,
    parallel,
    storage::Stored,
};

/// The remedy for a damaged pack. A backup notices a missing pack, and stores its chunks again.
pub(crate) const PACK_REMEDY: &str =
    "use another backup, and remove the damaged pack, so that the next backup replaces its data";

#[derive(Clone)]
pub(crate) struct Repository {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) name: String,
    /// The storage's address, for messages.
    pub(crate) place: String,
    pub(crate) key: Key,
    pub(crate) job: Job,
}

/// Whether the error concerns one file, and not the whole target.
pub(crate) fn is_loss(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Damaged | ErrorKind::NotFound)
}

impl Display for Repository {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} in {}", self.name, self.place)
    }
}

impl Repository {
    pub(crate) fn file(&self, kind: Kind, id: Id) -> File<'_> {
        File { repository: &self.name, kind, id }
    }

    pub(crate) fn damaged(&self, kind: Kind, id: Id, cause: &dyn Display) -> Error {
        ErrorKind::Damaged.error(format!("{} in {} is damaged: {cause}", self.file(kind, id), self.place))
    }

    /// The error for content that is authentic, but invalid.
    pub(crate) fn invalid(&self, cause: impl Display) -> Error {
        ErrorKind::Damaged.error(format!("a backup of {self} is invalid: {cause}; use another backup"))
    }

    pub(crate) fn no_backup(&self, id: &str) -> Error {
        ErrorKind::NotFound.error(format!("{self} has no backup {}", id.escape_debug()))
    }

    /// Loads a file, and verifies its name.
    pub(crate) fn load(&self, kind: Kind, id: Id, limit: u64) -> Result<Bytes> {
        self.job.check()?;
        let content = self.backend.load(self.file(kind, id), Span::Whole { limit })?;
        if Id::of(&content) == id { Ok(content) } else { Err(self.damaged(kind, id, &Fault::Hash)) }
    }

    pub(crate) fn save(&self, kind: Kind, content: Bytes) -> Result<Id> {
        let id = Id::of(&content);
        self.backend.save(self.file(kind, id), content).map(|()| id)
    }

    /// Loads and parses an index, a snapshot or a lock.
    pub(crate) fn document<T>(
        &self,
        kind: Kind,
        id: Id,
        limit: u64,
        parse: impl FnOnce(&[u8]) -> Result<T, Fault>,
    ) -> Result<T> {
        let json = document::decode(&self.key, &self.load(kind, id, limit)?, limit);
        json.and_then(|json| parse(&json)).map_err(|fault| match fault {
            Fault::Newer(_) => {
                ErrorKind::Damaged.error(format!("{} in {}: {fault}", self.file(kind, id), self.place))
            }
            _ => self.damaged(kind, id, &fault),
        })
    }

    pub(crate) fn save_document(&self, kind: Kind, json: &[u8]) -> Result<Id> {
        self.save(kind, document::encode(&self.key, json).into())
    }

    /// Stores a snapshot, whose packs and index must be durable.
    pub(crate) fn commit(&self, lock: &Lock, snapshot: Snapshot) -> Result<Stored> {
        let json = snapshot.encode(&self.name);
        if json.len() as u64 > snapshot::BYTES_MAX / 2 {
            return Err(ErrorKind::Invalid.error("the labels of the backup are too long"));
        }
        self.job.check()?;
        lock.confirm()?;
        Ok(Stored { id: self.save_document(Kind::Snapshot, &json)?, snapshot })
    }

    /// The blobs that a reader can try.
    pub(crate) fn index_to_read(&self) -> Result<Index> {
        let (index, faults) = self.index(&self.backend.list(&self.name, Kind::Index)?, None)?;
        faults.iter().for_each(|fault| self.job.warn(fault));
        Ok(index)
    }

    /// The blobs that a backup may reuse, because their packs exist with the right size; and the faults of the others.
    pub(crate) fn index_to_write(&self) -> Result<(Index, Vec<Error>)> {
        // A concurrent backup stores its packs before its index, so this order finds them all.
        let files = self.backend.list(&self.name, Kind::Index)?;
        self.index(&files, Some(&self.backend.list(&self.name, Kind::Pack)?.into_iter().collect()))
    }

    fn index(&self, files: &[(Id, u64)], sizes: Option<&HashMap<Id, u64>>) -> Result<(Index, Vec<Error>)> {
        let (builder, faults) = (Mutex::new(IndexBuilder::default()), Mutex::new(Vec::new()));
        parallel::for_each(
            parallel::workers(),
            files.iter(),
            || (),
            |(), (id, _)| {
                let packs = match self.document(Kind::Index, *id, index::BYTES_MAX, index::parse) {
                    Err(error) if is_loss(&error) => {
                        faults.lock().push(error);
                        return Ok(());
                    }
                    result => result?,
                };
                for pack in packs {
                    let cause = match sizes.map(|sizes| sizes.get(&pack.id)) {
                        Some(None) => "it is missing",
                        Some(Some(size)) if *size != pack_bytes(&pack.blobs) => "it has the wrong size",
                        _ => {
                            builder.lock().add(&pack).map_err(|fault| self.invalid(fault))?;
                            continue;
                        }
                    };
                    faults.lock().push(self.damaged(Kind::Pack, pack.id, &cause));
                }
                Ok(())
            },
        )?;
        Ok((builder.into_inner().build(), faults.into_inner()))
    }

    pub(crate) fn pack_range(&self, pack: Id, offset: u32, end: u64) -> Result<Bytes> {
        self.job.check()?;
        let span = Span::Range { offset: offset.into(), length: end - u64::from(offset) };
        self.backend.load(self.file(Kind::Pack, pack), span)
    }

    /// The verified content of a blob, from any of its copies.
    pub(crate) fn blob(&self, index: &Index, codec: &mut Codec, kind: BlobKind, id: Id) -> Result<Vec<u8>> {
        let mut cause = format!("{self} has lost the blob {id:.8}");
        for location in index.find(kind, &id) {
            let (pack, blob) = (index.pack(location.pack), &location.blob);
            let content = self.pack_range(pack, blob.offset, blob.end()).and_then(|stored| {
                codec
                    .decode(blob, &stored)
                    .map(std::mem::take)
                    .map_err(|fault| self.damaged(Kind::Pack, pack, &fault))
            });
            match content {
                Err(error) if is_loss(&error) => cause = error.message,
                result => return result,
            }
        }
        Err(ErrorKind::Damaged.error(format!("{cause}; {PACK_REMEDY}")))
    }

    pub(crate) fn tree(&self, index: &Index, id: Id) -> Result<Vec<Node>> {
        let blob = self.blob(index, &mut Codec::new(&self.key), BlobKind::Tree, id)?;
        tree::parse(&blob).map_err(|fault| self.invalid(fault))
    }

    /// The entry at a path below a tree.
    pub(crate) fn lookup(&self, index: &Index, top: Id, path: &str) -> Result<Option<Node>> {
        let mut node = Node::directory("", 0, top);
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let entries = node.subtree.map(|tree| self.tree(index, tree)).transpose()?;
            let Some(child) = entries.into_iter().flatten().find(|entry| entry.name() == name) else {
                return Ok(None);
            };
            node = child;
        }
        Ok(Some(node))
    }
}
