//! Power-off and boot. The nodes' `systemctl` is a stand-in, and their power commands only write to a file.

mod boot;
mod cluster;
mod ups;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::PathBuf,
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{create, ha, run_ok, status_is};
use playground::Node;
use tempfile::TempDir;

/// The stand-in for `systemctl`. If the file `crash-had` is beside it, the next had that queries it dies, before it has extended its lease.
const SYSTEMCTL: &str = r#"#!/bin/sh
[ "$1" = list-jobs ] || exit 1
[ "$(cat /proc/$PPID/comm)" = had ] && rm "${0%/*}/crash-had" 2>/dev/null && kill -KILL $PPID
echo '1 poweroff.target start waiting'
"#;

/// A cluster with shared storage, whose daemons take every stop for a power-off of their host.
async fn hosts(count: u8) -> (TempDir, Lab) {
    let programs = tempfile::tempdir().expect("a directory");
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, SYSTEMCTL).expect("our file");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("our file");
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("a PATH"));
    let lab = Lab::nodes_with(count, BTreeMap::from([("PATH".to_owned(), path)])).await;
    lab.form().await;
    let shared = file(lab.node(1), "var/lib/vz");
    fs::create_dir_all(&shared).expect("a directory");
    for node in &lab.all()[1..] {
        let _ = fs::remove_dir(file(node, "var/lib/vz"));
        symlink(&shared, file(node, "var/lib/vz")).expect("no disks yet");
    }
    cli::put(lab.node(1), "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n")
        .await;
    (programs, lab)
}

fn file(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a command line, which must succeed.
async fn sh(node: &Node, line: &str) -> String {
    let words = words(line);
    run_ok(node, words[0], &words[1..]).await
}

/// Runs a command line, which must fail with `cause` in its message.
async fn fails(node: &Node, line: &str, cause: &str) {
    let words = words(line);
    let said = guest_tests::run(node, words[0], &words[1..]).await;
    assert!(!said.ok && said.err.contains(cause), "{line}: {said:?}");
}

async fn logs(node: &Node, daemon: &str, text: &str) {
    wait::until(text, async || {
        fs::read_to_string(node.log(daemon)).unwrap_or_default().contains(text).then_some(()).ok_or("not yet")
    })
    .await;
}

/// Starts a counting VM under HA. It ignores the power button.
async fn ha_guest(node: &Node, vmid: &str, startup: &str) {
    create(node, vmid, &["--startup", startup]).await;
    ha(node, &["add", vmid]).await;
    status_is(node, vmid, "running").await;
}

async fn cut_power(nodes: &[&Node]) {
    for node in nodes {
        node.kill(None).await.expect("the node is off");
    }
}
