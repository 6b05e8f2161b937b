//! The readers' view of the tree: committed state only, behind a briefly held lock.
//!
//! The driver applies the replica's committed steps here before it acknowledges their writes. Readers (gRPC
//! calls, the mount, the generated files) never wait for the driver, and never see committed state roll back while
//! the process runs, unless an operator overrides the quorum.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use config_store_core::{Replacement, Touch, Tree};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::broadcast;

use crate::digests::{DigestFile, Query};

/// Capacity of the notice channel. A subscriber that falls further behind gets [`broadcast::error::RecvError::Lagged`]
/// and must reread everything, as after [`Notice::Reset`].
const NOTICES_MAX: usize = 4096;

/// A change notification. When it arrives, the view already has the change, and possibly later ones.
#[derive(Debug, Clone)]
pub(crate) enum Notice {
    /// These entries changed, in this order.
    Touched(Arc<Vec<Touch>>),
    /// Any entry may have changed.
    Reset,
    /// The tree became writable or read-only, which changes the mode of every entry.
    Writable(bool),
}

/// The readers' tree. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct View(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    tree: RwLock<Tree>,
    /// A reloaded tree that is older than the one readers have seen. The next steps apply to it.
    behind: Mutex<Option<Tree>>,
    /// Locked after `tree`.
    digest_file: Mutex<Option<DigestFile>>,
    writable: AtomicBool,
    notices: broadcast::Sender<Notice>,
}

impl View {
    /// A view of a tree that is not writable yet.
    pub(crate) fn new(tree: Tree) -> Self {
        let (notices, _) = broadcast::channel(NOTICES_MAX);
        Self(Arc::new(Inner {
            tree: RwLock::new(tree),
            behind: Mutex::new(None),
            digest_file: Mutex::new(None),
            writable: AtomicBool::new(false),
            notices,
        }))
    }

    /// The tree. Hold the guard briefly: it blocks the driver.
    pub(crate) fn tree(&self) -> RwLockReadGuard<'_, Tree> {
        self.0.tree.read()
    }

    /// Keeps this file current.
    pub(crate) fn set_digest_file(&self, file: DigestFile) {
        *self.0.digest_file.lock() = Some(file);
    }

    /// Makes the digest file follow `query`.
    pub(crate) fn track_digests(&self, query: Query) {
        let tree = self.tree();
        if let Some(file) = self.0.digest_file.lock().as_mut() {
            file.track(query, &tree);
        }
    }

    fn update_digest_file(&self, tree: &Tree) {
        if let Some(file) = self.0.digest_file.lock().as_mut() {
            file.update(tree);
        }
    }

    /// Whether the tree may be written: quorate, or stand-alone.
    pub(crate) fn writable(&self) -> bool {
        self.0.writable.load(Ordering::Acquire)
    }

    /// Subscribes to future changes.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Notice> {
        self.0.notices.subscribe()
    }

    /// Applies newly committed steps.
    pub(crate) fn follow(&self, steps: Vec<Replacement>) {
        let behind = self.behind().take();
        if let Some(mut tree) = behind {
            // The first step is the one that catches up with the cluster.
            for step in steps {
                tree.follow(step);
            }
            return self.reset(tree);
        }
        let mut touches = Vec::with_capacity(steps.len());
        let mut tree = self.0.tree.write();
        for step in steps {
            touches.extend(tree.follow(step));
        }
        self.update_digest_file(&tree);
        // Under the lock: a reader that has seen a change also finds its notice.
        self.publish(Notice::Touched(Arc::new(touches)));
    }

    /// Replaces the tree.
    pub(crate) fn reset(&self, tree: Tree) {
        *self.behind() = None;
        let mut own = self.0.tree.write();
        *own = tree;
        self.update_digest_file(&own);
        self.publish(Notice::Reset);
    }

    /// Installs the same replica's reloaded tree. If it lacks writes that were committed on other nodes' disks, readers
    /// keep the current tree until it has caught up.
    pub(crate) fn resume(&self, tree: Tree) {
        let shown = self.tree().version();
        if tree.version() < shown {
            *self.behind() = Some(tree);
        } else {
            self.reset(tree);
        }
    }

    /// Marks `tree` as synchronized. Returns true if readers were rolled back to it: after a quorum override there may
    /// be nothing to catch up with.
    pub(crate) fn in_sync(&self, tree: &Tree) -> bool {
        let behind = self.behind().take_if(|behind| behind.checksum() == tree.checksum());
        let Some(tree) = behind else { return false };
        self.reset(tree);
        true
    }

    fn behind(&self) -> MutexGuard<'_, Option<Tree>> {
        self.0.behind.lock()
    }

    /// Sets whether the tree may be written.
    pub(crate) fn set_writable(&self, writable: bool) {
        if self.0.writable.swap(writable, Ordering::AcqRel) != writable {
            self.publish(Notice::Writable(writable));
        }
    }

    fn publish(&self, notice: Notice) {
        // Fails only if there are no subscribers.
        let _ = self.0.notices.send(notice);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use config_store_core::{Expect, Operation};

    use super::*;

    #[test]
    fn a_notice_is_published_after_the_view_is_updated() {
        let mut leader = Tree::new();
        let view = View::new(leader.clone());
        let mut notices = view.subscribe();
        let put = Operation::Put {
            path: "storage.cfg".parse().expect("a path"),
            expect: Expect::Any,
            content: Bytes::from_static(b"dir: local\n"),
        };
        let effect = leader.apply(1, 7, &put).expect("allowed");
        let entries = leader.entry(effect.inode).cloned().into_iter().collect();

        view.follow(vec![Replacement { root: leader.root(), entries, removed: Vec::new() }]);

        let Ok(Notice::Touched(touches)) = notices.try_recv() else { panic!("no notice") };
        assert_eq!((touches.len(), touches[0].inode), (1, effect.inode));
        assert_eq!(view.tree().checksum(), leader.checksum());
    }

    #[test]
    fn the_digest_file_follows_every_change_and_does_not_outlast_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = quorate_daemon::Root::new(directory.path());
        std::fs::create_dir_all(root.run_dir()).expect("a directory");
        let text =
            || std::fs::read_to_string(root.run_dir().join(quorate_daemon::caller::DIGESTS_HEADER)).ok();
        let (mut leader, path) =
            (Tree::new(), "user.cfg".parse::<config_store_core::ConfigPath>().expect("a path"));
        let view = View::new(leader.clone());
        view.set_digest_file(DigestFile::new(&root));
        view.track_digests(Query { text: "user.cfg".to_owned(), paths: vec![path.clone()] });
        assert_eq!(text().as_deref(), Some("user.cfg\n,\n"));

        let put = Operation::Put { path, expect: Expect::Any, content: Bytes::from_static(b"abc") };
        let effect = leader.apply(1, 7, &put).expect("allowed");
        let entries = leader.entry(effect.inode).cloned().into_iter().collect();
        view.follow(vec![Replacement { root: leader.root(), entries, removed: Vec::new() }]);
        let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(text(), Some(format!("user.cfg\n{sha256},\n")));

        view.reset(Tree::new());
        assert_eq!(text().as_deref(), Some("user.cfg\n,\n"));

        view.set_digest_file(DigestFile::new(&root));
        assert_eq!(text(), None);
    }

    #[test]
    fn only_a_change_of_writability_is_published() {
        let view = View::new(Tree::new());
        let mut notices = view.subscribe();
        view.set_writable(false);
        view.set_writable(true);
        view.set_writable(true);
        assert!(matches!(notices.try_recv(), Ok(Notice::Writable(true))));
        assert!(notices.try_recv().is_err());
    }

    fn tree_of(names: &[&str]) -> Tree {
        let mut tree = Tree::new();
        for name in names {
            tree.apply(1, 7, &Operation::Mkdir { path: name.parse().expect("a path") }).expect("allowed");
        }
        tree
    }

    #[test]
    fn reopening_the_store_does_not_roll_readers_back() {
        let (shown, cluster) = (tree_of(&["a"]), tree_of(&["a", "b"]));
        let view = View::new(shown.clone());

        view.resume(Tree::new());
        assert!(!view.in_sync(&cluster));
        assert_eq!(view.tree().checksum(), shown.checksum());

        let entries = cluster.entries().cloned().collect();
        view.follow(vec![Replacement { root: cluster.root(), entries, removed: Vec::new() }]);
        assert_eq!(view.tree().checksum(), cluster.checksum());
    }

    #[test]
    fn readers_roll_back_if_the_cluster_does() {
        let view = View::new(tree_of(&["a"]));
        view.resume(Tree::new());
        assert!(view.in_sync(&Tree::new()));
        assert_eq!(view.tree().entry_count(), 0);
    }
}
