//! Namespace operations: create, remove, rename. Each becomes one cluster operation, and gets its reply when that is durable on
//! a majority. The exceptions: a new regular file is deferred until it is written, and one with a temporary name until it is
//! renamed (`flush.rs`).

use std::{ffi::OsStr, sync::Arc};

use config_store_core::{Expect, GuestConfig, Operation, OperationError};
use fuser::{FopenFlags, OpenFlags, RenameFlags};
use nix::fcntl::OFlag;
use quorate_daemon::clock;
use tracing::Instrument as _;

use super::{
    errno::FsError,
    files::{Location, OnConflict},
    flush::is_temporary_of_process,
    inodes::Key,
    notices::Job,
    reading::{Opened, has},
    shared::{Place, Shared, StatWithTtl, span},
};
use crate::error::Error;

/// Guards the names that a request is changing. They are not invalidated while it exists, and are compared with the tree when
/// it is dropped.
struct Change {
    shared: Arc<Shared>,
    /// Each name, with the inode that the kernel will have cached for it after the reply.
    names: Vec<(Key, Option<u64>)>,
}

impl Change {
    fn of(shared: &Arc<Shared>, keys: &[&Key]) -> Self {
        let mut table = shared.table();
        let tree = shared.view.tree();
        let mut names = Vec::with_capacity(keys.len());
        for key in keys.iter().copied() {
            table.inodes.enter(key);
            names.push((key.clone(), table.resolve(&tree, key)));
        }
        Self { shared: Arc::clone(shared), names }
    }

    fn set_cached(&mut self, at: usize, ino: Option<u64>) {
        self.names[at].1 = ino;
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        let mut table = self.shared.table();
        let tree = self.shared.view.tree();
        for (key, cached) in &self.names {
            if let Some(name) = table.finish_change(&tree, key, *cached) {
                self.shared.jobs_in(&tree, key.0).push(vec![Job::Entry(name)]);
            }
        }
    }
}

/// The result of a create request.
pub(super) enum Created {
    Open(StatWithTtl, Opened),
    /// The file must be created in the cluster first.
    NeedsCommit(Place),
}

impl Shared {
    /// Resolves a name that is about to be changed, and checks that the store is writable.
    pub(super) fn writable_place(&self, parent: u64, name: &OsStr) -> Result<Place, FsError> {
        let table = self.table();
        let place = table.place(&self.view.tree(), parent, name)?;
        self.check_writable()?;
        Ok(place)
    }

    /// Opens a file that the kernel considers new. With `O_EXCL`, or for a guest's configuration, the cluster must decide
    /// whether the name is free. Otherwise the file is local to this mount until it is written. So is `FILE.tmp.PID` with
    /// `O_EXCL`, which is not a lock: its name is checked when it is sent.
    pub(super) fn create(
        self: &Arc<Self>,
        parent: u64,
        name: &OsStr,
        flags: OpenFlags,
        pid: u32,
    ) -> Result<Created, FsError> {
        let mut table = self.table();
        let place = table.place(&self.view.tree(), parent, name)?;
        let (exclusive, truncates) = (has(flags, OFlag::O_EXCL), has(flags, OFlag::O_TRUNC));
        let present = table.resolve(&self.view.tree(), &place.key);
        if present.is_some() && exclusive {
            return Err(FsError::Exists);
        }
        if present.is_none() || truncates {
            self.check_writable()?;
        }
        if truncates || exclusive {
            table.files.clear_lost_data(&place.key);
        }
        let on_conflict = match (exclusive, truncates) {
            (true, _) => OnConflict::Fail,
            (false, true) => OnConflict::Replace,
            (false, false) => OnConflict::Merge,
        };
        let is_lock = exclusive && !is_temporary_of_process(&place.key.1);
        let needs_commit = is_lock || GuestConfig::of(&place.path).is_some();
        let ino = match present {
            Some(ino) => ino,
            None if needs_commit => return Ok(Created::NeedsCommit(place)),
            None => {
                let ino = table.inodes.allocate();
                table.files.create(ino, place.key.clone(), on_conflict, clock::now() as u32);
                ino
            }
        };
        let (handle, _) = self.open_known(&mut table, ino, flags, truncates && present.is_some(), pid)?;
        if let Some(file) =
            table.files.get_mut(ino).filter(|file| matches!(file.location, Location::Unsent { .. }))
        {
            self.arm(ino, file);
        }
        let attrs = self.stat(&mut table, &self.view.tree(), ino)?;
        self.record_lookup(&mut table, &self.view.tree(), ino, place.key);
        Ok(Created::Open(attrs, (handle, FopenFlags::FOPEN_DIRECT_IO)))
    }

    /// Creates a file in the cluster and opens it.
    pub(super) async fn create_committed(
        self: &Arc<Self>,
        place: Place,
        flags: OpenFlags,
        pid: u32,
    ) -> Result<(StatWithTtl, Opened), FsError> {
        let span = span("create", &place.path);
        async {
            let mut change = Change::of(self, &[&place.key]);
            match self.commit(Operation::Create { path: place.path.clone() }).await {
                Ok(_) => {}
                Err(FsError::Write(Error::Entry(OperationError::AlreadyExists { .. })))
                    if !has(flags, OFlag::O_EXCL) => {}
                Err(error) => return Err(error),
            }
            let mut table = self.table();
            let ino = table.resolve(&self.view.tree(), &place.key).ok_or(FsError::NotFound)?;
            let truncates = has(flags, OFlag::O_TRUNC);
            let (handle, _) = self.open_known(&mut table, ino, flags, truncates, pid)?;
            let attrs = self.stat(&mut table, &self.view.tree(), ino)?;
            self.record_lookup(&mut table, &self.view.tree(), ino, place.key.clone());
            change.set_cached(0, Some(ino));
            // Dropping the change locks the table.
            drop(table);
            Ok((attrs, (handle, FopenFlags::FOPEN_DIRECT_IO)))
        }
        .instrument(span)
        .await
    }

    pub(super) async fn mkdir(self: &Arc<Self>, place: Place) -> Result<StatWithTtl, FsError> {
        let span = span("mkdir", &place.path);
        async {
            let mut change = Change::of(self, &[&place.key]);
            if self.table().files.unsent(&place.key).is_some() {
                return Err(FsError::Exists);
            }
            let applied = self.commit(Operation::Mkdir { path: place.path.clone() }).await?;
            // A lock's holder must see the previous holder's writes, not the kernel's stale cache.
            if Self::holds_locks(&self.view.tree(), place.key.0) {
                self.jobs.caught_up().await;
            }
            let mut table = self.table();
            let ino = table.inodes.of_entry(applied.inode);
            let attrs = self.stat(&mut table, &self.view.tree(), ino).map_err(|_| FsError::NotFound)?;
            self.record_lookup(&mut table, &self.view.tree(), ino, place.key.clone());
            change.set_cached(0, Some(ino));
            drop(table);
            Ok(attrs)
        }
        .instrument(span)
        .await
    }

    /// Removes a file, or an empty directory.
    pub(super) async fn remove(self: &Arc<Self>, place: Place, directory: bool) -> Result<(), FsError> {
        let span = span(if directory { "rmdir" } else { "unlink" }, &place.path);
        async {
            let mut change = Change::of(self, &[&place.key]);
            let ino = change.names[0].1.ok_or(FsError::NotFound)?;
            if directory {
                self.check_no_unsent_files(ino)?;
            }
            // Wait for a flush in progress.
            let flush_lock = self.table().files.get(ino).map(|file| Arc::clone(&file.flush_lock));
            let _guard = match &flush_lock {
                Some(flush_lock) => Some(flush_lock.lock().await),
                None => None,
            };
            if !self.drop_unsent(ino) {
                self.commit(Operation::Delete { path: place.path.clone(), expect: Expect::Any }).await?;
                self.table().files.mark_lost(ino, true);
            }
            change.set_cached(0, None);
            self.table().files.clear_lost_data(&place.key);
            self.table().files.remove_if_unused(ino);
            Ok(())
        }
        .instrument(span)
        .await
    }

    /// Discards an unsent file, without a cluster operation. Returns false if the file is not unsent.
    fn drop_unsent(&self, ino: u64) -> bool {
        let mut table = self.table();
        let is_unsent = |location: &Location| matches!(location, Location::Unsent { .. });
        let unsent = table.files.get(ino).is_some_and(|file| is_unsent(&file.location));
        if unsent {
            table.files.mark_lost(ino, true);
        }
        unsent
    }

    fn check_no_unsent_files(&self, ino: u64) -> Result<(), FsError> {
        let table = self.table();
        let holds =
            table.inodes.entry_of(ino).is_some_and(|inode| table.files.unsent_in(inode).next().is_some());
        if holds { Err(FsError::NotEmpty) } else { Ok(()) }
    }

    fn check_no_lost_data(&self, place: &Place) -> Result<(), FsError> {
        if self.table().files.has_lost_data(&place.key) { Err(FsError::DataLost) } else { Ok(()) }
    }

    pub(super) async fn rename(
        self: &Arc<Self>,
        from: Place,
        to: Place,
        flags: RenameFlags,
    ) -> Result<(), FsError> {
        if flags.intersects(RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_WHITEOUT) {
            return Err(FsError::Flags);
        }
        let span = span("rename", &from.path);
        let rename = self.rename_at(&from, &to, flags.contains(RenameFlags::RENAME_NOREPLACE));
        rename.instrument(span).await
    }

    async fn rename_at(self: &Arc<Self>, from: &Place, to: &Place, no_replace: bool) -> Result<(), FsError> {
        let mut change = Change::of(self, &[&from.key, &to.key]);
        let source = change.names[0].1.ok_or(FsError::NotFound)?;
        self.check_no_unsent_files(source)?;
        let replaced = change.names[1].1.filter(|ino| *ino != source);
        // A flush of the replaced file must not be ordered after the rename.
        let flush_lock =
            replaced.and_then(|ino| self.table().files.get(ino).map(|file| Arc::clone(&file.flush_lock)));
        let _guard = match &flush_lock {
            Some(flush_lock) => Some(flush_lock.lock().await),
            None => None,
        };
        if no_replace && replaced.is_some() {
            return Err(FsError::Exists);
        }
        self.check_no_lost_data(from)?;
        if !self.flush_renamed(source, to, no_replace).await? {
            self.flush_all(source).await?;
            // A flush that was in flight may have just been rejected.
            self.check_no_lost_data(from)?;
            let (from, to) = (from.path.clone(), to.path.clone());
            self.commit(Operation::Rename { from, to, expect: Expect::Any, no_replace }).await?;
        }
        self.table().files.clear_lost_data(&to.key);
        if let Some(replaced) = replaced {
            let mut table = self.table();
            table.files.mark_lost(replaced, true);
            table.files.remove_if_unused(replaced);
        }
        change.set_cached(0, None);
        change.set_cached(1, Some(source));
        Ok(())
    }

    /// Flushes a file's buffered writes from all handles, and returns the result.
    pub(super) async fn flush_all(self: &Arc<Self>, ino: u64) -> Result<(), FsError> {
        self.flush_checked(ino, false).await
    }

    /// Flushes the unsent files of one directory, or of all. Stops at the first failure.
    pub(super) async fn flush_unsent(self: &Arc<Self>, directory: Option<u64>) -> Result<(), FsError> {
        let unsent = self.table().files.all_unsent(directory);
        for ino in unsent {
            // Keep them on failure: they may belong to other programs, which would not learn of the loss.
            self.flush_checked(ino, true).await?;
        }
        Ok(())
    }

    async fn flush_checked(self: &Arc<Self>, ino: u64, keep: bool) -> Result<(), FsError> {
        let handle = {
            let mut table = self.table();
            match table.files.get(ino).filter(|file| file.is_dirty()) {
                Some(_) => table.files.open(ino, true),
                None => return Ok(()),
            }
        };
        self.flush_or_keep(ino, keep).await;
        let outcome = self.outcome(handle);
        self.table().files.close(handle);
        outcome
    }
}
