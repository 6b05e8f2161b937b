//! Helpers for running nodes and the commands on them.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::{Lab, networks, wait};
use playground::{
    Mode, Node, Setup,
    shell::{self, Said},
};
use serde_json::Value;

/// Longer than any deadline of a command itself.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a program of the host, which must succeed, and returns its standard output.
pub fn host(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Whether this machine can run nodes with namespaces, a firewall and VMs; reports it if not.
#[must_use]
pub fn can_isolate() -> bool {
    let has_nft = Command::new("nft").arg("--version").output().is_ok();
    if !has_nft {
        test_support::skip::not_tested("the firewall needs nftables");
    }
    has_nft && networks::possible() && guest_tests::has_qemu()
}

/// Three stopped nodes in network namespaces: their addresses are the same in every run, and they can have a firewall.
pub async fn isolated(programs: &Path) -> Lab {
    Lab::stopped(&Setup { mode: Mode::Netns, ..Setup::default() }, programs).await
}

/// One stopped node.
pub async fn single(programs: &Path) -> Lab {
    Lab::stopped(&Setup { nodes: 1, ..Setup::default() }, programs).await
}

/// Starts all nodes concurrently, and waits until they serve calls.
pub async fn start(lab: &Lab) {
    for started in futures_util::future::join_all(lab.all().into_iter().map(Node::start)).await {
        started.unwrap_or_else(|error| panic!("{error}"));
    }
    for node in lab.all() {
        until_prints(node, "pvecm -o json cfg status", "\"state\"").await;
    }
}

/// A path below a node's root.
#[must_use]
pub fn path(node: &Node, relative: &str) -> PathBuf {
    node.root().as_path().join(relative)
}

/// A raw disk image on the storage `local`.
#[must_use]
pub fn disk(node: &Node, vmid: u32, number: u32) -> PathBuf {
    path(node, &format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-{number}.raw"))
}

/// Runs a command line, whose words are separated by single spaces.
pub async fn run(node: &Node, line: &str, input: &str) -> Said {
    let mut words: Vec<&str> = line.split(' ').collect();
    // A release's unoptimized gateway hashes a password slowly.
    if words.contains(&"user") {
        words.extend(["--timeout", "120s"]);
    }
    let ended = tokio::time::timeout(COMMAND_TIMEOUT, shell::run_program(node, words[0], &words[1..], input));
    ended.await.unwrap_or_else(|_| panic!("{}: '{line}' timed out", node.name()))
}

/// Runs a command line, which must succeed, and returns its standard output.
pub async fn ok(node: &Node, line: &str) -> String {
    ok_with(node, line, "").await
}

/// Like [`ok`], with text on standard input.
pub async fn ok_with(node: &Node, line: &str, input: &str) -> String {
    let said = run(node, line, input).await;
    assert_eq!(said.code, Some(0), "{}: '{line}': {said:?}", node.name());
    said.out
}

/// The command line with `-o json` after the program's name.
#[must_use]
pub fn as_json(line: &str) -> String {
    line.replacen(' ', " -o json ", 1)
}

/// Runs a command line with `-o json`; it must succeed and print one document.
pub async fn json(node: &Node, line: &str) -> Value {
    let out = ok(node, &as_json(line)).await;
    serde_json::from_str(&out)
        .unwrap_or_else(|error| panic!("'{line}' printed invalid JSON ({error}): {out}"))
}

/// Retries a command line until its standard output contains `text`.
pub async fn until_prints(node: &Node, line: &str, text: &str) {
    wait::until(&format!("'{line}' on {} to print {text:?}", node.name()), async || {
        let said = run(node, line, "").await;
        if said.out.contains(text) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

/// Makes `local` a storage that all nodes share.
pub async fn share_storage(lab: &Lab) {
    let shared = path(lab.node(1), "var/lib/vz");
    fs::create_dir_all(&shared).expect("a directory");
    for node in &lab.all()[1..] {
        let own = path(node, "var/lib/vz");
        if own.exists() {
            fs::remove_dir_all(&own).expect("the storage is unused");
        }
        symlink(&shared, own).expect("a link");
    }
    let storages = "dir: local\n\tpath /var/lib/vz\n\tcontent images,rootdir,vztmpl,backup\n\tshared 1\n";
    ok_with(lab.node(1), "pvecm cfg put storage.cfg", storages).await;
    lab.settled(&lab.all()).await;
}

/// Installs `local:vztmpl/empty.tar.gz`, a template for containers that are never started.
pub fn install_template(node: &Node) {
    let root = tempfile::tempdir().expect("a directory");
    for directory in ["etc", "sbin"] {
        fs::create_dir(root.path().join(directory)).expect("a directory");
    }
    fs::write(root.path().join("sbin/init"), "#!/bin/sh\n").expect("a file");
    let templates = path(node, "var/lib/vz/template/cache");
    fs::create_dir_all(&templates).expect("a directory");
    host(
        Command::new("tar").current_dir(root.path()).arg("-czf").arg(templates.join("empty.tar.gz")).arg("."),
    );
}

/// Cuts `hp3` off, and waits until both sides have noticed.
pub async fn cut_off_third(lab: &Lab) {
    lab.playground().partition(&"hp1,hp2/hp3".parse().expect("a partition")).expect("root can partition");
    lab.settled(&lab.all()[..2]).await;
    wait::votes_until(lab.node(3), "hp3 to lose quorum", |status| !status.quorate).await;
}

/// After [`cut_off_third`] and an override of the expected votes on `hp3`: writes on both sides, heals the partition, and returns a
/// node that kept its side as a conflict copy.
pub async fn diverge_and_heal(lab: &Lab) -> &Node {
    lab.settled(&[lab.node(3)]).await;
    for node in [lab.node(1), lab.node(3)] {
        ok_with(node, "pvecm cfg put diverged.cfg", node.name()).await;
    }
    lab.playground().heal().expect("root can heal");
    lab.settled(&lab.all()).await;
    for node in lab.all() {
        if json(node, "pvecm cfg conflicts").await.get(0).is_some() {
            return node;
        }
    }
    panic!("no node has a conflict copy");
}
