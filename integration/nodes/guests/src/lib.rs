//! Hands and eyes of the tests with guests: `qm`, and a guest that counts.
//!
//! The guest is a boot sector (`data/guest.S`) that prints a line with a counter nine times a second and checks its own
//! memory. It needs 16 MiB and boots in a fraction of a second without any help of the processor. What it prints goes to a
//! file in the guest's directory of sockets: an unbroken count proves that it ran and was never started anew.
//!
//! [`containers`] has a container that counts, too.
//!
//! [`linux`] has a real Linux guest, and [`agent`] a client of its guest agent.
//!
//! [`moves`] lets guests migrate while everything breaks, and judges each migration; its program is called `moves`, too.

pub mod agent;
pub mod containers;
pub mod linux;
pub mod moves;
pub mod process;
pub mod wire;

use std::{
    fs,
    os::unix::fs::{FileExt as _, symlink},
    process::Stdio,
};

use cluster_tests::{Lab, cli, wait};
pub use playground::counter::{counts_in, printed};
use playground::{
    Node,
    counter::{self, MACHINE},
};
pub use test_support::skip::has_qemu;
use tokio::process::Command;

/// What a command printed, and whether it succeeded.
#[derive(Debug)]
pub struct Said {
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
    /// It ended with 0.
    pub ok: bool,
}

/// Starts three nodes that share `/var/lib/vz`, and writes `storage` to storage.cfg.
pub async fn cluster_with_shared_storage(storage: &str) -> Lab {
    let lab = Lab::cluster(3).await;
    let disks = |number| lab.node(number).root().as_path().join("var/lib/vz");
    fs::create_dir_all(disks(3)).expect("a directory");
    for number in [1, 2] {
        let _ = fs::remove_dir(disks(number));
        symlink(disks(3), disks(number)).expect("no disks yet");
    }
    cli::put(lab.node(3), "storage.cfg", storage).await;
    lab.settled(&lab.all()).await;
    lab
}

/// Runs `qm` on a node.
pub async fn qm(node: &Node, arguments: &[&str]) -> Said {
    run(node, "qm", arguments).await
}

/// Runs `ha-manager`, which must succeed; gives its standard output.
pub async fn ha(node: &Node, arguments: &[&str]) -> String {
    run_ok(node, "ha-manager", arguments).await
}

/// Runs a program of ours on a node.
pub async fn run(node: &Node, program: &str, arguments: &[&str]) -> Said {
    let mut command = Command::from(node.command(program));
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.unwrap_or_else(|error| panic!("{program} cannot be run: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Said { out: text(&output.stdout), err: text(&output.stderr), ok: output.status.success() }
}

/// Runs `qm`, which must succeed; gives its standard output.
pub async fn done(node: &Node, arguments: &[&str]) -> String {
    run_ok(node, "qm", arguments).await
}

/// Runs a program, which must succeed; gives its standard output.
pub async fn run_ok(node: &Node, program: &str, arguments: &[&str]) -> String {
    let said = run(node, program, arguments).await;
    assert!(said.ok, "{}: {program} {arguments:?}: {said:?}", node.name());
    said.out
}

/// Runs `qm`, which must refuse with this reason; gives its standard error.
pub async fn refused(node: &Node, arguments: &[&str], reason: &str) -> String {
    run_refused(node, "qm", arguments, reason).await
}

/// Runs a program, which must refuse with this reason; gives its standard error.
pub async fn run_refused(node: &Node, program: &str, arguments: &[&str], reason: &str) -> String {
    let said = run(node, program, arguments).await;
    let is_refused = !said.ok && said.err.starts_with(&format!("error[{reason}]"));
    assert!(is_refused, "{program} {arguments:?}: {said:?}");
    said.err
}

/// Makes a guest that counts, off, whose disk is qcow2.
pub async fn create_qcow2(node: &Node, vmid: &str) {
    create(node, vmid, &[]).await;
    let raw = node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"));
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-f", "raw", "-O", "qcow2"]).arg(&raw).arg(raw.with_extension("qcow2"));
    assert!(convert.status().await.expect("qemu-img is there").success());
    done(node, &["set", vmid, "--virtio0", &format!("local:{vmid}/vm-{vmid}-disk-0.qcow2,size=11M")]).await;
}

/// Makes a guest that counts, off.
pub async fn create(node: &Node, vmid: &str, more: &[&str]) {
    let arguments: Vec<&str> =
        ["create", vmid].into_iter().chain(MACHINE).chain(more.iter().copied()).collect();
    done(node, &arguments).await;
    counter::install(node, vmid).expect("the disk was made, and can be written");
}

/// Makes a stopped guest that counts fill 8 MiB of its memory when it boots, which a bandwidth limit then applies to.
pub fn fill_memory(node: &Node, vmid: &str) {
    // `p_pages`
    set_parameter(node, vmid, 8, 2048);
}

/// Makes a stopped guest count only every two seconds, so that one host can run many.
pub fn count_slowly(node: &Node, vmid: &str) {
    // `p_ldiv`
    set_parameter(node, vmid, 32, 36);
}

/// Sets a parameter of data/guest.S.
fn set_parameter(node: &Node, vmid: &str, offset: u64, value: u32) {
    let path = node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"));
    let disk = fs::OpenOptions::new().write(true).open(path).expect("the guest has a disk");
    disk.write_all_at(&value.to_le_bytes(), offset).expect("the disk is writable");
}

/// Runs `qm` with a command line whose words are separated by white space. It must succeed; returns its standard output.
pub async fn qm_line(node: &Node, line: &str) -> String {
    done(node, &line.split_whitespace().collect::<Vec<_>>()).await
}

/// The value of a key in a VM's configuration; empty if it has none.
pub async fn setting(node: &Node, vmid: &str, key: &str) -> String {
    let config = done(node, &["config", vmid]).await;
    config.lines().find_map(|line| line.strip_prefix(&format!("{key}: "))).unwrap_or_default().to_owned()
}

/// Executes a QMP command in a running VM, and returns its result.
pub async fn qmp(node: &Node, vmid: &str, command: &str, arguments: serde_json::Value) -> serde_json::Value {
    let request = serde_json::json!({ "execute": command, "arguments": arguments }).to_string();
    serde_json::from_str(&done(node, &["monitor", vmid, "--qmp", &request]).await).expect("QMP returns JSON")
}

/// The address of each named PCI device of a VM whose firmware has numbered the buses, such as `net0` at `00:12.0`.
pub async fn pci_addresses(node: &Node, vmid: &str) -> std::collections::BTreeMap<String, String> {
    let buses = qmp(node, vmid, "query-pci", serde_json::json!({})).await;
    let mut unvisited: Vec<&serde_json::Value> =
        buses[0]["devices"].as_array().into_iter().flatten().collect();
    let mut found = std::collections::BTreeMap::new();
    while let Some(device) = unvisited.pop() {
        unvisited.extend(device["pci_bridge"]["devices"].as_array().into_iter().flatten());
        let [bus, slot, function] =
            ["bus", "slot", "function"].map(|part| device[part].as_u64().unwrap_or_default());
        if let Some(id) = device["qdev_id"].as_str().filter(|id| !id.is_empty()) {
            found.insert(id.to_owned(), format!("{bus:02x}:{slot:02x}.{function}"));
        }
    }
    found
}

/// The process of a guest, 0 if it is off.
pub async fn pid(node: &Node, vmid: &str) -> i32 {
    let out = done(node, &["status", vmid, "--verbose"]).await;
    let pid = out.lines().find_map(|line| line.strip_prefix("pid: "));
    pid.and_then(|pid| pid.parse().ok()).expect("a number")
}

/// `running`, `stopped` or another word.
pub async fn status(node: &Node, vmid: &str) -> String {
    let out = done(node, &["status", vmid]).await;
    out.lines().next().and_then(|line| line.strip_prefix("status: ")).unwrap_or_default().to_owned()
}

/// Waits for a word.
pub async fn status_is(node: &Node, vmid: &str, word: &str) {
    wait::until(&format!("guest {vmid} is {word}"), async || {
        let said = qm(node, &["status", vmid]).await;
        let seen = if said.ok { said.out } else { said.err };
        if seen.starts_with(&format!("status: {word}\n")) { Ok(()) } else { Err(seen) }
    })
    .await;
}

/// The counts that a guest has printed, in order.
#[must_use]
pub fn counts(node: &Node, vmid: &str) -> Vec<u32> {
    counts_in(&printed(node, vmid))
}

/// Waits until a guest has counted so far, and proves that it never left out or repeated a number.
pub async fn counted(node: &Node, vmid: &str, more: usize) -> usize {
    let before = counts(node, vmid).len();
    let seen = wait::until(&format!("guest {vmid} counts"), async || {
        let seen = counts(node, vmid);
        if seen.len() >= before + more { Ok(seen) } else { Err(format!("{} lines", seen.len())) }
    })
    .await;
    assert!(seen.windows(2).all(|pair| pair[1] == pair[0] + 1), "{}: guest {vmid} lost count", node.name());
    seen.len()
}
