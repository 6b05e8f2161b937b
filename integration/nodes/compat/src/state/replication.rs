//! A synchronously replicated VM with known data.

use std::{
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::UNIX_EPOCH,
};

use cluster_tests::wait;
use playground::Node;

use crate::nodes::{self, ok};

/// Where the data begins on the VM's disk.
const OFFSET: u64 = 1_000_001;

fn data() -> Vec<u8> {
    (0..251).cycle().take(700_000).collect()
}

/// Creates a VM with the data, starts it, and waits until its replica on `hp2` is current.
pub async fn start_replicated(node: &Node, vmid: u32) {
    ok(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --virtio0 local:0.004,format=raw"))
        .await;
    let disk = fs::File::options().write(true).open(nodes::disk(node, vmid, 0));
    disk.and_then(|disk| disk.write_all_at(&data(), OFFSET)).expect("a writable disk");
    ok(node, &format!("pvesr create-local-job {vmid}-0 hp2 --mode sync")).await;
    ok(node, &format!("qm start {vmid}")).await;
    until_current(node, vmid).await;
}

/// Waits until the VM's replica is current.
pub async fn until_current(node: &Node, vmid: u32) {
    wait::until(&format!("the replica of VM {vmid} to be current"), async || {
        let said = nodes::run(node, &format!("pvesr status --guest {vmid}"), "").await;
        if said.out.split_whitespace().any(|word| word == "OK") { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

/// Points an unpacked stamp at the unpacked disk. It identifies a file by its inode and birth time, which no archive preserves.
pub fn restamp(node: &Node, vmid: u32) {
    let disk = fs::metadata(nodes::disk(node, vmid, 0)).expect("the node has a copy");
    let born = disk.created().expect("a birth time").duration_since(UNIX_EPOCH).expect("a later time");
    let path = nodes::path(node, &format!("var/lib/quorate/guestd/replication/{vmid}/sync/stamp.json"));
    let text = fs::read_to_string(&path).expect("a stamp");
    let stamp: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let recorded =
        stamp["volumes"][format!("local:{vmid}/vm-{vmid}-disk-0.raw")].as_str().expect("an identity");
    fs::write(path, text.replace(recorded, &format!("{}-{}", disk.ino(), born.as_nanos())))
        .expect("a writable stamp");
}

/// Whether a node's copy of the VM's disk has the data.
#[must_use]
pub fn has_data(node: &Node, vmid: u32) -> bool {
    let disk = fs::read(nodes::disk(node, vmid, 0)).expect("the node has a copy");
    disk[OFFSET as usize..].starts_with(&data())
}
