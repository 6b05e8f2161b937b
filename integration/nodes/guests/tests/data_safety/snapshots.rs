//! Snapshots of VMs, their clones and rollbacks.

use std::{fs, os::unix::fs::PermissionsExt as _};

use guest_tests::{has_qemu, qmp, setting, status, status_is};
use serde_json::json;

use super::{Disk, Fixture, SMALL, assert_failed, attempt, crash_guestd, ok, until_logged, until_unlocked};

#[tokio::test(flavor = "multi_thread")]
async fn an_unlisted_snapshot_never_replaces_the_listed_one() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007,format=qcow2")).await;
    let disk = Disk::of(node, "100", "virtio0").await;
    disk.fill(1, 1);
    ok(node, "qm snapshot 100 a").await;

    // Earlier releases left two snapshots of one name, of which the newer is the listed one.
    disk.fill(1, 2);
    disk.tool("qemu-img", &["snapshot", "-c", "a"]);
    disk.fill(1, 3);
    ok(node, "qm clone 100 101 --snapname a").await;
    Disk::of(node, "101", "virtio0").await.assert_filled(1, 2);
    ok(node, "qm rollback 100 a").await;
    disk.assert_filled(1, 2);

    ok(node, "qm set 100 --delete virtio0").await;
    ok(node, "qm delsnapshot 100 a").await;
    assert!(disk.info()["snapshots"].is_null(), "a detached disk loses the snapshot, too");
    ok(node, &format!("qm set 100 --virtio0 {}", disk.volume)).await;

    // What a crash leaves.
    for (name, byte) in [("stopped", 4), ("running", 5)] {
        disk.tool("qemu-img", &["snapshot", "-c", name]);
        disk.fill(1, byte);
        if name == "running" {
            ok(node, "qm start 100").await;
        }
        ok(node, &format!("qm snapshot 100 {name}")).await;
        ok(node, &format!("qm rollback 100 {name}")).await;
        disk.assert_filled(1, byte);
    }

    // Another guest's snapshot is no leftover.
    ok(node, &format!("qm set 101 --virtio1 {}", disk.volume)).await;
    let own = Disk::of(node, "101", "virtio0").await;
    own.tool("qemu-img", &["snapshot", "-c", "stopped"]);
    assert_failed(&attempt(node, "qm snapshot 101 stopped").await, "VOLUME_REFERENCED");
    assert_eq!(own.info()["snapshots"][0]["name"], "stopped", "a rejected command deletes nothing");
    ok(node, "qm rollback 100 stopped").await;
    disk.assert_filled(1, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clone_of_a_snapshot_has_its_size_and_data() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 900 {SMALL} --virtio0 local:0.007")).await;
    Disk::of(node, "900", "virtio0").await.fill(1, 1);
    for line in ["template 900", "clone 900 100", "snapshot 100 small", "resize 100 virtio0 3G"] {
        ok(node, &format!("qm {line}")).await;
    }
    let linked = Disk::of(node, "100", "virtio0").await;
    assert!(linked.info()["backing-filename"].is_string());
    linked.fill(3071, 2);
    for line in [
        "snapshot 100 large",
        "clone 100 101 --snapname small --format raw",
        "rollback 100 small --start",
        "clone 100 102 --snapname large",
    ] {
        ok(node, &format!("qm {line}")).await;
    }
    for (vmid, mib, last) in [("100", 8, 0), ("101", 8, 0), ("102", 3072, 2)] {
        let disk = Disk::of(node, vmid, "virtio0").await;
        assert_eq!(disk.info()["virtual-size"], u64::from(mib) << 20, "VM {vmid}");
        disk.assert_filled(1, 1);
        disk.assert_filled(2, 0);
        disk.assert_filled(mib - 1, last);
    }

    // A size without a unit is in bytes.
    ok(node, "qm resize 101 virtio0 +10").await;
    ok(node, "qm start 101").await;
    assert_eq!(Disk::of(node, "101", "virtio0").await.info()["virtual-size"], (8 << 20) + 4096);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ha_vm_stays_locked_after_half_a_rollback_and_resumes_after_a_whole_one() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    let new = "nas:0.007,format=qcow2";
    ok(node, &format!("qm create 100 {SMALL} --virtio0 {new} --virtio1 {new}")).await;
    let disks = [Disk::of(node, "100", "virtio0").await, Disk::of(node, "100", "virtio1").await];
    let monitor =
        async |line: &str| qmp(node, "100", "human-monitor-command", json!({ "command-line": line })).await;
    disks.iter().for_each(|disk| disk.fill(1, 1));
    let hook = fixture.path("nas/snippets/hook");
    fs::create_dir_all(hook.parent().unwrap()).unwrap();
    let tar = fixture.path("tar");
    fs::write(&hook, format!("#!/bin/sh\n{} --version \"$2\" >/dev/null\n", tar.display())).unwrap();
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).unwrap();
    ok(node, "pvesm set nas --content images,snippets").await;
    ok(node, "qm set 100 --hookscript nas:snippets/hook").await;
    // Only this start writes the marker into the guest's memory.
    let marker = "-device loader,addr=0x500000,data=0x5eed1234,data-len=4";
    guest_tests::done(node, &["set", "100", "--args", marker]).await;
    ok(node, "qm start 100").await;
    let path = "nodes/hp1/qemu-server/100.conf";
    let config = ok(node, &format!("pvecm cfg get {path}")).await;
    cluster_tests::cli::put(node, path, &config.replace(&format!("args: {marker}\n"), "")).await;
    ok(node, "qm snapshot 100 live --vmstate 1").await;
    let has_marker = async || monitor("xp /1wx 0x500000").await.to_string().contains("0x5eed1234");
    // QEMU has started, but has not loaded the memory.
    assert!(
        !fixture.interrupt(node, "qm rollback 100 live", ("tar", "post-start"), crash_guestd(node)).await.ok
    );
    until_logged(node, "the interrupted rollback to 'live' was completed").await;
    assert_eq!([setting(node, "100", "lock").await, status(node, "100").await], ["", "running"]);
    assert!(has_marker().await);
    ok(node, "qm stop 100").await;
    disks.iter().for_each(|disk| disk.fill(1, 2));

    ok(node, "ha-manager add vm:100 --state stopped").await;
    let rejected = attempt(node, "qm rollback 100 live").await;
    assert_failed(&rejected, "HA_MANAGED");
    assert_failed(&rejected, "ha-manager set 100 --state started");
    disks.iter().for_each(|disk| disk.assert_filled(1, 2));
    ok(node, "ha-manager set vm:100 --state started").await;
    status_is(node, "100", "running").await;
    assert!(!has_marker().await);

    fixture.break_rollback(node, "qm rollback 100 live").await;
    assert_eq!([setting(node, "100", "lock").await, status(node, "100").await], ["rollback", "stopped"]);
    fs::remove_file(fixture.path("fail-qemu-img")).unwrap();
    for _ in ["locked", "running"] {
        ok(node, "qm rollback 100 live").await;
        assert_eq!([setting(node, "100", "lock").await, status(node, "100").await], ["", "running"]);
        assert!(has_marker().await);
        disks.iter().for_each(|disk| disk.assert_filled(1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_rollback_is_completed_when_its_storage_returns_late() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let (node, new) = (fixture.lab.node(1), "nas:0.007,format=qcow2");
    ok(node, &format!("qm create 100 {SMALL} --virtio0 {new} --virtio1 {new}")).await;
    let disks = [Disk::of(node, "100", "virtio0").await, Disk::of(node, "100", "virtio1").await];
    disks.iter().for_each(|disk| disk.fill(1, 1));
    ok(node, "qm snapshot 100 before").await;
    disks.iter().for_each(|disk| disk.fill(1, 2));

    fixture.break_rollback(node, "qm rollback 100 before").await;
    ok(node, "pvesm set nas --is_mountpoint 1").await;
    // Longer than ten attempts take.
    tokio::time::sleep(std::time::Duration::from_secs(24)).await;
    assert_eq!(setting(node, "100", "lock").await, "rollback");
    fs::remove_file(fixture.path("fail-qemu-img")).unwrap();
    ok(node, "pvesm set nas --is_mountpoint 0").await;

    until_unlocked(node, "qm config 100").await;
    disks.iter().for_each(|disk| disk.assert_filled(1, 1));
}
