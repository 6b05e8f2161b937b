//! Second attempts to open a file.
//!
//! `ESTALE` makes the kernel look a name up again, so that it finds the file that has replaced the one it knew; but only
//! once. What a thread finds then is kept for it, in case that is replaced, too, before it is opened.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{attributes::Facts, errno::Refused};

/// Threads that are remembered: not every one comes back to open something.
const THREADS_MAX: usize = 256;

/// A file that was looked up, as it was seen last.
type Found = (Facts, Bytes);

/// Threads that were told `ESTALE` and have opened nothing since, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Retries(VecDeque<(u32, Option<Found>)>);

impl Retries {
    /// A thread has looked a file up.
    pub(super) fn found(&mut self, pid: u32, facts: Facts, content: &Bytes) {
        if let Some((_, found)) = self.0.iter_mut().find(|(of, _)| *of == pid) {
            *found = Some((facts, content.clone()));
        }
    }

    /// A file has changed. A thread that only asked for attributes may open it much later, and must not go back in time.
    pub(super) fn changed(&mut self, ino: u64, content: &Bytes, mtime: u32) {
        for (facts, kept) in self.0.iter_mut().filter_map(|(_, found)| found.as_mut()) {
            if facts.ino == ino {
                (facts.size, facts.mtime) = (content.len(), mtime);
                kept.clone_from(content);
            }
        }
    }

    /// A thread asks for a file that is gone: it gets it at its second attempt.
    pub(super) fn gone(&mut self, pid: u32, ino: u64) -> Result<Found, Refused> {
        let found = self.0.iter().find(|(of, _)| *of == pid).and_then(|(_, found)| found.as_ref());
        if let Some(found) = found.filter(|(facts, _)| facts.ino == ino) {
            return Ok(found.clone());
        }
        self.end(pid);
        if self.0.len() == THREADS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((pid, None));
        Err(Refused::Stale)
    }

    /// Nothing is kept for this thread any more.
    pub(super) fn end(&mut self, pid: u32) {
        self.0.retain(|(of, _)| *of != pid);
    }
}
