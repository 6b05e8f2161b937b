//! `/etc/pve` of three nodes: what one writes, the others see; who may write; who wins.
//!
//! Needs root and /dev/fuse; says so and passes where they are missing.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant, SystemTime},
};

use cluster_tests::{
    Lab, PATIENCE, cli, mount,
    mount::{create_new, directories, errno, mode, overwrite, shell},
    replicas, scenarios, wait,
};
use nix::errno::Errno;
use quorate_proto::config::v1::get_status_response::State;

async fn three() -> Option<(Lab, Vec<PathBuf>)> {
    if !mount::possible() {
        return None;
    }
    let lab = Lab::cluster(3).await;
    let at = mounts(&lab).await;
    Some((lab, at))
}

async fn mounts(lab: &Lab) -> Vec<PathBuf> {
    let mut mounts = Vec::new();
    for node in lab.all() {
        let at = mount::of(node).await;
        mount::writable(&at, true).await;
        mounts.push(at);
    }
    mounts
}

#[tokio::test(flavor = "multi_thread")]
async fn scenarios_without_faults() {
    if !mount::possible() {
        return;
    }
    scenarios!(
        Lab::cluster(3),
        [
            files_come_back_from_the_history_a_backup_and_a_proxmox_database,
            what_one_node_changes_the_others_see_although_they_cache,
            a_reader_sees_the_old_or_the_new_content_and_nothing_between,
            a_temporary_file_comes_with_its_new_name_or_a_moment_later,
            an_exclusive_temporary_file_is_checked_with_its_rename,
            two_nodes_that_append_in_turn_lose_nothing,
            an_emptying_is_sent_when_an_exit_or_an_exec_closes_the_file,
            many_changes_at_once_through_all_mounts_leave_equal_trees,
            limits_are_raised_and_lowered_for_all_nodes,
            a_guest_moves_between_nodes_and_is_never_gone,
            of_two_nodes_that_make_one_guest_one_wins,
            corosync_conf_is_judged_whichever_way_it_comes,
        ]
    );
}

async fn what_one_node_changes_the_others_see_although_they_cache(lab: &Lab) {
    let at = mounts(lab).await;
    let (one, two) = (&at[0], &at[1]);
    // Looked up in vain, and listed, before it is there.
    assert_eq!(errno(fs::metadata(two.join("f"))), Some(Errno::ENOENT));
    let _ = fs::read_dir(two).expect("the root").count();

    overwrite(&one.join("f"), b"first").expect("writable");
    mount::has(&two.join("f"), "first").await;
    let listed = |name: &str| {
        fs::read_dir(two).expect("the root").any(|entry| entry.expect("an entry").file_name() == name)
    };
    assert!(listed("f"));
    let mut open = File::open(two.join("f")).expect("readable");
    overwrite(&one.join("f"), b"second, and longer").expect("writable");
    mount::has(&two.join("f"), "second, and longer").await;
    let mut text = String::new();
    open.read_to_string(&mut text).expect("readable");
    assert_eq!(text, "second, and longer", "also who had it open");

    fs::create_dir(one.join("d")).expect("writable");
    fs::rename(one.join("f"), one.join("d/g")).expect("writable");
    mount::has(&two.join("d/g"), "second, and longer").await;
    mount::gone(&two.join("f")).await;
    assert!(!listed("f") && listed("d"));

    overwrite(&two.join("d/g"), b"from the other side").expect("writable");
    mount::has(&one.join("d/g"), "from the other side").await;
    cli::put(lab.node(3), "d/g", "not through a mount").await;
    mount::has(&one.join("d/g"), "not through a mount").await;
    fs::remove_file(one.join("d/g")).expect("removable");
    fs::remove_dir(one.join("d")).expect("empty");
    mount::gone(&two.join("d")).await;
    assert!(!listed("d"));
    lab.settled(&lab.all()).await;
}

/// Overwrites a file on one node again and again while another one reads it.
async fn old_or_new(at: &[PathBuf], size: usize, write: impl Fn(&Path, &[u8]) + Sync) {
    let contents: Vec<String> = ["a", "b"].map(|letter| letter.repeat(size)).to_vec();
    overwrite(&at[0].join("f"), contents[0].as_bytes()).expect("writable");
    mount::has(&at[1].join("f"), &contents[0]).await;
    let done = AtomicBool::new(false);
    let mut seen = [0_u32; 2];
    thread::scope(|scope| {
        let (done, contents, at, write) = (&done, &contents, &at, &write);
        scope.spawn(move || {
            (0..100).for_each(|round| write(&at[0].join("f"), contents[round % 2].as_bytes()));
            done.store(true, Ordering::Relaxed);
        });
        while !done.load(Ordering::Relaxed) {
            let read = fs::read_to_string(at[1].join("f")).expect("always there");
            let which = contents.iter().position(|content| *content == read);
            let which = which.unwrap_or_else(|| panic!("{} bytes, mixed or cut", read.len()));
            seen[which] += 1;
        }
    });
    assert!(seen.iter().all(|count| *count > 0), "{seen:?}");
}

async fn a_reader_sees_the_old_or_the_new_content_and_nothing_between(lab: &Lab) {
    let at = mounts(lab).await;
    // A shell's '>': emptied and written, in one step for the others.
    old_or_new(&at, 4000, |path, content| overwrite(path, content).expect("writable")).await;
    // The way of all tools.
    old_or_new(&at, 50_000, |path, content| {
        let new = path.with_extension("tmp");
        overwrite(&new, content).expect("writable");
        fs::rename(&new, path).expect("over it");
    })
    .await;
}

async fn a_temporary_file_comes_with_its_new_name_or_a_moment_later(lab: &Lab) {
    let at = mounts(lab).await;
    let (one, two) = (&at[0], &at[1]);
    let versions = async || replicas::status(lab.node(1)).await.expect("configd answers").version;
    overwrite(&one.join("f"), b"old").expect("writable");
    let before = versions().await;
    let temporary = one.join("f.tmp.4711");
    overwrite(&temporary, b"new").expect("writable");
    assert_eq!(fs::read(&temporary).expect("it is there, here"), b"new");
    fs::rename(&temporary, one.join("f")).expect("renamed");
    assert_eq!(fs::read(one.join("f")).expect("readable"), b"new");
    assert_eq!(errno(fs::metadata(&temporary)), Some(Errno::ENOENT));
    assert_eq!(versions().await, before + 2, "written and renamed, nothing else");
    mount::has(&two.join("f"), "new").await;

    // What cannot be renamed stays, and can be written again and removed.
    fs::create_dir(one.join("d")).expect("writable");
    overwrite(&one.join("d/g"), b"").expect("writable");
    overwrite(&temporary, b"for nothing").expect("writable");
    assert_eq!(errno(fs::rename(&temporary, one.join("d"))), Some(Errno::EISDIR));
    mount::has(&two.join("f.tmp.4711"), "for nothing").await;
    fs::remove_file(&temporary).expect("removable");
    mount::gone(&two.join("f.tmp.4711")).await;

    // Who wants the name for itself has it in the whole cluster.
    let own = File::create_new(one.join("own.tmp")).expect("the name is free");
    assert_eq!(errno(File::create_new(two.join("own.tmp"))), Some(Errno::EEXIST));
    drop(own);

    // Nobody renames it: it comes all the same, at once if somebody wants that.
    overwrite(&one.join("left.tmp"), b"behind").expect("writable");
    mount::has(&two.join("left.tmp"), "behind").await;
    let mut synced = File::create(one.join("synced.tmp")).expect("writable");
    synced.write_all(b"now").expect("writable");
    synced.sync_all().expect("durable");
    assert_eq!(cli::done(lab.node(1), &["cfg", "get", "synced.tmp"]).await, "now");
    lab.settled(&lab.all()).await;
}

async fn an_exclusive_temporary_file_is_checked_with_its_rename(lab: &Lab) {
    let at = mounts(lab).await;
    let (one, two) = (&at[0], &at[1]);
    let versions = async || replicas::status(lab.node(1)).await.expect("configd answers").version;
    let (temporary, path) = (one.join("f.tmp.4711"), one.join("f"));
    let before = versions().await;
    create_new(&temporary, b"new").expect("the name is free");
    assert_eq!(errno(File::create_new(&temporary)), Some(Errno::EEXIST), "exclusive on its own node");
    fs::rename(&temporary, &path).expect("renamed");
    assert_eq!(versions().await, before + 2, "written and renamed, not created first");
    mount::has(&two.join("f"), "new").await;

    // Two nodes have a process with this id. The file that is committed second is rejected, and never mixed into the first.
    wait::until("a collision before the first file is committed", async || {
        let _ = fs::remove_file(&temporary);
        let mut late = File::create_new(&temporary).map_err(|error| error.to_string())?;
        late.write_all(b"the late one, longer").expect("buffered");
        let mut early = File::create_new(two.join("f.tmp.4711")).map_err(|error| error.to_string())?;
        early.write_all(b"early").and_then(|()| early.sync_all()).map_err(|error| error.to_string())?;
        assert_eq!(errno(late.sync_all()), Some(Errno::EEXIST));
        Ok::<_, String>(())
    })
    .await;
    mount::has(&temporary, "early").await;
    assert_eq!(errno(fs::rename(&temporary, &path)), Some(Errno::EIO), "it is the other node's file");
    assert_eq!(fs::read(&path).expect("readable"), b"new");
    fs::rename(two.join("f.tmp.4711"), two.join("f")).expect("renamed");
    mount::has(&path, "early").await;
    lab.settled(&lab.all()).await;
}

async fn two_nodes_that_append_in_turn_lose_nothing(lab: &Lab) {
    let at = mounts(lab).await;
    let open = |number: usize| {
        fs::OpenOptions::new().append(true).create(true).open(at[number].join("log")).expect("writable")
    };
    let (mut one, mut two) = (open(0), open(1));
    one.write_all(b"one ").expect("writable");
    two.write_all(b"two ").expect("writable");
    mount::close(one).expect("durable");
    mount::has(&at[2].join("log"), "one ").await;
    mount::close(two).expect("durable");
    mount::has(&at[2].join("log"), "one two ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_joins_sees_the_clusters_tree_and_no_longer_its_own() {
    if !mount::possible() {
        return;
    }
    let lab = Lab::nodes_apart(2).await;
    let at = mount::inside(lab.node(2)).await;
    mount::writable(&at, true).await;
    directories(&at, &["own"]);
    overwrite(&at.join("own/file"), b"before").expect("writable");
    overwrite(&at.join("both"), b"before").expect("writable");
    let mut open = File::open(at.join("own/file")).expect("readable");
    let member = mount::inside(lab.node(1)).await;
    mount::writable(&member, true).await;
    overwrite(&member.join("both"), b"the cluster's").expect("writable");

    lab.form().await;

    mount::has(&at.join("both"), "the cluster's").await;
    mount::gone(&at.join("own")).await;
    let mut text = String::new();
    open.read_to_string(&mut text).expect("readable");
    assert_eq!(text, "before", "who had it open keeps it");
    mount::writable(&at, true).await;
    overwrite(&at.join("both"), b"from the new one").expect("writable");
    mount::has(&member.join("both"), "from the new one").await;
}

async fn of_two_nodes_that_make_one_guest_one_wins(lab: &Lab) {
    let at = mounts(lab).await;
    directories(&at[0], &["nodes/hp1/qemu-server", "nodes/hp2/qemu-server"]);
    wait::until("the directories on the other node", async || {
        if at[1].join("nodes/hp2/qemu-server").is_dir() { Ok(()) } else { Err("not yet") }
    })
    .await;
    for vmid in 100..120 {
        let make = |number: usize| {
            let path = at[number].join("qemu-server").join(format!("{vmid}.conf"));
            // Half of them as tools do it, half as a shell does.
            let made = if vmid % 2 == 0 { create_new(&path, b"x") } else { overwrite(&path, b"x") };
            errno(made)
        };
        let made = thread::scope(|scope| {
            let other = scope.spawn(|| make(1));
            [make(0), other.join().expect("no panic")]
        });
        let wins = made.iter().filter(|made| made.is_none()).count();
        assert!(wins == 1 && made.contains(&Some(Errno::EEXIST)), "{vmid}: {made:?}");
    }
}

/// The node that has guest 100, as `.vmlist` says.
fn owner(at: &Path) -> Option<String> {
    let text = fs::read_to_string(at.join(".vmlist")).expect("always there");
    let list: serde_json::Value =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    assert!(text.matches("\"100\":").count() <= 1, "the parser would hide the second one: {text}");
    list["ids"]["100"]["node"].as_str().map(str::to_owned)
}

async fn a_guest_moves_between_nodes_and_is_never_gone(lab: &Lab) {
    let at = mounts(lab).await;
    directories(&at[0], &["nodes/hp1/qemu-server", "nodes/hp2/qemu-server"]);
    let path = |number: usize, node: &str| at[number].join(format!("nodes/{node}/qemu-server/100.conf"));
    overwrite(&path(0, "hp1"), b"name: web\n").expect("writable");
    mount::has(&path(1, "hp1"), "name: web\n").await;
    mount::has(&path(2, "hp1"), "name: web\n").await;
    assert_eq!(errno(overwrite(&path(1, "hp2"), b"x")), Some(Errno::EEXIST));

    let done = AtomicBool::new(false);
    let mut seen = BTreeSet::new();
    thread::scope(|scope| {
        let (done, path) = (&done, &path);
        scope.spawn(move || {
            for round in 0..40 {
                let (from, to) = if round % 2 == 0 { ("hp1", "hp2") } else { ("hp2", "hp1") };
                fs::rename(path(0, from), path(0, to)).expect("it moves");
            }
            done.store(true, Ordering::Relaxed);
        });
        while !done.load(Ordering::Relaxed) {
            seen.insert(owner(&at[2]).expect("it is always somewhere"));
        }
    });
    assert_eq!(seen.len(), 2, "{seen:?}");

    fs::rename(path(0, "hp1"), path(0, "hp2")).expect("it moves");
    mount::has(&at[1].join("qemu-server/100.conf"), "name: web\n").await;
    mount::gone(&path(2, "hp1")).await;
    for at in &at {
        wait::until("the new owner", async || match owner(at) {
            Some(owner) if owner == "hp2" => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
    lab.settled(&lab.all()).await;
}

/// Runs on the real clock: two minutes, mostly idle.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_broken_after_two_minutes_unless_its_holder_refreshes_it() {
    const LIFETIME: Duration = Duration::from_secs(120);
    const KEPT: &str = "priv/lock/kept";
    const LEFT: &str = "priv/lock/left";
    let Some((lab, at)) = three().await else { return };
    let (holder, other) = (&at[0], &at[1]);
    let touch =
        |lock: PathBuf, time: SystemTime| errno(File::open(lock).and_then(|lock| lock.set_modified(time)));
    directories(holder, &[KEPT]);
    let taken = Instant::now();
    directories(holder, &[LEFT]);
    wait::until("the locks on the other node", async || fs::metadata(other.join(LEFT))).await;
    assert_eq!(errno(fs::create_dir(other.join(LEFT))), Some(Errno::EEXIST));
    assert_eq!(
        touch(other.join(LEFT), SystemTime::now()),
        Some(Errno::EACCES),
        "only its holder refreshes it"
    );

    // As tools wait for a lock.
    let mut every = tokio::time::interval(Duration::from_secs(1));
    while let Some(refused) = errno(fs::create_dir(other.join(LEFT))) {
        assert_eq!(refused, Errno::EEXIST);
        assert!(taken.elapsed() < LIFETIME + PATIENCE, "it is never broken");
        assert_eq!(touch(holder.join(KEPT), SystemTime::now()), None);
        assert_eq!(touch(other.join(KEPT), SystemTime::UNIX_EPOCH), Some(Errno::EACCES));
        let asked = touch(other.join(LEFT), SystemTime::UNIX_EPOCH);
        assert!(asked == Some(Errno::EACCES) || taken.elapsed() > LIFETIME, "{asked:?}");
        every.tick().await;
    }
    assert!(taken.elapsed() > LIFETIME, "broken after {:?}", taken.elapsed());

    lab.settled(&lab.all()).await;
    assert_eq!(touch(holder.join(KEPT), SystemTime::now()), None, "older, but refreshed");
    assert_eq!(touch(other.join(LEFT), SystemTime::now()), None, "it has a new holder");
    assert!(touch(holder.join(LEFT), SystemTime::now()).is_some(), "the old one has lost it");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_all_can_be_read_and_nothing_written() {
    let Some((lab, at)) = three().await else { return };
    let one = &at[0];
    directories(one, &["d", "priv/lock"]);
    overwrite(&one.join("f"), b"content").expect("writable");
    overwrite(&one.join("priv/key"), b"secret").expect("writable");
    assert_eq!((mode(&one.join("f")), mode(&one.join("local"))), (0o640, 0o755));
    for number in [2, 3] {
        lab.node(number).kill(None).await.expect("it runs");
    }
    mount::writable(one, false).await;

    assert_eq!(fs::read_to_string(one.join("f")).expect("readable"), "content");
    wait::until("all modes say so", async || {
        let modes = ["f", "d", "priv", "priv/key", "local", ""].map(|path| mode(&one.join(path)));
        if modes == [0o440, 0o555, 0o500, 0o400, 0o555, 0o755] { Ok(()) } else { Err(format!("{modes:?}")) }
    })
    .await;
    for (what, refused) in [
        ("overwrite", errno(overwrite(&one.join("f"), b"x"))),
        ("create", errno(overwrite(&one.join("new"), b"x"))),
        ("mkdir", errno(fs::create_dir(one.join("new")))),
        ("lock", errno(fs::create_dir(one.join("priv/lock/x")))),
        ("unlink", errno(fs::remove_file(one.join("f")))),
        ("rmdir", errno(fs::remove_dir(one.join("d")))),
        ("rename", errno(fs::rename(one.join("f"), one.join("g")))),
        ("truncate", errno(File::options().write(true).open(one.join("f")).and_then(|file| file.set_len(1)))),
    ] {
        assert_eq!(refused, Some(Errno::EACCES), "{what}");
    }
    assert_eq!(fs::read_to_string(one.join("f")).expect("readable"), "content");

    for number in [2, 3] {
        lab.node(number).start().await.expect("it starts");
    }
    mount::writable(one, true).await;
    replicas::is(lab.node(1), State::Synchronised).await;
    overwrite(&one.join("f"), b"again").expect("writable");
    wait::until("the modes say so", async || {
        let mode = mode(&one.join("f"));
        if mode == 0o640 { Ok(()) } else { Err(format!("{mode:o}")) }
    })
    .await;
    mount::has(&mount::of(lab.node(3)).await.join("f"), "again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_closed_survives_the_writer() {
    let Some((lab, at)) = three().await else { return };
    for number in 0..20 {
        overwrite(&at[0].join(format!("f{number}")), format!("{number}").as_bytes()).expect("writable");
    }
    lab.node(1).kill(None).await.expect("it runs");
    for number in 0..20 {
        mount::has(&at[1].join(format!("f{number}")), &number.to_string()).await;
    }
}

/// Covers only the rules for the file itself.
async fn corosync_conf_is_judged_whichever_way_it_comes(lab: &Lab) {
    let at = mounts(lab).await;
    let (conf, new) = (at[0].join("corosync.conf"), at[0].join("corosync.conf.new"));
    let present = fs::read_to_string(&conf).expect("it is in the tree");
    let line =
        present.lines().find(|line| line.contains("config_version")).expect("every file has a version");
    let with = |version: u64| present.replace(line, &format!("  config_version: {version}"));

    overwrite(&new, with(1).as_bytes()).expect("an ordinary file");
    assert_eq!(errno(fs::rename(&new, &conf)), Some(Errno::EPERM), "its version is lower");
    overwrite(&new, format!("{present}\n").as_bytes()).expect("an ordinary file");
    assert_eq!(errno(fs::rename(&new, &conf)), Some(Errno::EPERM), "the same version with other bytes");
    overwrite(&new, b"nonsense").expect("an ordinary file");
    assert_eq!(errno(fs::rename(&new, &conf)), Some(Errno::EPERM));
    assert_eq!(
        errno(overwrite(&conf, b"nonsense")),
        Some(Errno::EPERM),
        "nor when it is written at its place"
    );
    assert!(fs::remove_file(&conf).is_err());
    assert_eq!(fs::read_to_string(&conf).expect("readable"), present);
    let log = fs::read_to_string(lab.node(1).root().log("configd")).expect("there is a log");
    assert!(log.contains("rejected") && log.contains("config_version"), "the reason is in the log");

    overwrite(&new, with(100).as_bytes()).expect("an ordinary file");
    fs::rename(&new, &conf).expect("a newer one");
    for at in &at {
        mount::has(&at.join("corosync.conf"), &with(100)).await;
    }
    let local = lab.node(3).root().corosync_conf();
    wait::until("the local copy of another node", async || {
        let text = fs::read_to_string(&local).map_err(|error| error.to_string())?;
        if text == with(100) { Ok(()) } else { Err("an older one".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shells_redirection_does_not_empty_the_file_for_others_first() {
    let Some((lab, at)) = three().await else { return };
    overwrite(&at[0].join("f"), b"old content").expect("writable");
    let version = async || replicas::status(lab.node(1)).await.expect("configd answers").version;
    let before = version().await;
    shell(&at[0], "echo first > f; echo new > f");
    assert_eq!(version().await, before + 2, "one operation each");
    mount::has(&at[1].join("f"), "new\n").await;
    for command in [
        "/bin/echo x > f",
        "{ /bin/true; echo x; } > f",
        "bash -c '{ /bin/true; echo x; } > f'",
        "unshare --mount --pid --fork sh -c 'echo x > f'",
        // Only a child has it when the opener closes.
        r#"python3 -Ic 'from subprocess import *
with open("f", "w") as f: cat = Popen("cat", stdin=PIPE, stdout=f)
cat.communicate(b"x")'"#,
    ] {
        let before = version().await;
        shell(&at[0], command);
        assert_eq!(version().await, before + 1, "{command}");
    }
    shell(&at[0], ": > f; test ! -s f");
    assert_eq!(fs::read(at[0].join("f")).expect("readable"), b"");
    mount::has(&at[1].join("f"), "").await;

    // An empty one would be refused, and the shorter one keep the end of the longer.
    let present = fs::read_to_string(at[0].join("corosync.conf")).expect("it is in the tree");
    let line = present.lines().find(|line| line.contains("config_version")).expect("it has a version");
    for (version, end) in [(100, "# the old end\n"), (101, "")] {
        let new = present.replace(line, &format!("  config_version: {version}")) + end;
        overwrite(&at[0].join("draft"), new.as_bytes()).expect("writable");
        shell(&at[0], "cat draft > corosync.conf");
        mount::has(&at[1].join("corosync.conf"), &new).await;
        for node in lab.all() {
            mount::has(&node.root().corosync_conf(), &new).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptying_that_was_closed_survives_configd() {
    // A descriptor that lies in a socket keeps the file from being released: only the close can have sent it.
    const KILLER: &str = r#"
import os, signal, socket, sys
one, other = socket.socketpair()
with open("f", "w") as file:
    socket.send_fds(one, [b"x"], [file.fileno()])
os.kill(int(sys.argv[1]), signal.SIGKILL)
"#;
    let Some((lab, at)) = three().await else { return };
    overwrite(&at[0].join("f"), b"old content").expect("writable");
    mount::has(&at[1].join("f"), "old content").await;
    let configd = lab.node(1).pid("configd").expect("it runs");
    shell(&at[0], &format!("python3 -Ic '{KILLER}' {configd}"));
    mount::has(&at[1].join("f"), "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_close_tells_that_an_emptying_is_refused() {
    const CLOSER: &str = r#"
import os, socket, sys, unittest
def refused(file):
    unittest.TestCase().assertRaises(PermissionError, os.close, file)

# Neither a reader counts, nor the same number on another mount.
reader, elsewhere = open("corosync.conf"), open(sys.argv[1], "a")
file = os.open("corosync.conf", os.O_WRONLY | os.O_TRUNC)
os.close(os.dup(file))
refused(file)

# A descriptor that could not be seen still writes into an empty file.
one, other = socket.socketpair()
file = os.open("corosync.conf", os.O_WRONLY | os.O_TRUNC)
socket.send_fds(one, [b"x"], [file])
refused(file)
with open(socket.recv_fds(other, 1, 1)[1][0], "w") as file:
    file.write(open("draft").read())
"#;
    let Some((_lab, at)) = three().await else { return };
    let (here, there) = (at[0].join("corosync.conf"), at[1].join("corosync.conf"));
    let present = fs::read_to_string(&here).expect("it is in the tree");
    let line = present.lines().find(|line| line.contains("config_version")).expect("it has a version");
    let with = |version: u64| present.replace(line, &format!("  config_version: {version}"));
    overwrite(&here, (with(100) + "# the old end\n").as_bytes()).expect("a newer one");
    overwrite(&at[0].join("draft"), with(101).as_bytes()).expect("writable");
    shell(&at[0], &format!("python3 -Ic '{CLOSER}' '{}'", there.display()));
    mount::has(&there, &with(101)).await;
}

async fn an_emptying_is_sent_when_an_exit_or_an_exec_closes_the_file(lab: &Lab) {
    let at = mounts(lab).await;
    for end in ["os._exit(0)", r#"os.execlp("true", "true")"#] {
        overwrite(&at[0].join("f"), b"old content").expect("writable");
        shell(&at[0], &format!(r#"python3 -Ic 'import os; file = open("f", "w"); {end}'"#));
        assert_eq!(cli::done(lab.node(1), &["cfg", "get", "f"]).await, "", "{end}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orderly_end_loses_no_emptying_whose_close_succeeded() {
    // The closes go on through the end. Not in this process, whose children would close them too, and get their errors.
    const CLOSER: &str = r#"
import contextlib, time
files = [open(f"f{number}", "w") for number in range(100)]
print(end=" ", flush=True)
for file in files:
    with contextlib.suppress(OSError):
        file.close()
        print(file.name)
    time.sleep(0.03)
"#;
    let Some((lab, at)) = three().await else { return };
    for number in 0..100 {
        overwrite(&at[0].join(format!("f{number}")), b"old").expect("writable");
    }
    let mut python = Command::new("python3");
    python.args(["-Ic", CLOSER]).current_dir(&at[0]).stdout(Stdio::piped());
    let mut child = python.spawn().expect("there is python");
    child.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("all are open");
    lab.node(1).stop().await.expect("an orderly end");
    let said = child.wait_with_output().expect("it ends");
    for name in String::from_utf8_lossy(&said.stdout).lines() {
        mount::has(&at[1].join(name), "").await;
    }
}

async fn many_changes_at_once_through_all_mounts_leave_equal_trees(lab: &Lab) {
    let at = mounts(lab).await;
    directories(&at[0], &["w"]);
    wait::until("the directory everywhere", async || {
        if at.iter().all(|at| at.join("w").is_dir()) { Ok(()) } else { Err("not yet") }
    })
    .await;
    thread::scope(|scope| {
        for (number, at) in at.iter().enumerate() {
            scope.spawn(move || {
                for round in 0..60_usize {
                    let name =
                        |choice: usize| at.join(format!("w/{}", (round * 7 + number * 3 + choice) % 11));
                    // What of it succeeds depends on the others; that all see the same in the end does not.
                    let _ = match (round + number) % 5 {
                        0 | 1 => overwrite(&name(0), format!("{number} {round}").as_bytes()),
                        2 => fs::rename(name(1), name(2)),
                        3 => fs::remove_file(name(3)),
                        _ => fs::OpenOptions::new()
                            .append(true)
                            .create(true)
                            .open(name(4))
                            .and_then(|mut file| file.write_all(b"+")),
                    };
                }
            });
        }
    });
    lab.settled(&lab.all()).await;
    let content = |at: &PathBuf| -> Vec<(String, String)> {
        let entries = fs::read_dir(at.join("w")).expect("a directory");
        let mut files: Vec<_> = entries
            .map(|entry| {
                let entry = entry.expect("an entry");
                let text = fs::read_to_string(entry.path()).unwrap_or_else(|error| error.to_string());
                (entry.file_name().to_string_lossy().into_owned(), text)
            })
            .collect();
        files.sort();
        files
    };
    wait::until("equal mounts", async || {
        let seen: Vec<_> = at.iter().map(content).collect();
        if seen.iter().all(|files| *files == seen[0]) { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
}

async fn limits_are_raised_and_lowered_for_all_nodes(lab: &Lab) {
    let at = mounts(lab).await;
    let large = "x".repeat(4 << 20);
    overwrite(&at[0].join("limits.cfg"), b"file: 4M\n").expect("writable");
    mount::has(&at[1].join("limits.cfg"), "file: 4M\n").await;
    overwrite(&at[1].join("f.tmp"), large.as_bytes()).expect("within the limit");
    fs::rename(at[1].join("f.tmp"), at[1].join("f")).expect("renamed");
    mount::has(&at[2].join("f"), &large).await;

    // What is there can be written again, and too low a limit can be mended.
    overwrite(&at[2].join("limits.cfg"), b"file: 1\n").expect("writable");
    assert_eq!(errno(overwrite(&at[2].join("g"), b"new")), Some(Errno::EFBIG));
    overwrite(&at[2].join("f"), b"smaller").expect("it does not grow");
    overwrite(&at[2].join("limits.cfg"), b"file: 02\n").expect("writable");
    cli::put(lab.node(3), "limits.cfg", "file: 1024K\n").await;
    mount::has(&at[0].join("f"), "smaller").await;
}

/// Makes the `config.db` of a Proxmox node with one file.
const MAKE_DATABASE: &str = r#"python3 -c "
import sqlite3
db = sqlite3.connect('config.db')
db.execute('CREATE TABLE tree (inode INTEGER PRIMARY KEY, parent, version, writer, mtime, type, name, data)')
rows = [(0, 0, 8, '__version__', None), (2, 0, 4, 'old', None), (3, 2, 8, 'f', b'imported')]
db.executemany('INSERT INTO tree VALUES (?, ?, 3, 1, 1700000000, ?, ?, ?)', rows)
db.commit()
""#;

async fn files_come_back_from_the_history_a_backup_and_a_proxmox_database(lab: &Lab) {
    let at = mounts(lab).await;
    let node = lab.node(1);
    let outside = tempfile::tempdir().expect("temporary directory");
    let [archive, database] =
        ["tree.tar", "config.db"].map(|name| outside.path().join(name).display().to_string());
    cli::put(node, "d/f", "first\n").await;
    cli::put(node, "d/f", "second\n").await;
    cli::put(node, "d/g", "kept\n").await;
    cli::done(node, &["cfg", "backup", &archive]).await;

    let history = cli::done(node, &["cfg", "history", "d/f"]).await;
    let versions: Vec<&str> =
        history.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(versions.len(), 2, "{history}");
    let diff = cli::done(node, &["cfg", "diff", "d/f", versions[1]]).await;
    assert!(diff.contains("-first\n+second\n"), "{diff}");
    cli::done(node, &["cfg", "rollback", "d/f", versions[1]]).await;
    mount::has(&at[2].join("d/f"), "first\n").await;

    // A rollback may bring back an invalid line, which no other write may add.
    overwrite(&at[0].join("user.cfg"), b"usr:al@pve:1:0::::::\n").expect("writable");
    cli::put(node, "user.cfg", "").await;
    let history = cli::done(node, &["cfg", "history", "user.cfg"]).await;
    let invalid =
        history.lines().nth(2).and_then(|line| line.split_whitespace().next()).expect("two versions");
    cli::done(node, &["cfg", "rollback", "user.cfg", invalid]).await;
    mount::has(&at[1].join("user.cfg"), "usr:al@pve:1:0::::::\n").await;
    cli::done(node, &["cfg", "rm", "user.cfg"]).await;

    fs::remove_file(at[2].join("d/g")).expect("removable");
    cli::done(lab.node(3), &["cfg", "restore", &archive, "--prefix", "d", "--force"]).await;
    mount::has(&at[0].join("d/f"), "second\n").await;
    mount::has(&at[0].join("d/g"), "kept\n").await;

    mount::shell(outside.path(), MAKE_DATABASE);
    cli::done(node, &["cfg", "import", &database, "--force"]).await;
    mount::has(&at[1].join("old/f"), "imported").await;

    fs::remove_file(&database).expect("removable");
    cli::done(node, &["cfg", "export", &database]).await;
    cli::done(node, &["cfg", "rm", "old/f"]).await;
    cli::done(node, &["cfg", "import", &database, "--prefix", "old", "--force"]).await;
    assert_eq!(cli::done(node, &["cfg", "get", "old/f"]).await, "imported");
}

/// Makes the backup of a cluster that is gone afterwards, with the same names as any other lab's.
async fn backup_of_another_cluster(archive: &str) {
    let other = Lab::cluster(3).await;
    let rest = [other.node(1), other.node(2)];
    // The ring's key is in the tree from the first removal on; and hp3 is a node that this cluster refuses.
    other.node(3).kill(None).await.expect("the node runs");
    other.settled(&rest).await;
    cli::done(rest[0], &["delnode", "hp3"]).await;
    other.settled(&rest).await;
    cli::put(rest[0], "d/f", "theirs\n").await;
    cli::put(rest[0], "priv/g", "private\n").await;
    cli::done(rest[0], &["cfg", "backup", archive]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_clusters_backup_brings_its_files_and_not_its_identity() {
    const IDENTITY: [&str; 4] =
        ["pve-root-ca.pem", "priv/pve-root-ca.key", "nodes/hp1/pve-ssl.pem", "nodes/hp2/pve-ssl.pem"];
    const RING_KEY: &str = "priv/corosync.key";
    let outside = tempfile::tempdir().expect("temporary directory");
    let archive = outside.path().join("tree.tar").display().to_string();
    backup_of_another_cluster(&archive).await;

    let lab = Lab::nodes(3).await;
    let (first, second) = (lab.node(1), lab.node(2));
    cli::done(first, &["create", "lab"]).await;
    lab.join(second).await;
    lab.settled(&[first, second]).await;
    cli::put(first, "d/f", "ours\n").await;
    let key = fs::read(first.root().authkey()).expect("a member has one");
    let mut expected = vec![("d/f", "theirs\n".to_owned()), ("priv/g", "private\n".to_owned())];
    for path in IDENTITY {
        expected.push((path, cli::done(first, &["cfg", "get", path]).await));
    }

    let mut said = cli::done(first, &["cfg", "restore", &archive, "--force"]).await;
    // Only with this option is the ring's key looked at.
    let with_key = ["cfg", "restore", &archive, "--prefix", "priv", "--with-corosync-conf", "--force"];
    said.push_str(&cli::done(first, &with_key).await);
    for path in IDENTITY.into_iter().chain([RING_KEY]) {
        assert!(said.contains(&format!("spared     {path} ")), "{path}: {said}");
    }

    lab.join(lab.node(3)).await;
    lab.settled(&lab.all()).await;
    for node in lab.all() {
        let name = node.name();
        for (path, content) in &expected {
            assert_eq!(cli::done(node, &["cfg", "get", path]).await, *content, "{path} on {name}");
        }
        assert_eq!(fs::read(node.root().authkey()).expect("a member has one"), key, "{name}");
        let private = cli::done(node, &["cfg", "ls", "priv"]).await;
        assert!(!private.contains("corosync.key") && !private.contains("removed"), "{name}: {private}");
    }
}
