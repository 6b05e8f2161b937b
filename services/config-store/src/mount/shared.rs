//! The state that all requests share: the committed tree, the kernel's inodes, the open files, and the committer.
//!
//! Two locks are held briefly and always taken in this order: the table's, then the tree's. Nothing blocks or renders a
//! generated file under them, and no FUSE thread waits for the invalidation thread (`notices.rs`).

use std::{
    ffi::OsStr,
    sync::{Arc, LazyLock, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant},
};

use config_store_core::{Applied, ConfigPath, LOCK_DIRECTORY, Operation, ROOT, RequestId, Transaction, Tree};
use fuser::{Errno, FileType, INodeNo, Notifier};
use parking_lot::{Mutex, MutexGuard};
use quorate_daemon::clock;
use quorate_types::NodeName;
use tokio::{runtime::Handle as Runtime, time::timeout_at};
use tracing::Span;

use super::{
    attributes::{Stat, is_private, permissions},
    errno::{self, FsError},
    files::{Files, Location},
    fixed::{self, Fixed},
    inodes::{Inodes, Key, ROOT_INO},
    listings::Listings,
    notices::{Job, Jobs},
    retries::Retries,
};
use crate::{
    commit::{Committer, WriteContext},
    error::Error,
    generated::Generated,
    view::View,
};

/// TTL of the kernel's cached entries and attributes. It can be long, because changes invalidate them.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(3600);
/// Deadline for a write to become durable on a majority.
const DEADLINE: Duration = Duration::from_secs(30);
/// Additional time for the replica to report a missed deadline.
const REPLY_GRACE: Duration = Duration::from_secs(5);
/// The caller that the history records for a write-back without a calling process.
const MOUNT: &str = "mount";
/// Maximum number of rejections logged within [`WINDOW`].
const LOGGED_MAX: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The process for which a request is handled, for the history.
    pub(super) static CALLER: String;
}

/// The kernel's inodes and open files.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) inodes: Inodes,
    pub(super) files: Files,
    pub(super) listings: Listings,
    pub(super) retries: Retries,
}

/// A name in a directory that exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) key: Key,
    pub(super) path: ConfigPath,
}

/// An entry's attributes and their TTL.
pub(super) type StatWithTtl = (Stat, Duration);

/// The state that all requests share.
pub(super) struct Shared {
    pub(super) view: View,
    pub(super) committer: Committer,
    pub(super) generated: Arc<dyn Generated>,
    pub(super) node: NodeName,
    /// Group of all entries.
    pub(super) gid: u32,
    pub(super) runtime: Runtime,
    /// Pending invalidations, except for names of locks.
    pub(super) jobs: Jobs,
    /// Pending invalidations for names of locks. They wait for a `mkdir` there, which in turn waits for `jobs`.
    pub(super) lock_jobs: Jobs,
    /// Whether configd is stopping. No flush is deferred then.
    pub(super) is_stopping: AtomicBool,
    /// The device of the mount, as `major:minor`.
    pub(super) device: OnceLock<String>,
    /// `None` outside of the session, whose device it keeps open.
    notifier: Mutex<Option<Notifier>>,
    table: Mutex<Table>,
    logged: Mutex<(Option<Instant>, u32)>,
}

impl Shared {
    pub(super) fn new(
        view: View,
        committer: Committer,
        generated: Arc<dyn Generated>,
        node: NodeName,
        gid: u32,
    ) -> Arc<Self> {
        Arc::new(Self {
            view,
            committer,
            generated,
            node,
            gid,
            runtime: Runtime::current(),
            jobs: Jobs::default(),
            lock_jobs: Jobs::default(),
            is_stopping: AtomicBool::new(false),
            device: OnceLock::new(),
            notifier: Mutex::default(),
            table: Mutex::default(),
            logged: Mutex::default(),
        })
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Whether this entry of the tree is the directory of locks.
    pub(super) fn holds_locks(tree: &Tree, directory: u64) -> bool {
        static PATH: LazyLock<ConfigPath> = LazyLock::new(|| LOCK_DIRECTORY.parse().expect("a plain path"));
        tree.get(&PATH).is_some_and(|entry| entry.inode() == directory)
    }

    /// The queue for invalidations of names in this directory.
    pub(super) fn jobs_in(&self, tree: &Tree, directory: u64) -> &Jobs {
        if Self::holds_locks(tree, directory) { &self.lock_jobs } else { &self.jobs }
    }

    /// Records that a reply gives the kernel this entry under this name.
    pub(super) fn record_lookup(&self, table: &mut Table, tree: &Tree, ino: u64, name: Key) {
        if let Some(previous) = table.inodes.record_lookup(ino, Some(name)) {
            self.jobs_in(tree, previous.0).push(vec![Job::Entry(previous)]);
        }
    }

    /// Stops all invalidations.
    pub(super) fn end_notices(&self) {
        self.jobs.close();
        self.lock_jobs.close();
        self.set_notifier(None);
    }

    pub(super) fn set_notifier(&self, notifier: Option<Notifier>) {
        *self.notifier.lock() = notifier;
    }

    /// Invalidates an entry's page cache synchronously, and returns whether that succeeded. It blocks on pages that are in use,
    /// so the caller must ensure that there are none.
    pub(super) fn drop_pages(&self, ino: u64) -> bool {
        let notifier = self.notifier.lock().clone();
        notifier.is_some_and(|notifier| notifier.inval_inode(INodeNo(ino), 0, 0).is_ok())
    }

    /// Checks that the store is writable.
    pub(super) fn check_writable(&self) -> Result<(), FsError> {
        if self.view.writable() { Ok(()) } else { Err(FsError::ReadOnly) }
    }

    /// Performs one operation; it is durable on a majority when this returns.
    pub(super) async fn commit(&self, operation: Operation) -> Result<Applied, FsError> {
        self.commit_as(fresh_id(), operation).await
    }

    /// Like [`Self::commit`], but idempotent: if a request with this ID was applied, returns its result.
    pub(super) async fn commit_as(&self, id: RequestId, operation: Operation) -> Result<Applied, FsError> {
        let caller = caller();
        let context = write_context(id, &caller);
        let committed = self.committer.commit(operation, context);
        let response = timeout_at((context.deadline + REPLY_GRACE).into(), committed).await;
        let (applied, _) = response.map_err(|_| FsError::NoResponse)??;
        Ok(applied)
    }

    /// Applies several operations atomically, and returns the last one's result. They are durable on a majority by then.
    pub(super) async fn transact(
        &self,
        id: RequestId,
        operations: Vec<Operation>,
    ) -> Result<Applied, FsError> {
        let transaction = Transaction::new(operations).map_err(Error::Transaction)?;
        let caller = caller();
        let context = write_context(id, &caller);
        let committed = self.committer.transact(Operation::Transaction(transaction), context, None);
        let response = timeout_at((context.deadline + REPLY_GRACE).into(), committed).await;
        let (applied, _) = response.map_err(|_| FsError::NoResponse)??;
        Ok(applied)
    }

    /// Logs a rejection, with a rate limit, and returns its errno.
    pub(super) fn reject(&self, operation: &str, path: impl std::fmt::Display, error: &FsError) -> Errno {
        let errno = error.errno();
        if error.is_expected() || matches!(error, FsError::Earlier(_)) {
            tracing::debug!(operation, %path, errno = errno.code(), reason = error.reason(), "rejected");
        } else if self.may_log() {
            tracing::warn!(operation, %path, errno = errno.code(), reason = error.reason(), "rejected");
        }
        errno
    }

    fn may_log(&self) -> bool {
        let mut logged = self.logged.lock();
        let (since, count) = &mut *logged;
        if since.is_none_or(|since| since.elapsed() > WINDOW) {
            (*since, *count) = (Some(Instant::now()), 0);
        }
        *count += 1;
        if *count == LOGGED_MAX {
            tracing::warn!(window = ?WINDOW, "too many rejected operations: rate-limiting this log");
        }
        *count < LOGGED_MAX
    }

    /// The path of an entry, for log messages.
    pub(super) fn path_text(&self, ino: u64) -> String {
        if let Some(fixed) = Fixed::of(ino) {
            return fixed.name().to_owned();
        }
        let table = self.table();
        let tree = self.view.tree();
        let path = match table.files.get(ino) {
            Some(file) => path_of(&file.location, &tree),
            None => table.inodes.entry_of(ino).and_then(|inode| tree.path_of(inode)),
        };
        path.map_or_else(|| "a deleted file".to_owned(), |path| path.to_string())
    }

    /// The path of a name in a directory, for log messages.
    pub(super) fn name_text(&self, parent: u64, name: &OsStr) -> String {
        let directory = if parent == ROOT_INO { String::new() } else { self.path_text(parent) + "/" };
        directory + &name.to_string_lossy()
    }

    /// The attributes of a link or a generated file.
    pub(super) fn fixed_stat(&self, ino: u64, fixed: Fixed) -> Stat {
        let (perm, size) = match fixed {
            Fixed::Link { .. } => {
                (permissions(FileType::Symlink, false, self.view.writable()), fixed.target(&self.node).len())
            }
            Fixed::Generated(file) => (fixed::permissions(file), self.generated.content(file).len()),
        };
        let mtime = if fixed.kind() == FileType::Symlink { 0 } else { clock::now() as u32 };
        Stat { ino, kind: fixed.kind(), perm, size, mtime, linked: true }
    }

    /// The attributes of an entry of the tree, or of a file that was created here.
    pub(super) fn stat(&self, table: &mut Table, tree: &Tree, ino: u64) -> Result<StatWithTtl, FsError> {
        let writable = self.view.writable();
        if ino == ROOT_INO {
            let perm = permissions(FileType::Directory, false, true);
            let mtime = tree.root().mtime;
            let root = Stat { ino, kind: FileType::Directory, perm, size: 0, mtime, linked: true };
            return Ok((root, CACHE_TTL));
        }
        if let Some(file) = table.files.get_mut(ino) {
            let linked = file.refresh(tree) || matches!(file.location, Location::Unsent { .. });
            let private = path_of(&file.location, tree).is_some_and(|path| is_private(&path));
            let (kind, mtime) = (FileType::RegularFile, file.pending.mtime.unwrap_or(file.mtime));
            let perm = permissions(kind, private, writable);
            let settled = linked && !file.is_dirty();
            let stat = Stat { ino, kind, perm, size: file.size(), mtime, linked };
            let version = file.version(tree).filter(|_| settled);
            table.inodes.record_attributes(ino, version.unwrap_or_default());
            return Ok((stat, if settled { CACHE_TTL } else { Duration::ZERO }));
        }
        let inode = table.inodes.entry_of(ino).ok_or(FsError::Stale)?;
        let entry = tree.entry(inode).ok_or(FsError::Stale)?;
        let private = tree.path_of(inode).is_some_and(|path| is_private(&path));
        let kind = if entry.is_directory() { FileType::Directory } else { FileType::RegularFile };
        let perm = permissions(kind, private, writable);
        let (size, mtime) = (entry.content().len(), entry.head().mtime);
        table.inodes.record_attributes(ino, entry.head().version);
        Ok((Stat { ino, kind, perm, size, mtime, linked: true }, CACHE_TTL))
    }
}

/// A new, random request ID.
pub(super) fn fresh_id() -> RequestId {
    RequestId(rand::random())
}

/// The context of a write through the mount.
fn write_context(id: RequestId, caller: &str) -> WriteContext<'_> {
    WriteContext { id, deadline: Instant::now() + DEADLINE, caller }
}

/// The process that made the current request, or [`MOUNT`] for a background flush.
fn caller() -> String {
    CALLER.try_with(Clone::clone).unwrap_or_else(|_| MOUNT.to_owned())
}

/// A file's current path.
pub(super) fn path_of(location: &Location, tree: &Tree) -> Option<ConfigPath> {
    match location {
        Location::Tree(inode) => tree.path_of(*inode),
        Location::Unsent { at: (parent, name), .. } => tree.path_of(*parent)?.join(name).ok(),
        Location::Lost => None,
    }
}

impl Table {
    /// The inode of a directory of the tree.
    pub(super) fn directory(&self, tree: &Tree, ino: u64) -> Result<u64, FsError> {
        let inode = self.inodes.entry_of(ino).ok_or(FsError::NotADirectory)?;
        match tree.entry(inode) {
            _ if inode == ROOT => Ok(inode),
            None => Err(FsError::NotFound),
            Some(entry) if entry.is_directory() => Ok(inode),
            Some(_) => Err(FsError::NotADirectory),
        }
    }

    /// Validates a name that is about to be changed, and resolves its path.
    pub(super) fn place(&self, tree: &Tree, parent: u64, name: &OsStr) -> Result<Place, FsError> {
        let name = errno::name(name)?;
        if parent == ROOT_INO && Fixed::named(name).is_some() {
            return Err(FsError::Fixed);
        }
        let directory = self.directory(tree, parent)?;
        let path = tree.path_of(directory).ok_or(FsError::NotFound)?.join(name)?;
        Ok(Place { key: (directory, Arc::from(name)), path })
    }

    /// The number of the entry that currently has this name.
    pub(super) fn resolve(&self, tree: &Tree, key: &Key) -> Option<u64> {
        let in_tree = || tree.child(key.0, &key.1).map(|entry| self.inodes.of_entry(entry.inode()));
        self.files.unsent(key).or_else(in_tree)
    }

    /// Ends a request's change of a name, which the kernel now maps to `cached`. Returns the name if that is stale because of a
    /// concurrent change.
    pub(super) fn finish_change(&mut self, tree: &Tree, key: &Key, cached: Option<u64>) -> Option<Key> {
        self.inodes.leave(key);
        if let Some(ino) = cached {
            self.inodes.moved(ino, Some(key.clone()));
        }
        (self.resolve(tree, key) != cached).then(|| key.clone())
    }
}

/// The span of a request that changes something; its context travels with the operation.
pub(super) fn span(operation: &str, path: impl std::fmt::Display) -> Span {
    tracing::info_span!("fuse", otel.name = format!("fuse.{operation}"), operation, %path)
}
