//! Open files: their buffered writes, and their last known content, which stays readable after they are removed.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{RequestId, Tree};
use fuser::Errno;
use tokio::sync::Mutex as AsyncMutex;

use super::{inodes::Key, listings::Listed, pending::Pending};

/// Maximum number of remembered names of lost temporary files.
const LOST_NAMES_MAX: usize = 1024;

/// Handling of an unsent file when another node has created the same name first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnConflict {
    /// Write into the other file, as if it had existed at the open.
    Merge,
    /// Replace the other file (`O_TRUNC`).
    Replace,
    /// Reject the unsent file (`O_EXCL`).
    Fail,
}

/// The location of an open file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Location {
    /// In the tree, under this inode.
    Tree(u64),
    /// Created here and not sent yet. Only this mount sees it.
    Unsent {
        at: Key,
        /// Applies if another node creates the same name.
        on_conflict: OnConflict,
    },
    /// Removed, replaced, or rejected.
    Lost,
}

/// The handle and process that opened a file with `O_TRUNC`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Truncator {
    pub(super) handle: u64,
    pub(super) pid: u32,
}

/// An open file.
#[derive(Debug)]
pub(super) struct File {
    pub(super) location: Location,
    /// Whether it was removed through this mount. Open handles then keep working, as on any POSIX file system.
    pub(super) removed_here: bool,
    /// Its last known content.
    pub(super) last: Bytes,
    /// Its last known modification time, in whole UTC seconds.
    pub(super) mtime: u32,
    pub(super) pending: Pending,
    /// The open handle that truncated it. Cleared when the truncation commits or the content changes again.
    pub(super) truncated_by: Option<Truncator>,
    /// Whether a close skipped the flush, because the rename will do it.
    pub(super) awaits_rename: bool,
    /// The writes that are being sent to the cluster.
    pub(super) in_flight: Option<Pending>,
    /// The request ID for a retry of `in_flight`, after a failure or an unknown outcome.
    pub(super) retry_id: Option<RequestId>,
    /// The number of accepted writes that failed later, and the last error.
    pub(super) failures: u64,
    pub(super) failure: Errno,
    /// Whether a write-back timer is running.
    pub(super) timer: bool,
    /// The time of the oldest buffered write.
    pub(super) since: Option<Instant>,
    pub(super) handles: usize,
    /// Serializes flushes.
    pub(super) flush_lock: Arc<AsyncMutex<()>>,
}

impl File {
    fn new(location: Location, mtime: u32) -> Self {
        Self {
            location,
            removed_here: false,
            last: Bytes::new(),
            mtime,
            pending: Pending::default(),
            truncated_by: None,
            awaits_rename: false,
            in_flight: None,
            retry_id: None,
            failures: 0,
            failure: Errno::EIO,
            timer: false,
            since: None,
            handles: 0,
            flush_lock: Arc::default(),
        }
    }

    /// Updates the last known content from the tree. Returns false if the file is not in it.
    pub(super) fn refresh(&mut self, tree: &Tree) -> bool {
        let Location::Tree(inode) = self.location else { return false };
        let Some(entry) = tree.entry(inode) else { return false };
        self.last = entry.content().clone();
        self.mtime = entry.head().mtime;
        let size = self.in_flight.as_ref().map_or(self.last.len(), |sent| sent.size_over(self.last.len()));
        self.pending.rebase(size);
        true
    }

    /// Version of its last change; `None` if it is not in the tree.
    pub(super) fn version(&self, tree: &Tree) -> Option<u64> {
        let Location::Tree(inode) = self.location else { return None };
        tree.entry(inode).map(|entry| entry.head().version)
    }

    /// Whether it has buffered or in-flight changes.
    pub(super) fn is_dirty(&self) -> bool {
        !self.pending.is_empty()
            || self.in_flight.is_some()
            || matches!(self.location, Location::Unsent { .. })
    }

    /// Its size, including local writes.
    pub(super) fn size(&self) -> usize {
        let sent = self.in_flight.as_ref().map_or(self.last.len(), |sent| sent.size_over(self.last.len()));
        self.pending.size_over(sent)
    }

    /// Its content, including local writes.
    pub(super) fn content(&self) -> Bytes {
        match &self.in_flight {
            Some(sent) => self.pending.over(&sent.over(&self.last)),
            None => self.pending.over(&self.last),
        }
    }

    /// Marks the buffered writes as in flight. Returns them, the resulting content, and the request ID if this is a retry.
    /// Writes since the first attempt stay buffered, because that attempt may have succeeded.
    pub(super) fn take(&mut self) -> (Pending, Bytes, Option<RequestId>) {
        self.since = None;
        let sent = self.in_flight.get_or_insert_with(|| std::mem::take(&mut self.pending));
        (sent.clone(), sent.over(&self.last), self.retry_id.take())
    }

    /// Detaches the file from its name. Its content stays readable here.
    pub(super) fn mark_lost(&mut self, removed_here: bool) {
        self.last = self.content();
        self.pending = Pending::default();
        if self.retry_id.take().is_some() {
            self.in_flight = None;
        }
        self.location = Location::Lost;
        self.removed_here = removed_here;
    }
}

/// The object behind a FUSE file handle.
#[derive(Debug, Clone)]
pub(super) enum Handle {
    File {
        ino: u64,
        writes: bool,
        /// The number of the file's failures that were reported to this handle or preceded it.
        reported: u64,
    },
    /// A generated file as it was when it was opened.
    Generated { content: Bytes },
    /// A directory as it was when its reading began.
    Directory {
        entries: Arc<Vec<Listed>>,
        /// Whether it uses the kernel's cache.
        is_cached: bool,
    },
}

/// All files that are open or dirty.
#[derive(Debug, Default)]
pub(super) struct Files {
    files: HashMap<u64, File>,
    unsent: HashMap<Key, u64>,
    unsent_changes: u64,
    /// Names whose file was lost after a close that skipped the flush, oldest first.
    lost_names: VecDeque<Key>,
    handles: HashMap<u64, Handle>,
    last_handle: u64,
}

/// The time at which a file's write-back timer must flush it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    Now,
    In(Duration),
    /// Nothing needs a flush, or the next write starts another timer.
    Never,
}

impl Files {
    /// Called when a file's timer expires. Writes may stay buffered for `hold`.
    pub(super) fn due(&mut self, ino: u64, hold: Duration) -> Due {
        let Some(file) = self.files.get_mut(&ino) else { return Due::Never };
        let Some(since) = file.since else {
            file.timer = false;
            return Due::Never;
        };
        let left = hold.saturating_sub(since.elapsed());
        if !left.is_zero() {
            return Due::In(left);
        }
        (file.timer, file.since) = (false, None);
        if self.awaits_content(ino) { Due::Never } else { Due::Now }
    }

    /// Whether a file of the tree was only truncated, and still has a writer. Other nodes keep the old content until it is
    /// written or closed.
    pub(super) fn awaits_content(&self, ino: u64) -> bool {
        let is_emptied =
            |file: &File| matches!(file.location, Location::Tree(_)) && file.pending.only_truncates();
        let is_writer =
            |handle: &Handle| matches!(handle, Handle::File { ino: of, writes: true, .. } if *of == ino);
        self.files.get(&ino).is_some_and(is_emptied) && self.handles.values().any(is_writer)
    }

    /// The opener that truncated a file of the tree, if the file has not been changed since.
    pub(super) fn about_to_write(&self, ino: u64) -> Option<Truncator> {
        let file = self.files.get(&ino).filter(|file| matches!(file.location, Location::Tree(_)))?;
        file.truncated_by.filter(|_| file.pending.only_truncates() && file.pending.mtime.is_none())
    }

    pub(super) fn get(&self, ino: u64) -> Option<&File> {
        self.files.get(&ino)
    }

    pub(super) fn get_mut(&mut self, ino: u64) -> Option<&mut File> {
        self.files.get_mut(&ino)
    }

    /// The open file with this number, which is added if needed. It must be in the tree.
    pub(super) fn of_tree(&mut self, ino: u64, inode: u64, tree: &Tree) -> &mut File {
        let file = self.files.entry(ino).or_insert_with(|| File::new(Location::Tree(inode), 0));
        file.refresh(tree);
        file
    }

    /// Adds a file that was removed from the tree while it was being opened.
    pub(super) fn revive(&mut self, ino: u64, last: Bytes, mtime: u32) {
        self.files.insert(ino, File { last, ..File::new(Location::Lost, mtime) });
    }

    /// Adds a new, unsent file.
    pub(super) fn create(&mut self, ino: u64, at: Key, on_conflict: OnConflict, mtime: u32) {
        self.unsent.insert(at.clone(), ino);
        self.unsent_changes += 1;
        self.files.insert(ino, File::new(Location::Unsent { at, on_conflict }, mtime));
    }

    /// The unsent file with this name.
    pub(super) fn unsent(&self, key: &Key) -> Option<u64> {
        self.unsent.get(key).copied()
    }

    /// A counter of changes to the set of unsent files.
    pub(super) fn unsent_changes(&self) -> u64 {
        self.unsent_changes
    }

    /// The unsent files in a directory, with their names.
    pub(super) fn unsent_in(&self, directory: u64) -> impl Iterator<Item = (&Arc<str>, u64)> {
        let own = self.unsent.iter().filter(move |((parent, _), _)| *parent == directory);
        own.map(|((_, name), ino)| (name, *ino))
    }

    /// The unsent files of one directory, or of all.
    pub(super) fn all_unsent(&self, directory: Option<u64>) -> Vec<u64> {
        match directory {
            Some(directory) => self.unsent_in(directory).map(|(_, ino)| ino).collect(),
            None => self.unsent.values().copied().collect(),
        }
    }

    /// Records that an unsent file was committed under this inode.
    pub(super) fn entered(&mut self, ino: u64, inode: u64) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Location::Unsent { at, .. } = &file.location {
            self.unsent.remove(at);
            self.unsent_changes += 1;
            file.location = Location::Tree(inode);
        }
    }

    /// Records that the file was removed, replaced or rejected.
    pub(super) fn mark_lost(&mut self, ino: u64, removed_here: bool) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Location::Unsent { at, on_conflict } = &file.location {
            self.unsent.remove(at);
            self.unsent_changes += 1;
            // Its rename must not move another node's file of the same name instead.
            if (file.awaits_rename || *on_conflict == OnConflict::Fail) && !removed_here {
                if self.lost_names.len() == LOST_NAMES_MAX {
                    self.lost_names.pop_front();
                }
                self.lost_names.push_back(at.clone());
            }
        }
        file.mark_lost(removed_here);
    }

    /// Whether data written and closed under this name was lost. A file of that name is then another node's, or incomplete.
    pub(super) fn has_lost_data(&self, key: &Key) -> bool {
        self.lost_names.contains(key)
    }

    /// Forgets the loss, because the data written under this name is obsolete.
    pub(super) fn clear_lost_data(&mut self, key: &Key) {
        self.lost_names.retain(|name| name != key);
    }

    /// Opens a handle for a known file.
    pub(super) fn open(&mut self, ino: u64, writes: bool) -> u64 {
        let reported = self.files.get_mut(&ino).map_or(0, |file| {
            file.handles += 1;
            file.failures
        });
        self.add(Handle::File { ino, writes, reported })
    }

    /// Registers a handle, and returns its number.
    pub(super) fn add(&mut self, handle: Handle) -> u64 {
        self.last_handle += 1;
        self.handles.insert(self.last_handle, handle);
        self.last_handle
    }

    pub(super) fn handle(&self, handle: u64) -> Option<&Handle> {
        self.handles.get(&handle)
    }

    pub(super) fn handle_mut(&mut self, handle: u64) -> Option<&mut Handle> {
        self.handles.get_mut(&handle)
    }

    /// Closes a handle.
    pub(super) fn close(&mut self, handle: u64) {
        if let Some(Handle::File { ino, .. }) = self.handles.remove(&handle) {
            if let Some(file) = self.files.get_mut(&ino) {
                file.handles -= 1;
                file.truncated_by = file.truncated_by.filter(|by| by.handle != handle);
            }
            self.remove_if_unused(ino);
        }
    }

    /// Drops the file if it is neither open nor dirty.
    pub(super) fn remove_if_unused(&mut self, ino: u64) {
        if self.files.get(&ino).is_some_and(|file| file.handles == 0 && !file.is_dirty()) {
            self.files.remove(&ino);
        }
    }

    /// The error of an earlier write. Each handle receives it once.
    pub(super) fn failure(&mut self, handle: u64) -> Option<Errno> {
        let Handle::File { ino, reported, .. } = self.handles.get_mut(&handle)? else { return None };
        let file = self.files.get(ino)?;
        let failed = file.failures > *reported;
        *reported = file.failures;
        failed.then_some(file.failure)
    }

    /// All files, with their numbers.
    pub(super) fn all(&self) -> impl Iterator<Item = (u64, &File)> {
        self.files.iter().map(|(ino, file)| (*ino, file))
    }
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation, ROOT};

    use super::*;

    fn tree(content: &'static str) -> (Tree, u64) {
        let mut tree = Tree::new();
        let put = Operation::Put {
            path: "a".parse().expect("a path"),
            expect: Expect::Any,
            content: Bytes::from_static(content.as_bytes()),
        };
        let inode = tree.apply(1, 1, &put).expect("allowed").inode;
        (tree, inode)
    }

    #[test]
    fn buffered_and_in_flight_writes_are_readable() {
        let (tree, inode) = tree("old text");
        let mut files = Files::default();
        let file = files.of_tree(300, inode, &tree);
        file.pending.write(0, b"new");
        assert_eq!((file.content(), file.size()), (Bytes::from_static(b"new text"), 8));
        file.in_flight = Some(std::mem::take(&mut file.pending));
        file.pending.set_size(3);
        assert_eq!((file.content(), file.size()), (Bytes::from_static(b"new"), 3));
    }

    #[test]
    fn a_truncation_is_not_flushed_alone_while_the_file_has_a_writer() {
        let (tree, inode) = tree("text");
        let mut files = Files::default();
        files.of_tree(300, inode, &tree);
        let handle = files.open(300, true);
        let waits = |files: &mut Files, write: &dyn Fn(&mut Pending)| {
            let file = files.get_mut(300).expect("open");
            write(&mut file.pending);
            (file.timer, file.since) = (true, Some(Instant::now()));
        };
        waits(&mut files, &|pending| pending.set_size(0));
        let left = files.due(300, Duration::from_secs(60));
        assert!(matches!(left, Due::In(time) if time > Duration::from_secs(50)), "{left:?}");
        assert_eq!(files.due(300, Duration::ZERO), Due::Never);
        waits(&mut files, &|pending| pending.write(0, b"new"));
        assert_eq!(files.due(300, Duration::ZERO), Due::Now);
        // Truncated by path, so no close will follow.
        files.close(handle);
        waits(&mut files, &|pending| pending.set_size(0));
        assert_eq!(files.due(300, Duration::ZERO), Due::Now);
    }

    #[test]
    fn a_removed_file_stays_readable_through_an_open_handle() {
        let (tree, inode) = tree("text");
        let mut files = Files::default();
        files.of_tree(300, inode, &tree);
        let handle = files.open(300, false);
        assert!(!files.get_mut(300).expect("open").refresh(&Tree::new()));
        assert_eq!(files.get(300).expect("open").content(), "text");
        files.close(handle);
        assert!(files.get(300).is_none());
    }

    #[test]
    fn a_new_file_is_known_by_name_until_it_is_sent_or_lost() {
        let key: Key = (ROOT, Arc::from("new"));
        let mut files = Files::default();
        files.create(1 << 62, key.clone(), OnConflict::Merge, 7);
        assert_eq!(files.unsent(&key), Some(1 << 62));
        files.entered(1 << 62, 9);
        assert_eq!(
            (files.unsent(&key), &files.get(1 << 62).expect("kept").location),
            (None, &Location::Tree(9))
        );
        files.create(2, key.clone(), OnConflict::Merge, 7);
        files.mark_lost(2, true);
        assert_eq!(files.unsent(&key), None);
    }

    #[test]
    fn a_failed_batch_is_retried_unchanged_before_later_writes() {
        let location = Location::Unsent { at: (ROOT, Arc::from("new.tmp")), on_conflict: OnConflict::Merge };
        let (mut file, id) = (File::new(location.clone(), 7), Some(RequestId([1; 16])));
        file.pending.write(0, b"first");
        let (first, ..) = file.take();
        file.pending.write(5, b", second");
        file.retry_id = id;
        assert_eq!(file.take(), (first, Bytes::from_static(b"first"), id));
        assert_eq!((file.content(), &file.location), (Bytes::from_static(b"first, second"), &location));
        file.retry_id = id;
        file.mark_lost(true);
        assert!(!file.is_dirty(), "a removed file is not retried");
    }

    #[test]
    fn every_handle_receives_a_failure_once() {
        let (tree, inode) = tree("text");
        let mut files = Files::default();
        files.of_tree(300, inode, &tree);
        let (one, two) = (files.open(300, true), files.open(300, true));
        let file = files.get_mut(300).expect("open");
        (file.failures, file.failure) = (1, Errno::EACCES);
        assert_eq!((files.failure(one), files.failure(one)), (Some(Errno::EACCES), None));
        assert_eq!(files.failure(two), Some(Errno::EACCES));
        let late = files.open(300, true);
        assert_eq!(files.failure(late), None);
    }
}
