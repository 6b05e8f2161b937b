//! The transports, which store the files of the repositories below one place.

mod directory;
mod rclone;
mod rest;

use std::{fmt, sync::Arc};

use backup_format::Id;
use bytes::Bytes;
use quorate_backup::{Error, ErrorKind, Place, Target, operation::Space};

use self::{directory::Directory, rest::Rest};
use crate::{Job, Result};

/// The types of files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Config,
    Key,
    Lock,
    Snapshot,
    Index,
    Pack,
}

impl Kind {
    /// The types that have a directory.
    pub(crate) const LISTED: [Self; 5] = [Self::Key, Self::Lock, Self::Snapshot, Self::Index, Self::Pack];

    /// The name of its directory, or of the only file.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Key => "keys",
            Self::Lock => "locks",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Pack => "data",
        }
    }
}

/// A file of a repository. The ID of `config` is ignored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct File<'a> {
    pub(crate) repository: &'a str,
    pub(crate) kind: Kind,
    pub(crate) id: Id,
}

/// Its path in a directory or a bucket.
impl fmt::Display for File<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { repository, kind, id } = self;
        match kind {
            Kind::Config => write!(formatter, "{repository}/config"),
            Kind::Pack => write!(formatter, "{repository}/data/{id:.2}/{id}"),
            _ => write!(formatter, "{repository}/{}/{id}", kind.name()),
        }
    }
}

/// The part of a file to load.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Span {
    /// All of it, which must not be more than this.
    Whole { limit: u64 },
    /// Exactly these bytes.
    Range { offset: u64, length: u64 },
}

/// A transport. Every call ends within a bounded time, and a missing file is [`ErrorKind::NotFound`].
pub(crate) trait Backend: Send + Sync {
    /// Creates the directories of a repository, unless they exist.
    fn create(&self, repository: &str) -> Result<()>;
    /// The files of a type with their sizes; none if the repository is missing.
    fn list(&self, repository: &str, kind: Kind) -> Result<Vec<(Id, u64)>>;
    fn size(&self, file: File) -> Result<u64>;
    fn load(&self, file: File, span: Span) -> Result<Bytes>;
    /// Stores a file atomically and durably.
    fn save(&self, file: File, content: Bytes) -> Result<()>;
    fn remove(&self, file: File) -> Result<()>;
    /// Removes the temporary files that a killed worker has left.
    fn tidy(&self, _repository: &str) -> Result<()> {
        Ok(())
    }
    fn space(&self) -> Result<Space> {
        Ok(Space::default())
    }
}

/// The transport of a storage.
pub(crate) fn connect(target: &Target, job: &Job) -> Result<Arc<dyn Backend>> {
    Ok(match &target.place {
        Place::Directory(path) => Arc::new(Directory::new(path)),
        Place::Rest(url) => Arc::new(Rest::server(url, target, job)?),
        Place::S3 { .. } => Arc::new(Rest::rclone(target, job)?),
    })
}

/// The error for a fault of this kind, with its remedy.
fn failure(kind: ErrorKind, place: &dyn fmt::Display, file: &str, cause: &dyn fmt::Display) -> Error {
    kind.error(match kind {
        ErrorKind::NotFound => format!("{file} is missing in {place}"),
        ErrorKind::Damaged => format!("{file} in {place} is damaged: {cause}"),
        ErrorKind::Full => format!("{place} is full ({cause}); remove backups or add space"),
        ErrorKind::Denied => format!(
            "{place} denies access to {file} ({cause}); check the credentials and permissions, and note that an \
             append-only server deletes nothing"
        ),
        _ => format!("{place} is not usable ({file}: {cause}); check the target and the network"),
    })
}
