//! Second attempts to open a file.
//!
//! `ESTALE` makes the kernel repeat a lookup, so that it finds the file that replaced the cached one, but only once. The result
//! of that lookup is kept for the thread, in case the file is replaced again before it is opened.

use std::collections::VecDeque;

use bytes::Bytes;
use config_store_core::{ConfigPath, Entry, Tree};

use super::{attributes::Stat, errno::FsError, inodes::Inodes};

/// Maximum number of tracked threads. Not every thread follows its lookup with an open.
const THREADS_MAX: usize = 256;

/// The last known state of a file that was looked up.
#[derive(Debug)]
struct Found {
    path: ConfigPath,
    stat: Stat,
    content: Bytes,
}

impl Found {
    fn update(&mut self, file: &Entry) {
        (self.stat.size, self.stat.mtime) = (file.content().len(), file.head().mtime);
        self.content.clone_from(file.content());
    }
}

/// Threads that received `ESTALE` and have opened nothing since, oldest first.
#[derive(Debug, Default)]
pub(super) struct Retries(VecDeque<(u32, Option<Found>)>);

impl Retries {
    /// Records the result of a thread's lookup.
    pub(super) fn found(&mut self, pid: u32, stat: Stat, tree: &Tree, file: &Entry) {
        if let Some((_, found)) = self.0.iter_mut().find(|(of, _)| *of == pid) {
            *found =
                tree.path_of(file.inode()).map(|path| Found { path, stat, content: file.content().clone() });
        }
    }

    /// Updates a kept file. A thread that only requested attributes may open it much later, and must not read stale data.
    pub(super) fn changed(&mut self, ino: u64, file: &Entry) {
        let kept = self.0.iter_mut().filter_map(|(_, found)| found.as_mut());
        kept.filter(|found| found.stat.ino == ino).for_each(|found| found.update(file));
    }

    /// Handles a replaced tree, or missed changes: a kept file gets the content that its path has now.
    pub(super) fn reset(&mut self, tree: &Tree, inodes: &Inodes) {
        for (_, kept) in &mut self.0 {
            *kept = kept.take().and_then(|mut found| {
                let file = tree.get(&found.path).filter(|entry| !entry.is_directory())?;
                let inode = inodes.entry_of(found.stat.ino)?;
                // It must not reappear under the number of another entry, present or future.
                let is_unused = tree.entry(inode).is_none() && inode <= tree.version();
                let is_renamed = inodes
                    .place(found.stat.ino)
                    .is_some_and(|(parent, name)| (*parent, name) != (file.head().parent, &file.head().name));
                found.update(file);
                (!is_renamed && (inode == file.inode() || is_unused)).then_some(found)
            });
        }
    }

    /// Handles a request for a removed file: `ESTALE` at the first attempt, and the kept file at the second.
    pub(super) fn gone(&mut self, pid: u32, ino: u64) -> Result<(Stat, Bytes), FsError> {
        let found = self.0.iter().find(|(of, _)| *of == pid).and_then(|(_, found)| found.as_ref());
        if let Some(found) = found.filter(|found| found.stat.ino == ino) {
            return Ok((found.stat, found.content.clone()));
        }
        self.end(pid);
        if self.0.len() == THREADS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((pid, None));
        Err(FsError::Stale)
    }

    /// Stops tracking a thread.
    pub(super) fn end(&mut self, pid: u32) {
        self.0.retain(|(of, _)| *of != pid);
    }
}
