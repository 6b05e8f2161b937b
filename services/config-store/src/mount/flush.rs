//! Write-back: sends each file's buffered writes to the cluster, in order.
//!
//! They usually form one operation. Several extents are also sent as one: the whole content, conditional on the file's version.
//! Only if another writer has changed the file are they sent separately.
//!
//! A new file that is renamed before it was sent is created and renamed in one transaction. To allow that for the usual atomic
//! replace (write `storage.cfg.tmp.4711`, rename it), closing a file with such a name does not flush it. It is sent with the
//! rename, with `fsync`, or after a short delay.
//!
//! A retry of a new file keeps its request ID, so at most one attempt is applied.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{Applied, ConfigPath, Expect, Operation, OperationError, RequestId, Tree};
use fuser::Errno;
use tracing::Instrument as _;

use super::{
    errno::FsError,
    files::{Due, File, Handle, Location, OnConflict},
    holders,
    inodes::Key,
    notices::Job,
    pending::Pending,
    shared::{Place, Shared, Table, fresh_id, path_of, span},
};
use crate::{conf_guard::COROSYNC_CONF, error::Error};

/// Maximum time for which writes stay buffered while the file is open.
const WRITEBACK_DELAY: Duration = Duration::from_secs(1);

/// Maximum time for which a closed file with a temporary name waits for its rename.
pub(super) const RENAME_GRACE: Duration = Duration::from_millis(50);

/// Whether this is a temporary name, as Proxmox VE's tools and many others use before a rename.
pub(super) fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp") || name.contains(".tmp.")
}

/// Whether a name has the form `FILE.tmp.PID`, which Proxmox VE's tools create with `O_EXCL` and then rename to `FILE`.
pub(super) fn is_temporary_of_process(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    name.rsplit_once(".tmp.").is_some_and(|(file, pid)| !file.is_empty() && is_number(pid))
}

/// The changes of one file that are sent together.
#[derive(Debug)]
struct Batch {
    path: ConfigPath,
    pending: Pending,
    content: Bytes,
    kind: Kind,
    id: RequestId,
    /// Whether this is a retry of an attempt that may have succeeded.
    is_retry: bool,
}

#[derive(Debug)]
enum Kind {
    /// A file that is not in the tree yet.
    New { at: Key, on_conflict: OnConflict },
    /// An existing file, with its current version.
    Old { version: u64 },
}

impl Shared {
    /// Starts the file's write-back timer, unless it is running.
    pub(super) fn arm(self: &Arc<Self>, ino: u64, file: &mut File) {
        file.since.get_or_insert_with(Instant::now);
        if std::mem::replace(&mut file.timer, true) {
            return;
        }
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            let mut wait = WRITEBACK_DELAY;
            loop {
                tokio::time::sleep(wait).await;
                match shared.table().files.due(ino, WRITEBACK_DELAY) {
                    Due::In(time) => wait = time,
                    Due::Now => break,
                    Due::Never => return,
                }
            }
            shared.write_back(ino).await;
        });
    }

    /// Flushes a file. Its handles receive the result through [`Self::outcome`].
    pub(super) async fn flush(self: &Arc<Self>, ino: u64) {
        self.flush_or_keep(ino, false).await;
    }

    /// Like [`Self::flush`]. With `keep`, a new file that cannot be sent now is kept for a retry even if it is open.
    pub(super) async fn flush_or_keep(self: &Arc<Self>, ino: u64, keep: bool) {
        self.flush_as(ino, Urgency::Requested, keep).await;
    }

    /// Flushes a file although no program waits for that. By the time that this runs, the next writer may have truncated the
    /// file. That writer sends the truncation together with its content.
    pub(super) async fn write_back(self: &Arc<Self>, ino: u64) {
        self.flush_as(ino, Urgency::Background, false).await;
    }

    async fn flush_as(self: &Arc<Self>, ino: u64, urgency: Urgency, keep: bool) {
        let Some(flush_lock) = self.table().files.get(ino).map(|file| Arc::clone(&file.flush_lock)) else {
            return;
        };
        let _guard = flush_lock.lock().await;
        if self.needs_retry(ino) {
            self.flush_batch(ino, urgency, true).await;
        }
        if !self.needs_retry(ino) {
            self.flush_batch(ino, urgency, keep).await;
        }
        self.table().files.remove_if_unused(ino);
    }

    fn needs_retry(&self, ino: u64) -> bool {
        self.table().files.get(ino).is_some_and(|file| file.retry_id.is_some())
    }

    async fn flush_batch(self: &Arc<Self>, ino: u64, urgency: Urgency, keep: bool) {
        let batch = {
            let mut table = self.table();
            if urgency == Urgency::Background && table.files.awaits_content(ino) {
                return;
            }
            let tree = self.view.tree();
            take(&mut table, &tree, ino)
        };
        match batch {
            Ok(None) => {}
            Ok(Some(batch)) => {
                let span = span("write", &batch.path);
                let sent = self.send(&batch).instrument(span).await;
                // An error cannot be reported once the file is closed.
                let keep = keep || self.table().files.get(ino).is_some_and(|file| file.handles == 0);
                self.sent(ino, &batch, sent, AfterSend { renamed: false, keep });
            }
            Err(error) => {
                let errno = self.reject("write", self.path_text(ino), &error);
                fail(&mut self.table(), ino, errno);
            }
        }
    }

    /// The result of a handle's earlier writes.
    pub(super) fn outcome(&self, handle: u64) -> Result<(), FsError> {
        match self.table().files.failure(handle) {
            Some(errno) => Err(FsError::Earlier(errno)),
            None => Ok(()),
        }
    }

    /// The file of a writable handle, if it is dirty or has an unreported failure.
    pub(super) fn unflushed(&self, handle: u64) -> Option<u64> {
        let table = self.table();
        let Some(Handle::File { ino, writes: true, reported }) = table.files.handle(handle) else {
            return None;
        };
        let file = table.files.get(*ino)?;
        (file.is_dirty() || file.failures > *reported).then_some(*ino)
    }

    /// Whether a close leaves the flush to a later close: its handle has only truncated the file, and another descriptor is
    /// open. A shell's `>` opens, duplicates and closes before anything is written.
    pub(super) async fn is_closed_later(&self, ino: u64, handle: u64, pid: u32) -> bool {
        let truncator = self.table().files.about_to_write(ino).filter(|by| by.handle == handle);
        let (Some(truncator), Some(device)) = (truncator, self.device.get()) else { return false };
        // Check the opener first: the closing process may be its child, in the middle of `execve`.
        holders::is_held(device.clone(), ino, [truncator.pid, pid]).await
    }

    /// Whether a close may skip the flush: the file is new, has a temporary name, and the tree would accept it. If so, the file
    /// is marked as awaiting its rename.
    pub(super) fn may_defer(&self, ino: u64) -> bool {
        let mut table = self.table();
        let tree = self.view.tree();
        let Some(file) = table.files.get_mut(ino).filter(|file| file.timer) else { return false };
        if file.in_flight.is_some() || self.is_stopping.load(Ordering::SeqCst) {
            return false;
        }
        let is_temporary =
            matches!(&file.location, Location::Unsent { at: (_, name), .. } if is_temporary(name));
        let is_allowed = |path: ConfigPath| {
            tree.allows(&Operation::Put { path, expect: Expect::Absent, content: file.content() })
        };
        let may_defer =
            is_temporary && self.view.writable() && path_of(&file.location, &tree).is_some_and(is_allowed);
        file.awaits_rename |= may_defer;
        may_defer
    }

    /// Creates and renames an unsent file in one transaction. Returns false if that is impossible, and the file still has to be
    /// renamed.
    pub(super) async fn flush_renamed(
        self: &Arc<Self>,
        ino: u64,
        to: &Place,
        no_replace: bool,
    ) -> Result<bool, FsError> {
        let Some(flush_lock) = self.table().files.get(ino).map(|file| Arc::clone(&file.flush_lock)) else {
            return Ok(false);
        };
        let _guard = flush_lock.lock().await;
        if self.needs_retry(ino) {
            return Ok(false);
        }
        let batch = {
            let mut table = self.table();
            let is_new =
                table.files.get(ino).is_some_and(|file| matches!(file.location, Location::Unsent { .. }));
            if !is_new {
                return Ok(false);
            }
            take(&mut table, &self.view.tree(), ino)?
        };
        let Some(batch) = batch else { return Ok(false) };
        let mut operations = vec![batch.put(Expect::Absent)];
        operations
            .extend(batch.pending.mtime.map(|mtime| Operation::SetMtime { path: batch.path.clone(), mtime }));
        let (from, to_path) = (batch.path.clone(), to.path.clone());
        operations.push(Operation::Rename { from, to: to_path, expect: Expect::Any, no_replace });
        let (sent, renamed) = match self.transact(batch.id, operations).await {
            Ok(applied) => (Ok(Some(applied.inode)), true),
            // Run the steps separately, so that each reports its own error.
            Err(error) if is_permanent(&error) => (self.send(&batch).await, false),
            Err(error) => (Err(error), false),
        };
        let failed = sent.as_ref().err().map(FsError::errno);
        // If the rename failed, the file keeps its old name.
        self.sent(ino, &batch, sent, AfterSend { renamed, keep: true });
        self.table().files.remove_if_unused(ino);
        match failed {
            Some(errno) => Err(FsError::Earlier(errno)),
            None => Ok(renamed),
        }
    }

    async fn send(&self, batch: &Batch) -> Result<Option<u64>, FsError> {
        let applied = match &batch.kind {
            Kind::New { on_conflict, .. } => Some(self.send_new(batch, *on_conflict).await?),
            Kind::Old { version } => self.send_old(batch, *version).await?,
        };
        let inode = applied.map(|applied| applied.inode);
        // The earlier rename did succeed. Writes under the old name must not reach the renamed file.
        if batch.is_retry && self.view.tree().resolve(&batch.path).ok() != inode {
            return Err(FsError::NotFound);
        }
        if let Some(mtime) = batch.pending.mtime {
            self.commit(Operation::SetMtime { path: batch.path.clone(), mtime }).await?;
        }
        Ok(inode)
    }

    async fn send_new(&self, batch: &Batch, on_conflict: OnConflict) -> Result<Applied, FsError> {
        match (self.commit_as(batch.id, batch.put(Expect::Absent)).await, on_conflict) {
            (
                Err(FsError::Write(Error::Entry(OperationError::AlreadyExists { .. }))),
                OnConflict::Replace,
            ) => self.commit_as(batch.id, batch.put(Expect::Any)).await,
            (
                Err(FsError::Write(Error::Entry(OperationError::AlreadyExists { path }))),
                OnConflict::Merge,
            ) => {
                let size = self.view.tree().get(&path).map_or(0, |entry| entry.content().len());
                let mut pending = batch.pending.clone();
                pending.rebase(size);
                let exists = || FsError::Write(Error::Entry(OperationError::AlreadyExists { path }));
                self.send_pieces(batch, &pending).await?.ok_or_else(exists)
            }
            (committed, _) => committed,
        }
    }

    async fn send_old(&self, batch: &Batch, version: u64) -> Result<Option<Applied>, FsError> {
        // corosync.conf is validated as a whole.
        if batch.path.as_str() == COROSYNC_CONF {
            return self.commit(batch.put(Expect::Any)).await.map(Some);
        }
        if batch.pending.pieces().len() > 1 {
            match self.commit(batch.put(Expect::Version(version))).await {
                Err(FsError::Write(Error::Entry(OperationError::Changed { .. }))) => {}
                committed => return committed.map(Some),
            }
        }
        self.send_pieces(batch, &batch.pending).await
    }

    async fn send_pieces(&self, batch: &Batch, pending: &Pending) -> Result<Option<Applied>, FsError> {
        let mut last = None;
        let pieces = pending.pieces();
        let count = pieces.len();
        for (at, piece) in pieces.into_iter().enumerate() {
            // The batch is complete when its last piece is.
            let id = if at + 1 == count { batch.id } else { fresh_id() };
            let operation = Operation::Write {
                path: batch.path.clone(),
                offset: u32::try_from(piece.offset).map_err(|_| FsError::TooLarge)?,
                truncate: piece.truncate,
                content: piece.content,
            };
            last = Some(self.commit_as(id, operation).await?);
        }
        Ok(last)
    }

    /// Records the result of sending a batch.
    fn sent(self: &Arc<Self>, ino: u64, batch: &Batch, sent: Result<Option<u64>, FsError>, after: AfterSend) {
        let mut jobs = Vec::new();
        let failed = sent.as_ref().err().map(|error| self.reject("write", &batch.path, error));
        {
            let mut table = self.table();
            let tree = self.view.tree();
            let will_retry = after.keep && sent.as_ref().is_err_and(|error| !is_permanent(error));
            match table.files.get_mut(ino) {
                Some(file) if will_retry && matches!(file.location, Location::Unsent { .. }) => {
                    file.retry_id = Some(batch.id);
                    self.arm(ino, file);
                }
                Some(file) => file.in_flight = None,
                None => {}
            }
            match (&batch.kind, sent) {
                (Kind::New { at, .. }, Ok(Some(inode))) => {
                    table.inodes.entered(ino, inode);
                    table.files.entered(ino, inode);
                    jobs.extend(
                        table.finish_change(&tree, at, (!after.renamed).then_some(ino)).map(Job::Entry),
                    );
                }
                (Kind::New { at, .. }, _) => {
                    if !will_retry {
                        table.files.mark_lost(ino, false);
                    }
                    jobs.extend(table.finish_change(&tree, at, Some(ino)).map(Job::Entry));
                }
                (Kind::Old { .. }, _) => {}
            }
            if let Some(file) = table.files.get_mut(ino) {
                file.refresh(&tree);
                if failed.is_none() && !file.pending.only_truncates() {
                    file.truncated_by = None;
                }
            }
            if let Some(errno) = failed {
                fail(&mut table, ino, errno);
                // The page cache may hold the rejected data.
                jobs.push(Job::Data(ino));
            }
        }
        self.jobs.push(jobs);
    }
}

/// Whether a program waits for a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    Requested,
    Background,
}

/// Options for recording the result of a flush.
#[derive(Debug, Clone, Copy)]
struct AfterSend {
    /// The file was renamed, so its old name is free.
    renamed: bool,
    /// Keep a new file for a retry after a transient error.
    keep: bool,
}

/// Whether a retry would fail in the same way.
fn is_permanent(error: &FsError) -> bool {
    matches!(
        error,
        FsError::NotFound
            | FsError::Write(
                Error::Entry(_) | Error::Transaction(_) | Error::ConfRejected(_) | Error::ConfNotRunnable(_)
            )
    )
}

impl Batch {
    fn put(&self, expect: Expect) -> Operation {
        Operation::Put { path: self.path.clone(), expect, content: self.content.clone() }
    }
}

/// Records a failure, which every handle of the file will receive.
pub(super) fn fail(table: &mut Table, ino: u64, errno: Errno) {
    if let Some(file) = table.files.get_mut(ino) {
        file.failures += 1;
        file.failure = errno;
    }
}

/// Takes a file's buffered writes, and marks them as in flight.
fn take(table: &mut Table, tree: &Tree, ino: u64) -> Result<Option<Batch>, FsError> {
    let Some(file) = table.files.get_mut(ino).filter(|file| file.is_dirty()) else { return Ok(None) };
    file.refresh(tree);
    let kind = match &file.location {
        Location::Unsent { at, on_conflict } => Some(Kind::New { at: at.clone(), on_conflict: *on_conflict }),
        Location::Tree(inode) => tree.entry(*inode).map(|entry| Kind::Old { version: entry.head().version }),
        Location::Lost => None,
    };
    let (Some(kind), Some(path)) = (kind, path_of(&file.location, tree)) else {
        let removed_here = file.removed_here;
        table.files.mark_lost(ino, removed_here);
        return if removed_here { Ok(None) } else { Err(FsError::Removed) };
    };
    let (pending, content, retry_id) = file.take();
    if let Kind::New { at, .. } = &kind {
        table.inodes.enter(at);
    }
    Ok(Some(Batch {
        path,
        pending,
        content,
        kind,
        id: retry_id.unwrap_or_else(fresh_id),
        is_retry: retry_id.is_some(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_ends_in_a_process_id_is_the_temporary_file_of_a_process() {
        for name in ["storage.cfg.tmp.4711", "100.conf.tmp.1", "a.tmp.b.tmp.2"] {
            assert!(is_temporary_of_process(name) && is_temporary(name), "{name}");
        }
        for name in ["own.tmp", "a.tmp.", "a.tmp.lock", "a.tmp.12.lock", "a.tmp.+1", ".tmp.1", "lock.4711"] {
            assert!(!is_temporary_of_process(name), "{name}");
        }
    }
}
