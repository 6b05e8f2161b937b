//! A real mount of a view that the test changes itself, faster than a cluster could.
//!
//! Needs root and /dev/fuse. Without them, the tests report a skip and pass.

use std::{
    fs,
    io::{Seek as _, Write as _},
    mem::MaybeUninit,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::Path,
};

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
    /// The mount's commands to the driver.
    commands: mpsc::Receiver<Command>,
    _directory: tempfile::TempDir,
}

impl World {
    async fn mounted() -> Option<(Self, PathBuf)> {
        let directory = tempfile::tempdir().expect("a directory");
        let view = View::new(Tree::new());
        let (to_driver, commands) = mpsc::channel(1);
        let unreachable_channel = quorate_daemon::client::socket_channel("/nonexistent".into());
        let settings = Settings {
            at: directory.path().to_owned(),
            wanted: true,
            node: "hp1".parse().expect("a name"),
            mounted: Mounted::default(),
            view: view.clone(),
            committer: Committer::new(
                ReplicaHandle { commands: to_driver },
                view.clone(),
                unreachable_channel,
            ),
            generated: Arc::new(Counter(view.clone())),
        };
        let running = match mount(settings).await {
            Err(why @ (MountError::NotRoot | MountError::NoFuse)) => {
                test_support::skip::not_tested(why);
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

// On a runtime with one thread, notices are handled only while the test awaits.
#[tokio::test]
async fn a_renamed_file_loses_its_old_name_although_the_new_one_is_looked_up_before_the_notice() {
    let Some((mut world, at)) = World::mounted().await else { return };
    world.perform(&[put("old", "content")]);
    world.running.shared.jobs.caught_up().await;
    assert!(at.join("old").exists());

    let (from, to) = ("old".parse().expect("a path"), "new".parse().expect("a path"));
    world.perform(&[Operation::Rename { from, to, expect: Expect::Any, no_replace: false }]);
    assert!(at.join("new").exists());
    world.running.shared.jobs.caught_up().await;
    assert!(!at.join("old").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_readable_once_the_counters_include_them() {
    let Some((mut world, at)) = World::mounted().await else { return };
    for (round, counters) in [".version", ".vmlist"].repeat(5).into_iter().enumerate() {
        // The kernel caches a negative entry, whose invalidation comes last.
        let last = at.join(format!("{round}-999"));
        assert!(!last.exists());
        let puts: Vec<_> = (0..1000).map(|file| put(&format!("{round}-{file}"), "new")).collect();
        world.perform(&puts);
        assert_eq!(text(at.join(counters)), world.leader.version().to_string());
        assert_eq!(text(last), "new");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_holder_sees_the_writes_of_the_previous_one() {
    let Some((mut world, at)) = World::mounted().await else { return };
    world.perform(&[mkdir("priv"), mkdir("priv/lock")]);
    world.view.set_writable(true);
    for round in 0..10 {
        let (last, lock) = (at.join(format!("{round}-999")), at.join(format!("priv/lock/{round}")));
        assert!(!last.exists());
        let locked = tokio::task::spawn_blocking(move || fs::create_dir(lock).map(|()| last.exists()));
        let Some(Command::Write { write, responder }) = world.commands.recv().await else {
            panic!("no mkdir")
        };

        // A node that lags gets it all in one step: the other's lock, its work, the release, and the own lock.
        let mut steps = vec![mkdir("priv/lock/other")];
        steps.extend((0..1000).map(|file| put(&format!("{round}-{file}"), "new")));
        steps.extend([delete("priv/lock/other"), write.operation]);
        world.perform(&steps);
        if round % 2 == 1 {
            world.view.reset(world.leader.clone());
        }
        let version = world.leader.version();
        responder
            .send(Ok((Applied { version, epoch: Epoch::LOCAL, inode: version }, None)))
            .expect("it waits");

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
    // A lookup would reveal a changed generation to the kernel.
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

#[tokio::test(flavor = "multi_thread")]
async fn a_late_write_back_does_not_send_the_truncation_of_the_next_writer() {
    let Some((mut world, at)) = World::mounted().await else { return };
    world.perform(&[put("f", "old")]);
    world.view.set_writable(true);
    let file = fs::File::create(at.join("f")).expect("writable");
    let ino = file.metadata().expect("open").ino();

    let shared = Arc::clone(&world.running.shared);
    let sent = tokio::select! {
        () = shared.write_back(ino) => None,
        command = world.commands.recv() => command,
    };
    let (is_sent, is_kept) = (sent.is_some(), shared.table().files.awaits_content(ino));
    // The close sends the truncation, and must not wait for a reply.
    drop(sent);
    world.commands.close();
    drop(file);
    assert!(!is_sent && is_kept, "the other nodes would see an empty file");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rename_of_an_exclusive_temporary_file_fails_if_another_node_took_its_name() {
    let Some((mut world, at)) = World::mounted().await else { return };
    world.perform(&[put("f", "old")]);
    world.view.set_writable(true);
    world.perform(&[put("f.tmp.6", "theirs")]);
    let visible = fs::File::create_new(at.join("f.tmp.6")).expect_err("the name is taken");
    assert_eq!(visible.kind(), io::ErrorKind::AlreadyExists, "a committed file fails the open");

    let (temporary, path) = (at.join("f.tmp.7"), at.join("f"));
    // Nothing replies to the mount yet, so none of this waits for the cluster.
    let mut file = fs::File::create_new(&temporary).expect("the name is free here");
    file.write_all(b"ours").expect("buffered");
    world.perform(&[put("f.tmp.7", "theirs")]);

    let mut renamed = tokio::task::spawn_blocking(move || fs::rename(temporary, path));
    let renamed = loop {
        let command = tokio::select! {
            renamed = &mut renamed => break renamed.expect("no panic"),
            command = world.commands.recv() => command.expect("the mount runs"),
        };
        let rejected = |write: crate::handle::Write| {
            let first = write.operation.each()[0].clone();
            assert!(matches!(first, Operation::Put { expect: Expect::Absent, .. }), "{first:?}");
            crate::error::Error::Entry(
                world.leader.clone().apply(1, 1, &first).expect_err("the name is taken"),
            )
        };
        match command {
            Command::Transact { write, responder } => drop(responder.send(Err(rejected(write)))),
            Command::Write { write, responder } => drop(responder.send(Err(rejected(write)))),
            _ => panic!("not a write"),
        }
    };

    // EIO if the file's timer sent it before the rename did.
    let errno = renamed.expect_err("rejected").raw_os_error().map(nix::errno::Errno::from_raw);
    assert!(matches!(errno, Some(nix::errno::Errno::EEXIST | nix::errno::Errno::EIO)), "{errno:?}");
    assert_eq!(text(at.join("f")), "old");
}

fn names(at: &Path) -> Vec<String> {
    let entries = fs::read_dir(at).expect("a directory").map(|entry| entry.expect("an entry").file_name());
    entries.map(|name| name.to_string_lossy().into_owned()).collect()
}

fn mkdir(path: &str) -> Operation {
    Operation::Mkdir { path: path.parse().expect("a path") }
}

fn delete(path: &str) -> Operation {
    Operation::Delete { path: path.parse().expect("a path"), expect: Expect::Any }
}

/// Reads an open directory from its beginning; gives the number of entries, `.` and `..` included.
fn reread(mut directory: &fs::File) -> usize {
    directory.rewind().expect("a directory");
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let (mut entries, mut count) = (rustix::fs::RawDir::new(directory, &mut buffer), 0);
    while let Some(entry) = entries.next() {
        entry.expect("an entry");
        count += 1;
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_is_cached_and_never_older_than_the_view() {
    let Some((mut world, at)) = World::mounted().await else { return };
    world.perform(&[mkdir("d"), put("d/a", "1")]);
    world.running.shared.jobs.caught_up().await;
    let at = at.join("d");
    assert_eq!(names(&at), ["a"]);

    // The kernel does not request the entries again, even after a change elsewhere.
    world.perform(&[put("elsewhere", "1")]);
    let directory = fs::File::open(&at).expect("a directory");
    assert_eq!(reread(&directory), 3);
    let handle = (1..10).rev().find_map(|handle| world.running.shared.handle(handle));
    assert!(matches!(handle, Some(files::Handle::Directory { entries, .. }) if entries.is_empty()));

    // A handle that stays open sees a change after its notice, and a new one at once.
    world.perform(&[put("d/b", "2")]);
    assert_eq!(names(&at), ["a", "b"]);
    world.running.shared.jobs.caught_up().await;
    assert_eq!(reread(&directory), 4);
    drop(directory);

    for round in 0..200 {
        world.perform(&[put("d/c", "3")]);
        assert_eq!([names(&at), names(&at)], [["a", "b", "c"]; 2], "round {round}");
        world.perform(&[delete("d/c")]);
        assert_eq!([names(&at), names(&at)], [["a", "b"]; 2], "round {round}");
    }
    world.step(&rename("d/b", "d/z"));
    world.view.reset(world.leader.clone());
    assert_eq!(names(&at), ["a", "z"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_listings_of_a_changing_directory_have_each_lasting_entry_once() {
    let Some((mut world, at)) = World::mounted().await else { return };
    // Long names: a listing takes several calls.
    let lasting: Vec<String> = (0..400).map(|number| format!("{number:0200}")).collect();
    let puts = lasting.iter().map(|name| put(&format!("d/{name}"), "x"));
    world.perform(&[mkdir("d")].into_iter().chain(puts).collect::<Vec<_>>());
    let read = || {
        for _ in 0..50 {
            let mut listed = names(&at.join("d"));
            listed.retain(|name| !name.ends_with('x'));
            assert!(listed == lasting, "{} entries", listed.len());
        }
    };
    thread::scope(|scope| {
        let readers = [scope.spawn(read), scope.spawn(read), scope.spawn(read)];
        // These sort between the lasting names.
        let passing = |round: usize| format!("d/{:0199}x", round % 40);
        world.perform(&[put(&passing(0), "x")]);
        for round in (1..).take_while(|_| !readers.iter().all(|reader| reader.is_finished())) {
            world.perform(&[put(&passing(round), "x"), delete(&passing(round - 1))]);
            #[expect(clippy::disallowed_methods, reason = "paces the changes; nothing is waited for")]
            thread::sleep(Duration::from_millis(2));
        }
    });
}
