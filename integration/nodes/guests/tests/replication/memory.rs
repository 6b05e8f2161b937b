//! The memory that a first copy and a comparison take.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::Lab;
use guest_tests::{has_qemu, qm_line, run_ok};
use playground::Node;

use super::copies::{destroy, path, volume};

const MIB: u64 = 1 << 20;
/// Allows for the allocator, and is a thirtieth of the additional data.
const GROWTH_MIB_MAX: u64 = 32;

/// The most memory that guestd has had, in MiB.
fn peak(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid("guestd").expect("it runs")));
    let status = status.expect("it runs");
    let kib = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    kib.map(|kib: u64| kib >> 10).expect("a peak")
}

/// Replicates and verifies a sparse disk whose data is spread evenly. Returns the peaks of both nodes.
async fn replicate(lab: &Lab, vmid: &str, disk_gib: u64, data_mib: u64) -> [u64; 2] {
    let (primary, replica, job) = (lab.node(1), lab.node(2), format!("{vmid}-0"));
    qm_line(primary, &format!("create {vmid} --memory 16 --vga none --kvm 0 --virtio0 local:{disk_gib}"))
        .await;
    let disk = volume(primary, vmid, "virtio0").await;
    let image = fs::OpenOptions::new().write(true).open(path(primary, &disk)).expect("a disk");
    let (step, block) = ((disk_gib << 10) / data_mib * MIB, vec![7; MIB as usize]);
    for index in 0..data_mib {
        image.write_all_at(&block, index * step).expect("it is writable");
    }
    run_ok(primary, "pvesr", &["create-local-job", &job, replica.name(), "--mode", "sync"]).await;
    qm_line(primary, &format!("start {vmid}")).await;
    run_ok(primary, "pvesr", &["schedule-now", &job, "--wait"]).await;
    run_ok(primary, "pvesr", &["verify", &job]).await;
    let (copy, mut last) = (fs::File::open(path(replica, &disk)).expect("a replica"), vec![0; block.len()]);
    copy.read_exact_at(&mut last, (data_mib - 1) * step).expect("it has the disk's size");
    assert!(last == block, "the replica lacks the last block");
    destroy(primary, vmid).await;
    [primary, replica].map(peak)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "copies more than a gigabyte"]
async fn long_the_memory_of_guestd_does_not_grow_with_the_disk() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let small = replicate(&lab, "100", 1, 64).await;
    let large = replicate(&lab, "101", 64, 1024).await;
    println!("peaks of the primary's and the replica's guestd: {small:?} MiB, then {large:?} MiB");
    assert!(large.into_iter().zip(small).all(|(large, small)| large <= small + GROWTH_MIB_MAX));
}
