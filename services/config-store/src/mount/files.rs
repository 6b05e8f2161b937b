//! Open files: what waits to be sent of each, and what was seen of it last, so that a file can be read after it is gone.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use config_store_core::{RequestId, Tree};
use fuser::Errno;
use tokio::sync::Mutex as Turn;

use super::{inodes::Key, listings::Listed, pending::Pending};

/// Names of lost temporary files that are remembered.
const SPOILT_MAX: usize = 1024;

/// What becomes of a file that only this mount sees when another node was faster with one of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clash {
    /// It is written into the other one, as if that had been there when it was opened.
    Joins,
    /// It takes its place: whoever made it wanted it empty (`O_TRUNC`).
    Replaces,
    /// It is rejected: whoever made it wanted a name of its own (`O_EXCL`).
    Fails,
}

/// Where an open file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Home {
    /// In the tree, under this inode.
    Tree(u64),
    /// Made here and not sent yet: only this mount sees it.
    Unsent {
        at: Key,
        /// Should another node make one of the same name.
        clash: Clash,
    },
    /// Nowhere: removed, replaced, or refused.
    Lost,
}

/// Who opened a file with `O_TRUNC`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Emptier {
    pub(super) handle: u64,
    pub(super) pid: u32,
}

/// An open file.
#[derive(Debug)]
pub(super) struct File {
    pub(super) home: Home,
    /// Whether it was removed through this mount: then, as everywhere, whoever has it open goes on without being told.
    pub(super) removed_here: bool,
    /// Its content when it was seen last.
    pub(super) last: Bytes,
    /// Its modification time at that time, whole UTC seconds.
    pub(super) mtime: u32,
    pub(super) pending: Pending,
    /// Who emptied it and has it open, until the cluster has taken that or the content is changed again.
    pub(super) emptied_by: Option<Emptier>,
    /// Whether a close did not wait for it, because its rename will.
    pub(super) awaits_rename: bool,
    /// What is on its way to the cluster.
    pub(super) in_flight: Option<Pending>,
    /// The request as which that is to be sent again: it failed, or nobody knows whether it did.
    pub(super) again: Option<RequestId>,
    /// How often a write that had been accepted failed, and how the last one did.
    pub(super) failures: u64,
    pub(super) failure: Errno,
    /// Whether a timer runs that sends what waits.
    pub(super) timer: bool,
    /// Since when something waits.
    pub(super) since: Option<Instant>,
    pub(super) handles: usize,
    /// One sends at a time.
    pub(super) turn: Arc<Turn<()>>,
}

impl File {
    fn new(home: Home, mtime: u32) -> Self {
        Self {
            home,
            removed_here: false,
            last: Bytes::new(),
            mtime,
            pending: Pending::default(),
            emptied_by: None,
            awaits_rename: false,
            in_flight: None,
            again: None,
            failures: 0,
            failure: Errno::EIO,
            timer: false,
            since: None,
            handles: 0,
            turn: Arc::default(),
        }
    }

    /// Looks at the file in the tree. False if it is not there.
    pub(super) fn refresh(&mut self, tree: &Tree) -> bool {
        let Home::Tree(inode) = self.home else { return false };
        let Some(entry) = tree.entry(inode) else { return false };
        self.last = entry.content().clone();
        self.mtime = entry.head().mtime;
        let size = self.in_flight.as_ref().map_or(self.last.len(), |sent| sent.size_over(self.last.len()));
        self.pending.rebase(size);
        true
    }

    /// Version of its last change; `None` if it is not in the tree.
    pub(super) fn version(&self, tree: &Tree) -> Option<u64> {
        let Home::Tree(inode) = self.home else { return None };
        tree.entry(inode).map(|entry| entry.head().version)
    }

    /// Whether something waits or is under way.
    pub(super) fn is_dirty(&self) -> bool {
        !self.pending.is_empty() || self.in_flight.is_some() || matches!(self.home, Home::Unsent { .. })
    }

    /// Its size with all that was written here.
    pub(super) fn size(&self) -> usize {
        let sent = self.in_flight.as_ref().map_or(self.last.len(), |sent| sent.size_over(self.last.len()));
        self.pending.size_over(sent)
    }

    /// Its content with all that was written here.
    pub(super) fn content(&self) -> Bytes {
        match &self.in_flight {
            Some(sent) => self.pending.over(&sent.over(&self.last)),
            None => self.pending.over(&self.last),
        }
    }

    /// What is under way from now on, the content that it makes, and its request if it was tried before. What was written
    /// since such an attempt goes on waiting, as the request may turn out to be done.
    pub(super) fn take(&mut self) -> (Pending, Bytes, Option<RequestId>) {
        self.since = None;
        let sent = self.in_flight.get_or_insert_with(|| std::mem::take(&mut self.pending));
        (sent.clone(), sent.over(&self.last), self.again.take())
    }

    /// It is nowhere any more; what was written can still be read here.
    pub(super) fn lose(&mut self, removed_here: bool) {
        self.last = self.content();
        self.pending = Pending::default();
        if self.again.take().is_some() {
            self.in_flight = None;
        }
        self.home = Home::Lost;
        self.removed_here = removed_here;
    }
}

/// What a handle of the kernel stands for.
#[derive(Debug, Clone)]
pub(super) enum Handle {
    File {
        ino: u64,
        writes: bool,
        /// Failures of the file that this handle was told, or that came before it.
        told: u64,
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

/// All open files, and those with something that waits.
#[derive(Debug, Default)]
pub(super) struct Files {
    files: HashMap<u64, File>,
    unsent: HashMap<Key, u64>,
    unsent_changes: u64,
    /// Names whose file was lost after a close that did not wait, the oldest first.
    spoilt: VecDeque<Key>,
    handles: HashMap<u64, Handle>,
    last_handle: u64,
}

/// When what waits of a file is to be sent, by the timer that runs for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    Now,
    In(Duration),
    /// Nothing waits, or what comes will start another timer.
    Never,
}

impl Files {
    /// Asked when the timer of a file has run; what waits may wait for `hold`. A file that was emptied to be written anew is not sent
    /// empty: others keep the old content until the new one, or the end of who writes it, comes.
    pub(super) fn due(&mut self, ino: u64, hold: Duration) -> Due {
        let is_written =
            |handle: &Handle| matches!(handle, Handle::File { ino: of, writes: true, .. } if *of == ino);
        let has_writer = self.handles.values().any(is_written);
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
        let is_known = matches!(file.home, Home::Tree(_));
        if is_known && has_writer && file.pending.only_empties() { Due::Never } else { Due::Now }
    }

    /// Who emptied a file of the tree by opening it, as long as nothing else was done to the file.
    pub(super) fn about_to_write(&self, ino: u64) -> Option<Emptier> {
        let file = self.files.get(&ino).filter(|file| matches!(file.home, Home::Tree(_)))?;
        file.emptied_by.filter(|_| file.pending.only_empties() && file.pending.mtime.is_none())
    }

    pub(super) fn get(&self, ino: u64) -> Option<&File> {
        self.files.get(&ino)
    }

    pub(super) fn get_mut(&mut self, ino: u64) -> Option<&mut File> {
        self.files.get_mut(&ino)
    }

    /// The file of this number, which is in the tree.
    pub(super) fn of_tree(&mut self, ino: u64, inode: u64, tree: &Tree) -> &mut File {
        let file = self.files.entry(ino).or_insert_with(|| File::new(Home::Tree(inode), 0));
        file.refresh(tree);
        file
    }

    /// A file that left the tree while it was being opened.
    pub(super) fn revive(&mut self, ino: u64, last: Bytes, mtime: u32) {
        self.files.insert(ino, File { last, ..File::new(Home::Lost, mtime) });
    }

    /// A new file that nobody else sees yet.
    pub(super) fn make(&mut self, ino: u64, at: Key, clash: Clash, mtime: u32) {
        self.unsent.insert(at.clone(), ino);
        self.unsent_changes += 1;
        self.files.insert(ino, File::new(Home::Unsent { at, clash }, mtime));
    }

    /// The file of this name that nobody else sees yet.
    pub(super) fn unsent(&self, key: &Key) -> Option<u64> {
        self.unsent.get(key).copied()
    }

    /// How often the set of names that nobody else sees has changed.
    pub(super) fn unsent_changes(&self) -> u64 {
        self.unsent_changes
    }

    /// The names in a directory that nobody else sees yet.
    pub(super) fn unsent_in(&self, directory: u64) -> impl Iterator<Item = (&Arc<str>, u64)> {
        let own = self.unsent.iter().filter(move |((parent, _), _)| *parent == directory);
        own.map(|((_, name), ino)| (name, *ino))
    }

    /// The files that nobody else sees yet, of one directory or of all.
    pub(super) fn all_unsent(&self, directory: Option<u64>) -> Vec<u64> {
        match directory {
            Some(directory) => self.unsent_in(directory).map(|(_, ino)| ino).collect(),
            None => self.unsent.values().copied().collect(),
        }
    }

    /// The file is in the tree now.
    pub(super) fn entered(&mut self, ino: u64, inode: u64) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Home::Unsent { at, .. } = &file.home {
            self.unsent.remove(at);
            self.unsent_changes += 1;
            file.home = Home::Tree(inode);
        }
    }

    /// The file is nowhere any more.
    pub(super) fn lose(&mut self, ino: u64, removed_here: bool) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Home::Unsent { at, clash } = &file.home {
            self.unsent.remove(at);
            self.unsent_changes += 1;
            // Its rename must not take another node's file of the same name instead.
            if (file.awaits_rename || *clash == Clash::Fails) && !removed_here {
                if self.spoilt.len() == SPOILT_MAX {
                    self.spoilt.pop_front();
                }
                self.spoilt.push_back(at.clone());
            }
        }
        file.lose(removed_here);
    }

    /// Whether a file of this name lacks what was written under it and closed: it is another node's, or a later part.
    pub(super) fn is_spoilt(&self, key: &Key) -> bool {
        self.spoilt.contains(key)
    }

    /// Nobody wants any more what was written under this name.
    pub(super) fn begin_anew(&mut self, key: &Key) {
        self.spoilt.retain(|spoilt| spoilt != key);
    }

    /// A handle for a file that exists here.
    pub(super) fn open(&mut self, ino: u64, writes: bool) -> u64 {
        let told = self.files.get_mut(&ino).map_or(0, |file| {
            file.handles += 1;
            file.failures
        });
        self.add(Handle::File { ino, writes, told })
    }

    /// A handle.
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

    /// The handle is closed.
    pub(super) fn close(&mut self, handle: u64) {
        if let Some(Handle::File { ino, .. }) = self.handles.remove(&handle) {
            if let Some(file) = self.files.get_mut(&ino) {
                file.handles -= 1;
                file.emptied_by = file.emptied_by.filter(|by| by.handle != handle);
            }
            self.tidy(ino);
        }
    }

    /// Drops what is neither open nor waits.
    pub(super) fn tidy(&mut self, ino: u64) {
        if self.files.get(&ino).is_some_and(|file| file.handles == 0 && !file.is_dirty()) {
            self.files.remove(&ino);
        }
    }

    /// What became of earlier writes, once for each handle.
    pub(super) fn failure(&mut self, handle: u64) -> Option<Errno> {
        let Handle::File { ino, told, .. } = self.handles.get_mut(&handle)? else { return None };
        let file = self.files.get(ino)?;
        let failed = file.failures > *told;
        *told = file.failures;
        failed.then_some(file.failure)
    }

    /// All of them.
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
    fn what_was_written_is_seen_before_and_while_it_is_sent() {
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
    fn a_file_is_not_sent_empty_while_somebody_is_about_to_write_it() {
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
        // By name, with nobody who would close it.
        files.close(handle);
        waits(&mut files, &|pending| pending.set_size(0));
        assert_eq!(files.due(300, Duration::ZERO), Due::Now);
    }

    #[test]
    fn a_file_that_is_gone_can_still_be_read_by_who_has_it_open() {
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
        files.make(1 << 62, key.clone(), Clash::Joins, 7);
        assert_eq!(files.unsent(&key), Some(1 << 62));
        files.entered(1 << 62, 9);
        assert_eq!((files.unsent(&key), &files.get(1 << 62).expect("kept").home), (None, &Home::Tree(9)));
        files.make(2, key.clone(), Clash::Joins, 7);
        files.lose(2, true);
        assert_eq!(files.unsent(&key), None);
    }

    #[test]
    fn what_could_not_be_sent_is_sent_again_as_it_was_before_what_came_later() {
        let home = Home::Unsent { at: (ROOT, Arc::from("new.tmp")), clash: Clash::Joins };
        let (mut file, id) = (File::new(home.clone(), 7), Some(RequestId([1; 16])));
        file.pending.write(0, b"first");
        let (first, ..) = file.take();
        file.pending.write(5, b", second");
        file.again = id;
        assert_eq!(file.take(), (first, Bytes::from_static(b"first"), id));
        assert_eq!((file.content(), &file.home), (Bytes::from_static(b"first, second"), &home));
        file.again = id;
        file.lose(true);
        assert!(!file.is_dirty(), "what is removed is not tried again");
    }

    #[test]
    fn every_handle_is_told_once_of_a_failure() {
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
