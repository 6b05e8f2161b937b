//! Invalidates the kernel's caches when the tree changes.
//!
//! This runs on its own thread: to invalidate a name, the kernel takes the directory's lock, which a request may hold until its
//! reply. So no request handler waits for this thread, except for opening a file of counters and taking a lock below
//! `priv/lock`. Both waits are bounded. The first holds no directory lock. The second does, so a second thread handles that
//! directory.
//!
//! A name that a request of this mount is changing is not invalidated. The kernel learns its new state from the reply, and
//! invalidating a directory that a process has just entered would disconnect its working directory. When the request completes,
//! its names are compared with the tree.

use std::{
    collections::{HashSet, VecDeque},
    ffi::OsStr,
    sync::Arc,
    time::Duration,
};

use config_store_core::{Place, ROOT, Touch, Tree};
use fuser::{INodeNo, Notifier};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::{
    sync::{
        Notify,
        broadcast::{
            Receiver,
            error::{RecvError, TryRecvError},
        },
        oneshot, watch,
    },
    time::timeout,
};

use super::{
    errno::FsError,
    files::Location,
    flush::fail,
    inodes::{Key, ROOT_INO},
    shared::{Shared, Table},
};
use crate::view::Notice;

/// Capacity of the queue, which fills while the kernel holds a directory's lock. On overflow, everything is invalidated.
const JOBS_MAX: usize = 65_536;
/// Maximum time that a reader of counters or a lock's new holder waits for invalidations. A stuck write holds its directory's
/// lock much longer.
const INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);
/// A name that never exists. Invalidating it acquires and releases the directory's lock.
const BARRIER_NAME: &str = "\u{1}";

/// A cache invalidation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Job {
    /// Invalidate this name.
    Entry(Key),
    /// Invalidate this inode's content and attributes.
    Data(u64),
    /// Invalidate this inode's attributes.
    Attributes(u64),
    /// Wait for the lookups in progress in this directory before running the following jobs.
    Barrier(u64),
    /// Invalidate everything.
    Everything,
}

#[derive(Debug, Default)]
struct Queue {
    /// Each with its number.
    jobs: VecDeque<(u64, Job)>,
    /// The number of the newest job.
    last: u64,
    /// Callers that wait for that number, which is sent once all pending notices have become jobs.
    waiters: Vec<oneshot::Sender<u64>>,
    closed: bool,
}

/// The queue of invalidations.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    queue: Mutex<Queue>,
    filled: Condvar,
    has_waiters: Notify,
    /// The number of the last completed job.
    done: watch::Sender<u64>,
}

impl Jobs {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    pub(super) fn push(&self, mut jobs: Vec<Job>) {
        if jobs.is_empty() {
            return;
        }
        let mut queue = self.lock();
        if queue.jobs.len() + jobs.len() > JOBS_MAX {
            queue.jobs.clear();
            jobs = vec![Job::Everything];
        }
        let first = queue.last + 1;
        queue.last += jobs.len() as u64;
        queue.jobs.extend((first..).zip(jobs));
        self.filled.notify_one();
    }

    /// Waits until all changes so far are invalidated in the kernel, for at most [`INVALIDATION_TIMEOUT`].
    pub(super) async fn caught_up(&self) {
        let (waiter, last_job) = oneshot::channel();
        self.lock().waiters.push(waiter);
        self.has_waiters.notify_one();
        let mut done = self.done.subscribe();
        let invalidated = async move {
            let Ok(last) = last_job.await else { return false };
            done.wait_for(|done| *done >= last).await.is_ok()
        };
        if !matches!(timeout(INVALIDATION_TIMEOUT, invalidated).await, Ok(true)) {
            tracing::warn!("replying to a request before earlier cache invalidations reached the kernel");
        }
    }

    /// Closes the queue.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.filled.notify_all();
    }

    /// Waits for the next job. Returns `None` once the queue is closed.
    fn next(&self) -> Option<(u64, Job)> {
        let mut queue = self.lock();
        loop {
            if queue.closed {
                return None;
            }
            if let Some(job) = queue.jobs.pop_front() {
                return Some(job);
            }
            self.filled.wait(&mut queue);
        }
    }
}

/// Turns changes of the tree into jobs, until the view is dropped.
pub(super) async fn follow(shared: Arc<Shared>, mut notices: Receiver<Notice>) {
    loop {
        tokio::select! {
            notice = notices.recv() => match notice {
                Ok(notice) => handle_notice(&shared, notice),
                Err(RecvError::Lagged(_)) => handle_notice(&shared, Notice::Reset),
                Err(RecvError::Closed) => return,
            },
            () = shared.jobs.has_waiters.notified() => reply_to_waiters(&shared, &mut notices),
        }
    }
}

/// Queues the pending notices, and sends each waiter the number of the last job.
fn reply_to_waiters(shared: &Shared, notices: &mut Receiver<Notice>) {
    let waiters = std::mem::take(&mut shared.jobs.lock().waiters);
    for _ in 0..notices.len() {
        match notices.try_recv() {
            Ok(notice) => handle_notice(shared, notice),
            Err(TryRecvError::Lagged(_)) => handle_notice(shared, Notice::Reset),
            Err(TryRecvError::Empty | TryRecvError::Closed) => break,
        }
    }
    let last = shared.jobs.lock().last;
    for waiter in waiters {
        // The waiter may have timed out.
        let _ = waiter.send(last);
    }
}

fn handle_notice(shared: &Shared, notice: Notice) {
    let jobs = match notice {
        Notice::Touched(touches) => return touched(shared, &touches),
        Notice::Writable(writable) => {
            tracing::debug!(writable, "invalidating all file modes");
            shared.table().inodes.all().map(Job::Attributes).collect()
        }
        Notice::Reset => vec![Job::Everything],
    };
    shared.jobs.push(jobs);
}

fn touched(shared: &Shared, touches: &[Touch]) {
    let (mut jobs, mut lock_jobs) = (Vec::new(), Vec::new());
    {
        let mut table = shared.table();
        let tree = shared.view.tree();
        for touch in touches {
            let mut places = [&touch.before, &touch.after].into_iter().flatten();
            let is_lock = places.any(|place| Shared::holds_locks(&tree, place.parent));
            jobs_of(&mut table, &tree, touch, if is_lock { &mut lock_jobs } else { &mut jobs });
        }
    }
    shared.jobs.push(jobs);
    shared.lock_jobs.push(lock_jobs);
}

/// Appends the invalidations for one changed entry to `jobs`.
fn jobs_of(table: &mut Table, tree: &Tree, touch: &Touch, jobs: &mut Vec<Job>) {
    let numbers: Vec<u64> = table.inodes.all_of_entry(touch.inode).collect();
    for &ino in numbers.iter().filter(|ino| table.inodes.knows(**ino)) {
        // The kernel may be about to cache an earlier lookup reply.
        let parent = touch.after.as_ref().or(touch.before.as_ref()).map(|place| place.parent);
        jobs.extend(parent.map(|parent| Job::Barrier(table.inodes.of_entry(parent))));
        jobs.push(if touch.content { Job::Data(ino) } else { Job::Attributes(ino) });
    }
    for &ino in &numbers {
        if let Some(file) = table.files.get_mut(ino) {
            file.refresh(tree);
        }
        if let Some(entry) = tree.entry(touch.inode) {
            table.retries.changed(ino, entry);
        }
    }
    if touch.before == touch.after {
        return;
    }
    let ino = table.inodes.of_entry(touch.inode);
    // A directory that stays open may be read again, from the kernel's cache.
    for place in [&touch.before, &touch.after].into_iter().flatten() {
        let directory = table.inodes.of_entry(place.parent);
        if table.listings.has_readers(directory) {
            jobs.extend([Job::Barrier(directory), Job::Data(directory)]);
        }
    }
    // The root is the only directory whose mtime changes with its entries.
    if [&touch.before, &touch.after].into_iter().flatten().any(|place| place.parent == ROOT) {
        jobs.push(Job::Data(ROOT_INO));
    }
    if let Some(before) = touch.before.as_ref().map(key)
        && !table.inodes.is_busy(&before)
        && numbers.iter().any(|ino| table.inodes.place(*ino) == Some(&before))
    {
        jobs.push(Job::Entry(before));
        numbers.iter().for_each(|ino| table.inodes.moved(*ino, None));
    }
    if let Some(after) = touch.after.as_ref().map(key)
        && !table.inodes.is_busy(&after)
        && table.inodes.place(ino) != Some(&after)
        && table.inodes.knows(table.inodes.of_entry(after.0))
    {
        jobs.push(Job::Entry(after));
    }
}

fn key(place: &Place) -> Key {
    (place.parent, Arc::clone(&place.name))
}

/// Runs jobs until the queue is closed.
pub(super) fn run(shared: &Shared, jobs: &Jobs, notifier: &Notifier) {
    while let Some((number, job)) = jobs.next() {
        match job {
            Job::Everything => {
                tracing::info!("invalidating the kernel's entire cache of the mount");
                let (of_locks, others): (Vec<_>, _) =
                    everything(shared).into_iter().partition(|job| needs_locks(shared, job));
                if std::ptr::eq(jobs, &shared.lock_jobs) {
                    of_locks.iter().for_each(|job| invalidate(shared, notifier, job));
                } else {
                    shared.lock_jobs.push(of_locks);
                }
                others.iter().for_each(|job| invalidate(shared, notifier, job));
            }
            job => invalidate(shared, notifier, &job),
        }
        jobs.done.send_replace(number);
    }
}

/// Whether a job waits for a `mkdir` of a lock.
fn needs_locks(shared: &Shared, job: &Job) -> bool {
    let directory = match job {
        Job::Entry((parent, _)) => Some(*parent),
        Job::Barrier(ino) => shared.table().inodes.entry_of(*ino),
        Job::Data(_) | Job::Attributes(_) | Job::Everything => None,
    };
    directory.is_some_and(|directory| Shared::holds_locks(&shared.view.tree(), directory))
}

fn invalidate(shared: &Shared, notifier: &Notifier, job: &Job) {
    let invalidated = match job {
        Job::Entry((parent, name)) => {
            let parent = shared.table().inodes.of_entry(*parent);
            notifier.inval_entry(INodeNo(parent), OsStr::new(&**name))
        }
        Job::Data(ino) => notifier.inval_inode(INodeNo(*ino), 0, 0),
        Job::Attributes(ino) => notifier.inval_inode(INodeNo(*ino), -1, 0),
        Job::Barrier(directory) => notifier.inval_entry(INodeNo(*directory), OsStr::new(BARRIER_NAME)),
        Job::Everything => Ok(()),
    };
    if let Err(error) = invalidated {
        tracing::debug!(?job, %error, "the kernel rejected a cache invalidation");
    }
}

/// Handles a replaced tree, in which numbers may mean other entries. An entry that is still at its cached path keeps its
/// generation and name, so open files and working directories survive. All other names are invalidated.
fn everything(shared: &Shared) -> Vec<Job> {
    let mut table = shared.table();
    let tree = shared.view.tree();
    let mut kept: HashSet<u64> = table.inodes.all().filter(|ino| is_in_place(&table, &tree, *ino)).collect();
    let open: Vec<u64> = table.files.all().map(|(ino, _)| ino).collect();
    for ino in open {
        if survives_reset(&table, &tree, ino) {
            kept.insert(ino);
        } else {
            kept.remove(&ino);
            orphan(&mut table, ino);
        }
    }
    let Table { retries, inodes, .. } = &mut *table;
    retries.reset(&tree, inodes);
    let mut names: HashSet<Key> = table.inodes.names().cloned().collect();
    table.inodes.renew(&kept);
    let numbers: Vec<u64> = table.inodes.all().chain([ROOT_INO]).collect();
    let mut jobs = Vec::new();
    for &ino in &numbers {
        let Ok(directory) = table.directory(&tree, ino) else { continue };
        jobs.push(Job::Barrier(ino));
        // Any of them may be cached as a negative entry.
        names.extend(tree.children(directory).map(|entry| (directory, Arc::clone(&entry.head().name))));
    }
    names.retain(|name| table.resolve(&tree, name).is_none_or(|ino| table.inodes.place(ino) != Some(name)));
    jobs.extend(names.into_iter().map(Job::Entry));
    jobs.extend(numbers.into_iter().map(Job::Data));
    jobs
}

/// Whether an open file still exists after the tree was replaced.
fn survives_reset(table: &Table, tree: &Tree, ino: u64) -> bool {
    let Some(file) = table.files.get(ino) else { return false };
    let Location::Tree(inode) = file.location else { return file.location != Location::Lost };
    let Some(entry) = tree.entry(inode).filter(|entry| !entry.is_directory()) else { return false };
    let head = entry.head();
    match table.inodes.place(ino) {
        Some((parent, name)) => (*parent, name) == (head.parent, &head.name),
        // Another node renamed or removed it, and the inode may now belong to an unrelated file.
        None => head.mtime == file.mtime && *entry.content() == file.last,
    }
}

/// Detaches an open file from the tree. It keeps its number.
fn orphan(table: &mut Table, ino: u64) {
    if let Some(file) = table.files.get(ino).filter(|file| file.location != Location::Lost) {
        if !file.pending.is_empty() {
            fail(table, ino, FsError::Removed.errno());
        }
        table.files.mark_lost(ino, false);
    }
    table.inodes.retire(ino);
}

/// Whether the path by which the kernel knows a number still leads to it.
fn is_in_place(table: &Table, tree: &Tree, mut ino: u64) -> bool {
    while ino != ROOT_INO {
        match table.inodes.place(ino) {
            Some(place) if table.resolve(tree, place) == Some(ino) => ino = table.inodes.of_entry(place.0),
            _ => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use config_store_core::{Expect, Operation, Replacement};

    use super::*;
    use crate::mount::attributes::Stat;

    struct World {
        table: Table,
        leader: Tree,
        tree: Tree,
    }

    impl World {
        fn new() -> Self {
            Self { table: Table::default(), leader: Tree::new(), tree: Tree::new() }
        }

        /// Applies an operation and returns the jobs.
        fn perform(&mut self, operation: &Operation) -> (u64, Vec<Job>) {
            let effect = self.leader.apply(1, 1, operation).expect("allowed");
            let step = Replacement {
                root: self.leader.root(),
                entries: self.leader.entry(effect.inode).cloned().into_iter().collect(),
                removed: effect.removed.into_iter().collect(),
            };
            let mut jobs = Vec::new();
            for touch in self.tree.follow(step) {
                jobs_of(&mut self.table, &self.tree, &touch, &mut jobs);
            }
            (effect.inode, jobs)
        }

        fn put(&mut self, path: &str, content: &'static str) -> (u64, Vec<Job>) {
            let content = bytes::Bytes::from_static(content.as_bytes());
            self.perform(&Operation::Put {
                path: path.parse().expect("a path"),
                expect: Expect::Any,
                content,
            })
        }

        fn look_up(&mut self, inode: u64, name: &str) -> u64 {
            let ino = self.table.inodes.of_entry(inode);
            self.table.inodes.record_lookup(ino, Some(named(name)));
            ino
        }
    }

    fn named(name: &str) -> Key {
        (ROOT, Arc::from(name))
    }

    #[test]
    fn a_new_name_invalidates_its_negative_entry() {
        let (_, jobs) = World::new().put("a", "1");
        assert_eq!(jobs, [Job::Data(ROOT_INO), Job::Entry(named("a"))]);
    }

    #[test]
    fn new_content_invalidates_the_file_and_not_its_name() {
        let mut world = World::new();
        let (inode, _) = world.put("a", "1");
        assert_eq!(world.put("a", "2").1, [], "the kernel has not looked it up");
        let ino = world.look_up(inode, "a");
        assert_eq!(world.put("a", "3").1, [Job::Barrier(ROOT_INO), Job::Data(ino)]);
        let touch = Operation::SetMtime { path: "a".parse().expect("a path"), mtime: 9 };
        assert_eq!(world.perform(&touch).1, [Job::Barrier(ROOT_INO), Job::Attributes(ino)]);
    }

    #[test]
    fn a_name_that_a_request_here_is_changing_is_left_alone() {
        let mut world = World::new();
        world.table.inodes.enter(&named("d"));
        let mkdir = Operation::Mkdir { path: "d".parse().expect("a path") };
        let (inode, jobs) = world.perform(&mkdir);
        assert_eq!(jobs, [Job::Data(ROOT_INO)]);
        let ino = world.look_up(inode, "d");
        assert_eq!(
            world.table.finish_change(&world.tree, &named("d"), Some(ino)),
            None,
            "the kernel is right"
        );
    }

    #[test]
    fn a_concurrently_changed_name_is_invalidated_after_the_request() {
        let mut world = World::new();
        world.table.inodes.enter(&named("d"));
        let (inode, _) = world.perform(&Operation::Mkdir { path: "d".parse().expect("a path") });
        let ino = world.look_up(inode, "d");
        world.perform(&Operation::Delete { path: "d".parse().expect("a path"), expect: Expect::Any });
        assert_eq!(world.table.finish_change(&world.tree, &named("d"), Some(ino)), Some(named("d")));
    }

    #[test]
    fn a_rename_invalidates_both_names_and_the_replaced_file() {
        let mut world = World::new();
        let (one, _) = world.put("a", "1");
        let (two, _) = world.put("b", "2");
        let (one, two) = (world.look_up(one, "a"), world.look_up(two, "b"));
        let rename = Operation::Rename {
            from: "a".parse().expect("a path"),
            to: "b".parse().expect("a path"),
            expect: Expect::Any,
            no_replace: false,
        };
        let (_, jobs) = world.perform(&rename);
        for job in [Job::Entry(named("a")), Job::Entry(named("b")), Job::Data(two), Job::Attributes(one)] {
            assert!(jobs.contains(&job), "{job:?} is not in {jobs:?}");
        }
    }

    #[test]
    fn a_queue_overflow_collapses_into_one_job() {
        let jobs = Jobs::default();
        jobs.push(vec![Job::Data(1); JOBS_MAX]);
        jobs.push(vec![Job::Data(2)]);
        assert_eq!(jobs.next(), Some((JOBS_MAX as u64 + 1, Job::Everything)));
        jobs.close();
        assert_eq!(jobs.next(), None);
    }

    #[test]
    fn a_writer_gets_an_error_if_a_reload_removed_its_file() {
        let mut world = World::new();
        let (inode, _) = world.put("a", "1");
        let ino = world.look_up(inode, "a");
        world.table.files.of_tree(ino, inode, &world.tree).pending.write(0, b"2");
        let handle = world.table.files.open(ino, true);
        orphan(&mut world.table, ino);
        assert_eq!(world.table.files.failure(handle), Some(FsError::Removed.errno()));
    }

    /// Thread 7 has received `ESTALE`, and has then looked up the file `a`. Returns its number.
    fn keep_for_a_retry(world: &mut World) -> u64 {
        let (inode, _) = world.put("a", "1");
        let ino = world.look_up(inode, "a");
        assert!(world.table.retries.gone(7, ino + 1).is_err());
        let stat = Stat { ino, kind: fuser::FileType::RegularFile, perm: 0, size: 1, mtime: 1, linked: true };
        world.table.retries.found(7, stat, &world.tree, world.tree.entry(inode).expect("it exists"));
        ino
    }

    #[test]
    fn a_file_kept_for_a_retry_is_updated() {
        let mut world = World::new();
        let ino = keep_for_a_retry(&mut world);
        world.put("a", "newer");
        let (stat, content) = world.table.retries.gone(7, ino).expect("kept");
        assert_eq!((stat.size, content), (5, bytes::Bytes::from_static(b"newer")));
    }

    #[test]
    fn a_retry_survives_missed_changes_but_not_the_reuse_of_its_number() {
        let mut world = World::new();
        let ino = keep_for_a_retry(&mut world);
        let (mut replaced, mut other) = (world.tree.clone(), World::new());
        let path = || "a".parse().expect("a path");
        replaced.apply(1, 1, &Operation::Delete { path: path(), expect: Expect::Any }).expect("allowed");
        let put = Operation::Put { path: path(), expect: Expect::Any, content: "newer".into() };
        replaced.apply(1, 1, &put).expect("allowed");
        world.table.retries.reset(&replaced, &world.table.inodes);
        assert_eq!(world.table.retries.gone(7, ino).expect("kept").1, "newer");

        other.put("b", "has the number");
        other.put("a", "unrelated");
        world.table.retries.reset(&other.tree, &world.table.inodes);
        assert!(world.table.retries.gone(7, ino).is_err());
    }

    #[test]
    fn a_renamed_file_does_not_get_the_content_of_its_old_path() {
        let mut world = World::new();
        let ino = keep_for_a_retry(&mut world);
        world.perform(&Operation::Delete { path: "a".parse().expect("a path"), expect: Expect::Any });
        world.put("a", "unrelated");
        world.table.inodes.record_lookup(ino, Some(named("b")));
        world.table.retries.reset(&world.tree, &world.table.inodes);
        assert!(world.table.retries.gone(7, ino).is_err());
    }
}
