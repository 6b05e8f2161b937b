//! No sequence of commands, cancels and crashes loses data or stops a guest. These tests use only the command line and the
//! contents of disks, and know nothing of guestd's records.

#![allow(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

pub(crate) mod backups;
mod busy;
mod containers;
mod leftovers;
mod live_copies;
mod mirrors;
mod model;
mod moves;
mod restarts;
mod snapshots;
mod space;

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{Said, qm, run, setting};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use playground::Node;
use tempfile::TempDir;

/// The options of the smallest VM.
const SMALL: &str = "--memory 16 --vga none --kvm 0";

/// Runs the real program. If a file `hold-PROGRAM` has a part of the arguments, renames it to `held` and waits for its removal.
/// Fails instead while `fail-PROGRAM` has such a part.
const WRAPPER: &str = r#"#!/bin/sh
here=${0%/*} program=${0##*/}
[ -e "$here/fail-$program" ] && case "$*" in *"$(cat "$here/fail-$program")"*) exit 1 ;; esac
PATH=${PATH#*"$here":} "$program" "$@" || exit
[ -e "$here/hold-$program" ] || exit 0
case "$*" in *"$(cat "$here/hold-$program")"*) mv "$here/hold-$program" "$here/held" ;; *) exit 0 ;; esac
while [ -e "$here/held" ]; do sleep 0.05; done
"#;

/// A cluster with the shared storages `nas` and `other`, whose `cp`, `qemu-img` and `tar` can be held up.
struct Fixture {
    lab: Lab,
    directory: TempDir,
}

impl Fixture {
    async fn new(nodes: u8) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let open = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        open(directory.path());
        for program in ["cp", "qemu-img", "tar"].map(|name| directory.path().join(name)) {
            fs::write(&program, WRAPPER).unwrap();
            open(&program);
        }
        let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
        let lab = Lab::nodes_with(nodes, [("PATH".to_owned(), path)].into()).await;
        lab.form().await;
        for name in ["nas", "other"] {
            fs::create_dir(directory.path().join(name)).unwrap();
            for node in lab.all() {
                symlink(directory.path().join(name), node.root().as_path().join(name)).unwrap();
            }
            ok(
                lab.node(1),
                &format!("pvesm add dir {name} --path /{name} --shared 1 --content images,rootdir,backup"),
            )
            .await;
        }
        Self { lab, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Kills guestd after a rollback has reverted one disk. Reverting fails until `fail-qemu-img` is removed.
    async fn break_rollback(&self, node: &Node, line: &str) {
        let crash = async {
            fs::write(self.path("fail-qemu-img"), " -a ").unwrap();
            crash_guestd(node).await;
        };
        let half = self.interrupt(node, line, ("qemu-img", " -a "), crash).await;
        assert!(!half.ok, "{half:?}");
    }

    /// Runs a command on `node`, and `meanwhile` right after its first call of `program` with these `arguments`.
    async fn interrupt(
        &self,
        node: &Node,
        line: &str,
        (program, arguments): (&str, &str),
        meanwhile: impl Future<Output = ()>,
    ) -> Said {
        fs::write(self.path(&format!("hold-{program}")), arguments).unwrap();
        let interruption = async {
            until(&format!("'{line}' runs {program}"), || self.path("held").exists()).await;
            meanwhile.await;
            fs::remove_file(self.path("held")).unwrap();
        };
        tokio::join!(attempt(node, line), interruption).0
    }
}

/// A file system of 40 MiB, which is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Self {
        mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), Some("size=40m")).unwrap();
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

async fn attempt(node: &Node, line: &str) -> Said {
    let words: Vec<&str> = line.split_whitespace().collect();
    run(node, words[0], &words[1..]).await
}

async fn ok(node: &Node, line: &str) -> String {
    let output = attempt(node, line).await;
    assert!(output.ok, "{line}: {output:?}");
    output.out
}

#[track_caller]
fn assert_failed(output: &Said, cause: &str) {
    assert!(!output.ok && output.err.contains(cause), "expected '{cause}': {output:?}");
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    wait::until(what, async || holds().then_some(()).ok_or("not yet")).await;
}

async fn until_logged(node: &Node, text: &str) {
    wait::until(text, async || {
        let log = cli::pvecm(node, &["log"]).await.out;
        log.contains(text).then_some(()).ok_or(log)
    })
    .await;
}

/// Waits until the output of `qm config` or `pct config` has no lock.
async fn until_unlocked(node: &Node, line: &str) {
    wait::until("the lock is removed", async || {
        let config = attempt(node, line).await;
        (config.ok && !config.out.contains("lock:")).then_some(()).ok_or(format!("{config:?}"))
    })
    .await;
}

async fn crash_guestd(node: &Node) {
    node.kill(Some("guestd")).await.unwrap();
    wait::until("guestd is back", async || qm(node, &["list"]).await.ok.then_some(()).ok_or("it is down"))
        .await;
}

/// The ID of the only archive on a storage.
async fn archive(node: &Node, storage: &str) -> String {
    let list = ok(node, &format!("pvesm list {storage} --content backup")).await;
    let found: Vec<&str> = list.split_whitespace().filter(|word| word.contains(":backup/")).collect();
    assert_eq!(found.len(), 1, "{list}");
    found[0].to_owned()
}

/// The image of a VM's disk.
struct Disk {
    volume: String,
    path: String,
}

impl Disk {
    async fn of(node: &Node, vmid: &str, key: &str) -> Self {
        let volume = setting(node, vmid, key).await.split(',').next().unwrap().to_owned();
        Self { path: ok(node, &format!("pvesm path {volume}")).await.trim().to_owned(), volume }
    }

    /// Runs a program with the image as its last argument.
    #[track_caller]
    fn tool(&self, program: &str, arguments: &[&str]) -> String {
        let output = Command::new(program).args(arguments).arg(&self.path).output().unwrap();
        assert!(output.status.success(), "{program} {arguments:?} {}: {output:?}", self.volume);
        String::from_utf8(output.stdout).unwrap()
    }

    fn format(&self) -> &str {
        self.path.rsplit('.').next().unwrap()
    }

    /// Fills one MiB, counted from 0.
    #[track_caller]
    fn fill(&self, mib: u32, byte: u8) {
        self.tool("qemu-io", &["-f", self.format(), "-c", &format!("write -P {byte} {mib}M 1M")]);
    }

    #[track_caller]
    fn assert_filled(&self, mib: u32, byte: u8) {
        self.tool("qemu-io", &["-r", "-U", "-f", self.format(), "-c", &format!("read -P {byte} {mib}M 1M")]);
    }

    fn info(&self) -> serde_json::Value {
        serde_json::from_str(&self.tool("qemu-img", &["info", "-U", "--output=json"])).unwrap()
    }
}
