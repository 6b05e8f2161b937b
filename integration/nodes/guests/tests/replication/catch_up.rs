//! The replica of a stopped VM catches up by itself, and gives way to everything else.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::{Lab, scenarios, wait};
use guest_tests::{has_qemu, qm_line, qmp, run_ok, status};
use playground::Node;
use quorate_formats::replication::sync::State;
use serde_json::json;

use super::{
    copies::{BLOCK, assert_block, assert_protected, destroy, path, raw_content, volume},
    fixture::{assert_has_acknowledged, create, create_vm, disk, export_pid, record, wait_for, writes},
};

/// The first block behind the guest's ring.
const FREE_BLOCK: usize = 96;

async fn pvesr(node: &Node, line: &str) {
    run_ok(node, "pvesr", &Vec::from_iter(line.split_whitespace())).await;
}

/// Fills four MiB of the disk behind the back of the job.
fn fill(node: &Node, vmid: &str, byte: u8) {
    let image = fs::OpenOptions::new().write(true).open(disk(node, vmid)).expect("a disk");
    image.write_all_at(&vec![byte; 64 * BLOCK], (FREE_BLOCK * BLOCK) as u64).expect("it is writable");
}

/// Begins a first copy from node 1 to node 2 that would take more than a quarter of an hour.
async fn begin_slowly(lab: &Lab, vmid: &str) {
    create_vm(lab.node(1), vmid).await;
    fill(lab.node(1), vmid, 1);
    pvesr(lab.node(1), &format!("create-local-job {vmid}-0 hp2 --mode sync --rate 0.005")).await;
    wait_for(lab.node(1), vmid, State::Syncing).await;
}

/// Lets the copy end, and checks that both copies have the data of the last [`fill`].
async fn finish(primary: &Node, replica: &Node, vmid: &str, byte: u8) {
    pvesr(primary, &format!("update {vmid}-0 --delete rate")).await;
    assert_protected(primary, replica, vmid).await;
    assert_block(replica, &volume(primary, vmid, "virtio0").await, FREE_BLOCK + 63, byte);
    destroy(primary, vmid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_vm_is_protected_without_a_start() {
    if has_qemu() {
        scenarios!(
            Lab::cluster(3),
            [
                the_first_copy_and_a_missed_write_need_no_start,
                a_qcow2_image_is_copied_as_its_guest_sees_it,
                a_start_does_not_wait_for_the_copy,
                offline_writes_during_the_copy_reach_the_replica,
                a_migration_interrupts_the_copy,
                the_copy_survives_a_crash_of_either_daemon,
            ]
        );
    }
}

async fn the_first_copy_and_a_missed_write_need_no_start(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", second).await;
    pvesr(first, "schedule-now 100-0 --wait").await;
    assert_protected(first, second, "100").await;
    pvesr(first, "verify 100-0").await;
    let generation = record(first, "100").await.generation;
    wait::until("the export has ended", async || export_pid(second, "100").map_or(Ok(()), Err)).await;

    qm_line(first, "start 100").await;
    let started = record(first, "100").await;
    assert_eq!((started.state, started.generation), (State::Current, generation), "nothing is compared");
    pvesr(first, "disable 100-0").await;
    wait_for(first, "100", State::Stale).await;
    writes(first, "100").await;
    qm_line(first, "stop 100").await;
    pvesr(first, "enable 100-0").await;
    assert_protected(first, second, "100").await;
    assert_has_acknowledged(first, second, "100");
    assert_eq!(status(first, "100").await, "stopped");

    qm_line(first, "migrate 100 hp2").await;
    qm_line(second, "start 100").await;
    writes(second, "100").await;
    assert_protected(second, first, "100").await;
    destroy(second, "100").await;
}

async fn a_qcow2_image_is_copied_as_its_guest_sees_it(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    qm_line(first, "create 105 --memory 16 --kvm 0 --virtio0 local:0.04,format=qcow2").await;
    let image = volume(first, "105", "virtio0").await;
    let mut write = tokio::process::Command::new("qemu-io");
    write.args(["-f", "qcow2", "-c", "write -q -P 5 17000k 3M"]).arg(path(first, &image));
    assert!(write.status().await.expect("qemu-io is there").success());

    pvesr(first, "create-local-job 105-0 hp2 --mode sync").await;
    wait_for(first, "105", State::Current).await;
    let copy = raw_content(second, &image).await;
    assert!(copy[17_000 << 10] == 5 && copy == raw_content(first, &image).await);
    destroy(first, "105").await;
}

async fn a_start_does_not_wait_for_the_copy(lab: &Lab) {
    begin_slowly(lab, "101").await;
    qm_line(lab.node(1), "start 101").await;
    writes(lab.node(1), "101").await;
    let threads = qmp(lab.node(1), "101", "query-iothreads", json!({})).await;
    assert_eq!(threads[0]["id"], "iothread-virtio0", "the main loop does not encrypt its writes");
    assert_ne!(record(lab.node(1), "101").await.state, State::Current);
    finish(lab.node(1), lab.node(2), "101", 1).await;
}

async fn offline_writes_during_the_copy_reach_the_replica(lab: &Lab) {
    let first = lab.node(1);
    begin_slowly(lab, "102").await;
    qm_line(first, "disk resize 102 virtio0 16M").await;
    qm_line(first, "set 102 --virtio1 local:0.004").await;
    wait_for(first, "102", State::Syncing).await;
    fill(first, "102", 2);
    finish(first, lab.node(2), "102", 2).await;
}

async fn a_migration_interrupts_the_copy(lab: &Lab) {
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    begin_slowly(lab, "103").await;
    qm_line(first, "migrate 103 hp3 --with-local-disks").await;
    wait_for(third, "103", State::Syncing).await;
    qm_line(third, "migrate 103 hp2 --with-local-disks").await;
    finish(second, third, "103", 1).await;
}

async fn the_copy_survives_a_crash_of_either_daemon(lab: &Lab) {
    begin_slowly(lab, "104").await;
    for node in [lab.node(2), lab.node(1)] {
        let old = node.pid("guestd");
        node.kill(Some("guestd")).await.expect("guestd runs");
        wait::until("a new guestd responds", async || {
            let is_new = node.pid("guestd").is_some_and(|new| Some(new) != old);
            if is_new && guest_tests::qm(node, &["list"]).await.ok { Ok(()) } else { Err("no response") }
        })
        .await;
    }
    finish(lab.node(1), lab.node(2), "104", 1).await;
}
