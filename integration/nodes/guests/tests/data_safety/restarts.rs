//! Restarts and crashes of guestd in the midst of an operation.

use std::{fs, os::unix::fs::PermissionsExt as _};

use cluster_tests::wait;
use guest_tests::{has_qemu, pid, setting, status};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Disk, Fixture, SMALL, archive, attempt, crash_guestd, ok, until, until_unlocked};

const COPY: (&str, &str) = ("qemu-img", "convert");

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_guestd_waits_for_a_move_and_a_backup_but_a_stop_of_the_node_does_not() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    for vmid in ["100", "101"] {
        ok(node, &format!("qm create {vmid} {SMALL} --virtio0 local:0.007")).await;
        Disk::of(node, vmid, "virtio0").await.fill(1, 1);
    }
    let has_logged = |text: &str| fs::read_to_string(node.log("guestd")).unwrap().contains(text);
    let guestd = node.pid("guestd");
    let restart = async {
        kill(Pid::from_raw(guestd.unwrap()), Signal::SIGTERM).unwrap();
        until("guestd waits", || has_logged("waiting for the running tasks before")).await;
        // Longer than the grace period of its calls.
        ok(node, "vzdump 101 --storage other --bwlimit 128").await;
        assert_eq!(node.pid("guestd"), guestd);
    };
    let moved = fixture.interrupt(node, "qm disk move 100 virtio0 nas --delete", COPY, restart).await;
    assert!(moved.ok, "{moved:?}");
    until("guestd has restarted", || node.pid("guestd").is_some_and(|pid| Some(pid) != guestd)).await;
    until_unlocked(node, "qm config 100").await;
    ok(node, &format!("qmrestore {} 102", archive(node, "other").await)).await;

    let stop = async { node.stop().await.unwrap() };
    assert!(!fixture.interrupt(node, "qm disk move 100 virtio0 other --delete", COPY, stop).await.ok);
    assert!(has_logged("stopping without waiting"));
    node.start().await.unwrap();
    until_unlocked(node, "qm config 100").await;
    until("the target is deleted", || !fixture.path("other/images/100").exists()).await;
    assert!(setting(node, "100", "virtio0").await.starts_with("nas:"));
    for vmid in ["100", "102"] {
        Disk::of(node, vmid, "virtio0").await.assert_filled(1, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_before_a_backup_has_connected_to_qemu_nbd_leaves_no_image_locked() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let (node, wrapper) = (fixture.lab.node(1), fixture.path("qemu-nbd"));
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007,format=qcow2")).await;
    Disk::of(node, "100", "virtio0").await.fill(1, 1);
    // It listens on another socket, so guestd never connects.
    let script = r#"PATH="${PATH#*"${0%/*}":}"; exec qemu-nbd "$@" -k "$0.sock" --pid-file "${0%/*}/held""#;
    fs::write(&wrapper, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();

    let backup = "vzdump 100 --storage other";
    assert!(!fixture.interrupt(node, backup, ("qemu-nbd", ""), crash_guestd(node)).await.ok);

    until_unlocked(node, "qm config 100").await;
    Disk::of(node, "100", "virtio0").await.assert_filled(1, 1);
    ok(node, "qm start 100").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_undoes_a_snapshot_and_completes_its_deletion() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let (node, new) = (fixture.lab.node(1), "local:0.003,format=qcow2");
    ok(node, &format!("qm create 100 {SMALL} --virtio0 {new} --virtio1 {new}")).await;
    for (line, option) in [("qm snapshot 100 half", " -c "), ("qm delsnapshot 100 half", " -d ")] {
        assert!(!fixture.interrupt(node, line, ("qemu-img", option), crash_guestd(node)).await.ok);
        wait::until("the snapshot is gone", async || {
            let list = attempt(node, "qm listsnapshot 100").await;
            (list.ok && !list.out.contains("half")).then_some(()).ok_or(list.out)
        })
        .await;
        for key in ["virtio0", "virtio1"] {
            assert!(Disk::of(node, "100", key).await.info()["snapshots"].is_null(), "{line}: {key}");
        }
        ok(node, "qm snapshot 100 half").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reboot_survives_a_crash_unless_the_vm_is_stopped() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    let until_recorded = async |expected: bool| {
        wait::until(&format!("the reboot has a record: {expected}"), async || {
            let list = attempt(node, "pvecm cfg ls priv/quorate/operations").await;
            (list.ok && list.out.contains("100-") == expected).then_some(()).ok_or(format!("{list:?}"))
        })
        .await;
    };
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007 --start")).await;
    for expected in ["running", "stopped"] {
        let qemu = Pid::from_raw(pid(node, "100").await);
        let crash = async {
            until_recorded(true).await;
            crash_guestd(node).await;
        };
        // The VM has no operating system that would react to the power button.
        let (reboot, ()) = tokio::join!(attempt(node, "qm --timeout 10m reboot 100"), crash);
        assert!(!reboot.ok, "{reboot:?}");
        if expected == "running" {
            kill(qemu, Signal::SIGTERM).unwrap();
        } else {
            ok(node, "qm stop 100").await;
        }
        until_recorded(false).await;
        assert_eq!(status(node, "100").await, expected);
    }
}
