//! The example in pvecm(1): three nodes with three networks, the second for the cluster and the third, the
//! fast one, for guests that move.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::{Lab, cli, networks};
use guest_tests::{counted, create, done, has_qemu, status, wire::Listener};
use playground::Node;

/// What the guest's disk holds beside its program, in bytes: nothing that could be left out or made smaller.
const DATA: u64 = 4 << 20;

/// The same for each guest.
fn data() -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..DATA).map(|_| next()).collect()
}

/// Writes the data to the disk of a guest that is off.
fn fill(node: &Node, vmid: &str) {
    let disk = node.root().as_path().join(format!("var/lib/vz/images/{vmid}/vm-{vmid}-disk-0.raw"));
    let disk = fs::OpenOptions::new().write(true).open(disk).expect("the disk is there");
    disk.write_all_at(&data(), 1 << 20).expect("the disk has room");
}

/// Bytes that a node has sent on each of its networks.
fn sent(node: &Node) -> [u64; 3] {
    let pid = node.pid("membershipd").expect("it runs");
    let table = fs::read_to_string(format!("/proc/{pid}/net/dev")).expect("the node's own interfaces");
    ["eth0:", "eth1:", "eth2:"].map(|name| {
        let row = table.lines().find_map(|line| line.trim().strip_prefix(name)).expect("an interface");
        row.split_ascii_whitespace().nth(8).and_then(|sent| sent.parse().ok()).expect("a number")
    })
}

/// Moves the guest, and says over which network most of its data went.
async fn carrier(from: &Node, arguments: &[&str]) -> usize {
    let before = sent(from);
    done(from, &[&["migrate", "106"], arguments].concat()).await;
    let after = sent(from);
    let by: Vec<u64> = before.iter().zip(after).map(|(before, after)| after - before).collect();
    let most = (0..3).max_by_key(|&network| by[network]).expect("three networks");
    assert!(by[most] > DATA && by.iter().filter(|&&bytes| bytes > DATA / 2).count() == 1, "{by:?}");
    most
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_move_over_the_clusters_network_or_over_the_one_that_is_meant_for_it() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::in_networks(&["uno", "due", "tre"], &["192.168.30", "10.1.1", "10.1.2"]).await;
    let [uno, due, tre] = [1, 2, 3].map(|number| lab.node(number));
    cli::done(uno, &["create", "lab", "--link0", "10.1.1.1"]).await;
    for (node, address) in [(due, "10.1.1.2"), (tre, "10.1.1.3")] {
        let (member, token) = (uno.address().to_string(), cli::token(uno).await);
        cli::done(node, &["add", &member, "--token", &token, "--link0", address]).await;
    }
    lab.settled(&lab.all()).await;
    create(uno, "106", &[]).await;
    fill(uno, "106");

    assert_eq!(carrier(uno, &["due"]).await, 1, "disks, by default over the cluster's network");
    cli::put(due, "datacenter.cfg", "migration: secure,network=10.1.2.0/24\n").await;
    assert_eq!(carrier(due, &["uno"]).await, 2, "disks, over the network of datacenter.cfg");

    done(uno, &["start", "106"]).await;
    counted(uno, "106", 3).await;
    cli::put(due, "datacenter.cfg", "keyboard: de\n").await;
    let line = ["tre", "--online", "--with-local-disks", "--migration_network", "10.1.2.0/24"];
    assert_eq!(carrier(uno, &line).await, 2, "memory and disks, over the network of the command");
    assert_eq!(status(tre, "106").await, "running");
    counted(tre, "106", 3).await;

    // Memory goes in clear where that is asked for, disks never do.
    let line = ["--online", "--with-local-disks", "--migration_network", "10.1.2.0/24", "--migration_type"];
    let [memory, disks] = overheard(tre, &[&["uno"], &line[..], &["insecure"]].concat()).await;
    assert!(memory > 0 && disks == 0, "insecure: {memory} packets of memory, {disks} of disks");
    let heard = overheard(uno, &[&["tre"], &line[..], &["secure"]].concat()).await;
    assert_eq!(heard, [0, 0], "secure: packets of memory, of disks");
    counted(tre, "106", 3).await;
}

/// Moves the guest, and says how many packets could be recognised as parts of its memory, and of its disk.
async fn overheard(from: &Node, arguments: &[&str]) -> [u64; 2] {
    let data = data();
    // QEMU's name for the guest's memory, before its first page; and 16 bytes of each 64 KiB of the disk.
    let parts = data.chunks(64 << 10).map(|chunk| &chunk[1000..1016]);
    let marks: Vec<&[u8]> = std::iter::once(&b"pc.ram"[..]).chain(parts).collect();
    let listener = Listener::start(from, "eth2", &marks).await;
    done(from, &[&["migrate", "106"], arguments].concat()).await;
    let heard = listener.heard().await;
    [heard[0], heard[1..].iter().sum()]
}
