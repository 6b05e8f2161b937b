//! A real mount of a view that the test changes itself, faster than a cluster could.
//!
//! Needs root and /dev/fuse; says so and passes where they are missing.

#[allow(unreachable_pub, reason = "it is public in the playground")]
#[path = "../../../../integration/playground/src/skip.rs"]
mod skip;

use std::{fs, os::fd::AsRawFd as _};

use bytes::Bytes;
use config_store_core::{Applied, Epoch, Expect, Operation, Replacement, Tree};
use tokio::sync::mpsc;

use super::*;
use crate::{
    generated::GeneratedFile,
    handle::{Command, ReplicaHandle},
};

/// Every generated file is the version of the tree.
struct Counter(View);

impl Generated for Counter {
    fn content(&self, _: GeneratedFile) -> Bytes {
        self.0.tree().version().to_string().into()
    }

    fn set_debug(&self, _: bool) {}
}

struct World {
    leader: Tree,
    view: View,
    running: Running,
    /// What the mount asks of the driver.
    commands: mpsc::Receiver<Command>,
    _directory: tempfile::TempDir,
}

impl World {
    async fn mounted() -> Option<(Self, PathBuf)> {
        let directory = tempfile::tempdir().expect("a directory");
        let view = View::new(Tree::new());
        let (to_driver, commands) = mpsc::channel(1);
        let nobody = quorate_daemon::client::socket_channel("/nonexistent".into());
        let settings = Settings {
            at: directory.path().to_owned(),
            wanted: true,
            node: "hp1".parse().expect("a name"),
            mounted: Mounted::default(),
            view: view.clone(),
            committer: Committer::new(ReplicaHandle { commands: to_driver }, view.clone(), nobody),
            generated: Arc::new(Counter(view.clone())),
        };
        let running = match mount(settings).await {
            Err(why @ (MountError::NotRoot | MountError::NoFuse)) => {
                skip::not_tested(why);
                return None;
            }
            running => running.expect("mounted"),
        };
        let at = running.at.clone();
        Some((Self { leader: Tree::new(), view, running, commands, _directory: directory }, at))
    }

    /// Changes the leader alone.
    fn step(&mut self, operation: &Operation) -> Replacement {
        let effect = self.leader.apply(1, 1, operation).expect("allowed");
        let entries = self.leader.entry(effect.inode).cloned().into_iter().collect();
        Replacement { root: self.leader.root(), entries, removed: effect.removed.into_iter().collect() }
    }

    /// Changes the view, too, in one step.
    fn perform(&mut self, operations: &[Operation]) {
        let steps = operations.iter().map(|operation| self.step(operation)).collect();
        self.view.follow(steps);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.running.shared.end_notices();
        let _ = point::detach(&self.running.at);
    }
}

fn put(path: &str, content: &'static str) -> Operation {
    Operation::Put { path: path.parse().expect("a path"), expect: Expect::Any, content: content.into() }
}

fn text(path: PathBuf) -> String {
    fs::read_to_string(path).expect("readable")
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_counters_count_can_be_read() {
    let Some((mut world, at)) = World::mounted().await else { return };
    for (round, counters) in [".version", ".vmlist"].repeat(5).into_iter().enumerate() {
        // The kernel remembers that it is missing, and hears of it last.
        let last = at.join(format!("{round}-999"));
        assert!(!last.exists());
        let puts: Vec<_> = (0..1000).map(|file| put(&format!("{round}-{file}"), "new")).collect();
        world.perform(&puts);
        assert_eq!(text(at.join(counters)), world.leader.version().to_string());
        assert_eq!(text(last), "new");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_a_lock_sees_what_its_last_holder_wrote() {
    let Some((mut world, at)) = World::mounted().await else { return };
    let mkdir = |path: &str| Operation::Mkdir { path: path.parse().expect("a path") };
    let rmdir = |path: &str| Operation::Delete { path: path.parse().expect("a path"), expect: Expect::Any };
    world.perform(&[mkdir("priv"), mkdir("priv/lock")]);
    world.view.set_writable(true);
    for round in 0..10 {
        let (last, lock) = (at.join(format!("{round}-999")), at.join(format!("priv/lock/{round}")));
        assert!(!last.exists());
        let locked = tokio::task::spawn_blocking(move || fs::create_dir(lock).map(|()| last.exists()));
        let Some(Command::Write { write, answer }) = world.commands.recv().await else { panic!("no mkdir") };

        // A node that lags gets it all in one step: the other's lock, its work, the release, and the own lock.
        let mut steps = vec![mkdir("priv/lock/other")];
        steps.extend((0..1000).map(|file| put(&format!("{round}-{file}"), "new")));
        steps.extend([rmdir("priv/lock/other"), write.operation]);
        world.perform(&steps);
        if round % 2 == 1 {
            world.view.reset(world.leader.clone());
        }
        let version = world.leader.version();
        answer.send(Ok((Applied { version, epoch: Epoch::LOCAL, inode: version }, None))).expect("it waits");

        assert!(locked.await.expect("no panic").expect("the lock is free"), "round {round}");
    }
}

fn rename(from: &str, to: &str) -> Operation {
    let (from, to) = (from.parse().expect("a path"), to.parse().expect("a path"));
    Operation::Rename { from, to, expect: Expect::Any, no_replace: false }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_files_and_directories_outlast_a_reload_and_show_what_it_changed() {
    let Some((mut world, at)) = World::mounted().await else { return };
    let mkdir = Operation::Mkdir { path: "d".parse().expect("a path") };
    world.perform(&[mkdir, put("d/open", "before"), put("d/old", "moved")]);
    world.running.shared.jobs.caught_up().await;
    let file = fs::File::open(at.join("d/open")).expect("a file");
    let directory = fs::File::open(at.join("d")).expect("a directory");
    // Held as a working directory is.
    let held = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    assert!(held.join("old").exists() && !held.join("new").exists());

    world.step(&rename("d/old", "d/new"));
    world.step(&put("d/open", "afterwards"));
    world.view.reset(world.leader.clone());
    world.running.shared.jobs.caught_up().await;

    assert_eq!(fs::read_link(&held).expect("a link"), at.join("d"));
    // A look-up is what would show the kernel another generation.
    assert_eq!(text(at.join("d/open")), "afterwards");
    assert_eq!(io::read_to_string(file).expect("still open"), "afterwards");
    assert!(!held.join("old").exists());
    assert_eq!(text(held.join("new")), "moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_replaced_all_the_time_always_opens() {
    let Some((mut world, at)) = World::mounted().await else { return };
    let replace = [put("a.tmp", "whole"), rename("a.tmp", "a")];
    world.perform(&replace);
    let reader = thread::spawn(move || {
        for _ in 0..1000 {
            assert_eq!(text(at.join("a")), "whole");
        }
    });
    while !reader.is_finished() {
        world.perform(&replace);
        thread::yield_now();
    }
    reader.join().expect("it always opened");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_file_and_the_entry_that_gets_its_inode_stay_apart() {
    let Some((mut world, at)) = World::mounted().await else { return };
    let mut held = Vec::new();
    // Each is the first entry of a tree, so all have one inode. It comes with the tree, or after it as in a join.
    for (name, comes_later, is_removed) in
        [("a", false, false), ("b", true, false), ("c", false, true), ("d", false, false)]
    {
        world.leader = Tree::new();
        let step = world.step(&put(name, name));
        if comes_later {
            world.view.reset(Tree::new());
            world.running.shared.jobs.caught_up().await;
            world.view.follow(vec![step]);
        } else {
            world.view.reset(world.leader.clone());
        }
        world.running.shared.jobs.caught_up().await;
        assert_eq!(text(at.join(name)), name);
        held.push((name, fs::File::open(at.join(name)).expect("a file")));
        if is_removed {
            world.perform(&[Operation::Delete { path: name.parse().expect("a path"), expect: Expect::Any }]);
            world.running.shared.jobs.caught_up().await;
        }
    }
    for (name, file) in held {
        assert_eq!(io::read_to_string(file).expect("still open"), name);
    }
}
