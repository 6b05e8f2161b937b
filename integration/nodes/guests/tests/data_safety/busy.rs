//! Moves and migrations of VMs that write faster than the copy.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::wait;
use guest_tests::{counted, counts, create, has_qemu, pid, printed, qmp};
use playground::Node;
use serde_json::json;

use super::{Disk, Fixture, SMALL, attempt, crash_guestd, ok, until_unlocked};

/// Boot code that writes itself to every 256th sector of 8 MiB without pause: `int 13h` with the address packet at 0x20,
/// whose sector number at 0x28 it then advances.
const SCATTER: &[u8] =
    b"\xfb\x31\xc0\x8e\xd8\xbe\x20\x7c\xb8\x00\x43\xb2\x80\xcd\x13\x81\x06\x28\x7c\x00\x01\
    \x81\x26\x28\x7c\xff\x3f\xeb\xe8\0\0\0\x10\0\x01\0\0\x7c\0\0\x01";
const MIGRATE: &str = "qm migrate 100 hp2 --online --with-local-disks";

async fn start_writer(node: &Node) {
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007,iops=2000,cache=unsafe")).await;
    let file = fs::File::options().write(true).open(Disk::of(node, "100", "virtio0").await.path).unwrap();
    file.write_all_at(SCATTER, 0).unwrap();
    file.write_all_at(b"\x55\xaa", 510).unwrap();
    ok(node, "qm start 100").await;
    wait::until("the guest has written all its sectors", async || {
        let writes =
            qmp(node, "100", "query-blockstats", json!({})).await[0]["stats"]["wr_operations"].clone();
        (writes.as_u64() > Some(64)).then_some(()).ok_or(writes)
    })
    .await;
}

/// Waits until the disk has a mirror's write limit, or else exactly its configured limit.
async fn until_throttled(node: &Node, is_throttled: bool) {
    wait::until("the limits have changed", async || {
        let disk = qmp(node, "100", "query-block", json!({})).await[0]["inserted"].clone();
        let is_configured = disk["iops"] == 2000 && disk["iops_wr"] == 0 && disk["bps_wr"] == 0;
        (is_configured != is_throttled).then_some(()).ok_or(disk)
    })
    .await;
}

async fn assert_copied(node: &Node) {
    until_throttled(node, false).await;
    ok(node, "qm stop 100").await;
    let data = fs::read(Disk::of(node, "100", "virtio0").await.path).unwrap();
    assert!(data.starts_with(SCATTER));
    for (number, part) in (0..).zip(data.chunks(256 * 512)) {
        assert_eq!(part[512..=512 + SCATTER.len()], [SCATTER, &[number]].concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_throttles_a_busy_disk_until_it_has_ended() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    start_writer(node).await;
    let log = ok(node, "qm disk move 100 virtio0 nas --bwlimit 1024").await;
    assert!(log.contains("throttling its writes"), "{log}");
    assert_copied(node).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn long_no_throttle_outlasts_a_failed_migration() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(2).await;
    let node = fixture.lab.node(1);
    start_writer(node).await;
    let (process, line) = (pid(node, "100").await, format!("{MIGRATE} --bwlimit 1024"));
    for fault in ["cancel", "migrationd", "guestd"] {
        let interruption = async {
            until_throttled(node, true).await;
            match fault {
                "cancel" => drop(ok(node, "qm migrate-cancel 100").await),
                "guestd" => crash_guestd(node).await,
                daemon => node.kill(Some(daemon)).await.unwrap(),
            }
        };
        assert!(!tokio::join!(attempt(node, &line), interruption).0.ok, "{fault}");
        until_unlocked(node, "qm config 100").await;
        until_throttled(node, false).await;
        wait::until("the migration has ended", async || {
            let list = attempt(node, "qm migrations").await;
            (list.ok && !list.out.contains("hp2")).then_some(()).ok_or(list.out)
        })
        .await;
        assert_eq!(pid(node, "100").await, process);
    }
    ok(node, &line).await;
    assert_copied(fixture.lab.node(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn long_a_vm_that_dirties_memory_and_disk_faster_than_the_link_migrates() {
    // It dirties 1.1 MiB/s each of memory and of disk clusters, and the write limit slows both down. The timer paces it:
    // on a fast CPU, a guest that never sleeps outruns this link even at the highest throttle.
    migrate_counter([1024, 16, 128, 1024, 1, 7, 1], 400, "throttling its writes").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute"]
async fn long_a_vm_that_dirties_only_memory_migrates_with_throttled_cpus() {
    // 18 MiB/s.
    migrate_counter([4096, 256, 0, 0, 1, 7, 1], 4000, "throttling its CPUs by 30%").await;
}

/// Migrates a guest with the `parameters` of data/guest.S, from `p_pages` on, at `limit` KiB/s.
async fn migrate_counter(parameters: [u32; 7], limit: u32, notice: &str) {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(2).await;
    let (source, target) = (fixture.lab.node(1), fixture.lab.node(2));
    create(source, "100", &[]).await;
    ok(source, "qm set 100 --memory 32").await;
    let file = fs::File::options().write(true).open(Disk::of(source, "100", "virtio0").await.path).unwrap();
    file.write_all_at(&parameters.map(u32::to_le_bytes).concat(), 8).unwrap();
    ok(source, "qm start 100").await;
    counted(source, "100", 16).await;

    let log = ok(source, &format!("{MIGRATE} --bwlimit {limit}")).await;
    assert!(log.contains(notice), "{log}");
    // A sweep of its memory takes 64 lines.
    counted(target, "100", 64).await;
    assert!(counts(target, "100")[0] > 16, "it was not restarted");
    assert!(printed(target, "100").lines().rev().nth(1).unwrap().contains("E=00000000"));
    assert_eq!(qmp(target, "100", "query-block", json!({})).await[0]["inserted"]["iops_wr"], 0);
}
