//! Disk moves and clones that fail, and the commands that reuse their names.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::wait;
use guest_tests::{has_qemu, pid, qmp, setting, status, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;

use super::{
    Disk, Fixture, SMALL, archive, assert_failed, crash_guestd, ok, until, until_logged, until_unlocked,
};

const COPY: (&str, &str) = ("qemu-img", "convert");

/// Boot code that writes itself to the second sector without pause: `sti`; `ax`, `cx`, `dx` and `bx` for `int 13h`; `jmp`.
const WRITER: &[u8] = b"\xfb\xb8\x01\x03\xb9\x02\x00\xba\x80\x00\xbb\x00\x7c\xcd\x13\xeb\xf0";

#[tokio::test(flavor = "multi_thread")]
async fn a_writing_vm_survives_cancelled_moves() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    let source = fixture.path("writer.raw");
    let file = fs::File::create(&source).unwrap();
    for (offset, data) in [(0, WRITER), (510, b"\x55\xaa"), (1 << 20, &vec![7; 8 << 20])] {
        file.write_all_at(data, offset).unwrap();
    }
    file.set_len(16 << 20).unwrap();
    ok(
        node,
        &format!(
            "qm create 100 {SMALL} --virtio0 local:0,import-from={},format=qcow2 --start",
            source.display()
        ),
    )
    .await;
    let process = pid(node, "100").await;
    let keeps_writing = async || {
        let writes = async || {
            qmp(node, "100", "query-blockstats", json!({})).await[0]["stats"]["wr_operations"]
                .as_u64()
                .unwrap()
        };
        let before = writes().await;
        wait::until("the guest writes", async || (writes().await > before + 10).then_some(()).ok_or(before))
            .await;
    };
    keeps_writing().await;
    // QEMU crashes in about half of the unprotected attempts.
    for _ in 0..6 {
        let mut command = tokio::process::Command::from(node.command("qm"));
        let mut qm = command
            .args("disk move 100 virtio0 nas --bwlimit 16".split(' '))
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        wait::until("the mirror runs", async || {
            let jobs = qmp(node, "100", "query-jobs", json!({})).await;
            (jobs[0]["current-progress"].as_u64() > Some(0)).then_some(()).ok_or(jobs)
        })
        .await;
        keeps_writing().await;
        kill(Pid::from_raw(qm.id().unwrap().cast_signed()), Signal::SIGINT).unwrap();
        assert!(!qm.wait().await.unwrap().success());
        until_unlocked(node, "qm config 100").await;
        until("the target is deleted", || !fixture.path("nas/images/100").exists()).await;
        assert_eq!(pid(node, "100").await, process);
    }
    keeps_writing().await;
    Disk::of(node, "100", "virtio0").await.assert_filled(8, 7);

    // At this limit, a background mirror never catches up.
    ok(node, "qm stop 100").await;
    file.set_len(1 << 20).unwrap();
    ok(node, &format!("qm set 100 --virtio0 local:0,import-from={},format=qcow2", source.display())).await;
    ok(node, "qm start 100").await;
    keeps_writing().await;
    let log = ok(node, "qm disk move 100 virtio0 nas --bwlimit 64 --format raw").await;
    assert!(log.contains("pausing it to copy the last"), "{log}");
    keeps_writing().await;
    let data = fs::read(Disk::of(node, "100", "virtio0").await.path).unwrap();
    assert!(data.starts_with(WRITER) && data[512..].starts_with(WRITER));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cleanup_on_a_lost_storage_blocks_nothing_and_spares_the_next_vm() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007")).await;
    Disk::of(node, "100", "virtio0").await.fill(1, 1);

    let free = async { fs::remove_file(fixture.path("nas/images/100/vm-100-disk-0.raw")).unwrap() };
    assert_failed(
        &fixture.interrupt(node, "qm disk move 100 virtio0 nas --delete", COPY, free).await,
        "it was deleted",
    );
    Disk::of(node, "100", "virtio0").await.assert_filled(1, 1);

    let outage = async { fs::rename(fixture.path("nas"), fixture.path("away")).unwrap() };
    assert!(!fixture.interrupt(node, "qm clone 100 101 --storage nas", COPY, outage).await.ok);
    until_logged(node, "nas:101/vm-101-disk-0.raw is pending").await;
    ok(node, &format!("qm create 101 {SMALL} --virtio0 local:0.007")).await;
    Disk::of(node, "101", "virtio0").await.fill(1, 2);
    // Slow enough for the cleanup to be retried meanwhile.
    Disk::of(node, "101", "virtio0").await.fill(4, 2);
    ok(node, "qm disk move 101 virtio0 other --delete --bwlimit 512").await;

    crash_guestd(node).await;
    ok(node, "vzdump 101 --storage other").await;
    ok(node, &format!("qmrestore {} 102", archive(node, "other").await)).await;
    assert!(fixture.path("away/images/101").exists());
    fs::rename(fixture.path("away"), fixture.path("nas")).unwrap();
    until("the leftover is deleted", || !fixture.path("nas/images/101").exists()).await;
    for vmid in ["101", "102"] {
        Disk::of(node, vmid, "virtio0").await.assert_filled(1, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_destroy_is_completed() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    let disks: Vec<String> = (0..16).map(|number| format!("--virtio{number} nas:0.001")).collect();
    ok(node, &format!("qm create 100 {SMALL} {}", disks.join(" "))).await;
    let (folder, guestd) = (fixture.path("nas/images/100"), Pid::from_raw(node.pid("guestd").unwrap()));
    let mut qm = node.command("qm").args(["destroy", "100"]).spawn().unwrap();
    while folder.join("vm-100-disk-0.raw").exists() && qm.try_wait().unwrap().is_none() {
        std::hint::spin_loop();
    }
    kill(guestd, Signal::SIGKILL).unwrap();
    qm.wait().unwrap();
    until("all volumes are deleted", || fs::read_dir(&folder).into_iter().flatten().next().is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_keeps_the_rollback_lock_and_the_returning_node_spares_a_repeated_move() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(3).await;
    let (node, failing) = (fixture.lab.node(1), fixture.lab.node(3));
    ok(failing, &format!("qm create 100 {SMALL} --virtio0 other:0.007")).await;
    Disk::of(failing, "100", "virtio0").await.fill(1, 1);
    ok(failing, &format!("qm create 101 {SMALL} --virtio0 other:0.007,format=qcow2")).await;
    Disk::of(failing, "101", "virtio0").await.fill(1, 2);
    ok(failing, "qm snapshot 101 a").await;
    ok(failing, "ha-manager add vm:101").await;
    status_is(failing, "101", "running").await;
    fixture.break_rollback(failing, "qm rollback 101 a").await;

    let line = "qm disk move 100 virtio0 nas --delete";
    assert!(!fixture.interrupt(failing, line, COPY, async { failing.kill(None).await.unwrap() }).await.ok);
    wait::until("HA has moved the VM", async || {
        let lists = ok(node, "qm list").await + &ok(fixture.lab.node(2), "qm list").await;
        lists.split_whitespace().any(|word| word == "101").then_some(()).ok_or(lists)
    })
    .await;
    fixture.lab.settled(&fixture.lab.all()[..2]).await;
    assert_eq!([setting(node, "101", "lock").await, status(node, "101").await], ["rollback", "stopped"]);
    fs::remove_file(fixture.path("fail-qemu-img")).unwrap();
    ok(node, "qm rollback 101 a").await;
    status_is(node, "101", "running").await;
    Disk::of(node, "101", "virtio0").await.assert_filled(1, 2);

    ok(node, "pvecm cfg mv nodes/hp3/qemu-server/100.conf nodes/hp1/qemu-server/100.conf").await;
    ok(node, "qm unlock 100").await;
    ok(node, "pvesm free nas:100/vm-100-disk-0.raw").await;
    let boot = async {
        failing.start().await.unwrap();
        until_logged(node, "guest 100: an interrupted task was rolled back").await;
    };
    let moved = fixture.interrupt(node, line, COPY, boot).await;
    assert!(moved.ok, "{moved:?}");
    Disk::of(node, "100", "virtio0").await.assert_filled(1, 1);
}
