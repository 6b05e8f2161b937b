//! Second attempts to open a file.
//!
//! `ESTALE` makes the kernel repeat a lookup, so that it finds the file that replaced the cached one, but only once. The result
//! of that lookup is kept for the thread, in case the file is replaced again before it is opened.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{attributes::Stat, errno::FsError};

/// Maximum number of tracked threads. Not every thread follows its lookup with an open.
const THREADS_MAX: usize = 256;

/// The last known state of a file that was looked up.
type Found = (Stat, Bytes);

/// Threads that received `ESTALE` and have opened nothing since, oldest first.
#[derive(Debug, Default)]
pub(super) struct Retries(VecDeque<(u32, Option<Found>)>);

impl Retries {
    /// Records the result of a thread's lookup.
    pub(super) fn found(&mut self, pid: u32, stat: Stat, content: &Bytes) {
        if let Some((_, found)) = self.0.iter_mut().find(|(of, _)| *of == pid) {
            *found = Some((stat, content.clone()));
        }
    }

    /// Updates a kept file. A thread that only requested attributes may open it much later, and must not read stale data.
    pub(super) fn changed(&mut self, ino: u64, content: &Bytes, mtime: u32) {
        for (stat, kept) in self.0.iter_mut().filter_map(|(_, found)| found.as_mut()) {
            if stat.ino == ino {
                (stat.size, stat.mtime) = (content.len(), mtime);
                kept.clone_from(content);
            }
        }
    }

    /// Handles a request for a removed file: `ESTALE` at the first attempt, and the kept file at the second.
    pub(super) fn gone(&mut self, pid: u32, ino: u64) -> Result<Found, FsError> {
        let found = self.0.iter().find(|(of, _)| *of == pid).and_then(|(_, found)| found.as_ref());
        if let Some(found) = found.filter(|(stat, _)| stat.ino == ino) {
            return Ok(found.clone());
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
