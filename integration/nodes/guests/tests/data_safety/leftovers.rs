//! Volumes that no configuration names, and what new guests and disks inherit from earlier ones.

use std::{fs, os::unix::fs::symlink};

use cluster_tests::cli;
use guest_tests::{has_qemu, setting};

use super::{Disk, Fixture, SMALL, archive, assert_failed, attempt, ok, until_logged};

const COPY: (&str, &str) = ("qemu-img", "convert");

/// Waits for a line of doctor, whose scan can time out on a loaded host. Returns the whole report.
async fn doctor_reports(node: &playground::Node, text: &str) -> String {
    cluster_tests::wait::until(text, async || {
        let report = attempt(node, "pvecm doctor").await.out;
        if report.contains(text) { Ok(report) } else { Err(report) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rescan_finds_lost_volumes_and_leaves_all_others_alone() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(2).await;
    let (node, other) = (fixture.lab.node(1), fixture.lab.node(2));
    ok(node, &format!("qm create 100 {SMALL} --scsi0 nas:0.003 --scsi1 nas:0.003 --scsi2 nas:0.003")).await;
    let (lost, by_path) = (Disk::of(node, "100", "scsi1").await, Disk::of(node, "100", "scsi2").await);
    lost.fill(1, 1);
    ok(node, &format!("qm set 100 --delete scsi1 --scsi2 {}", by_path.path)).await;
    ok(node, "qm set 100 --delete unused0,unused1").await;
    let grown = fs::File::options().write(true).open(Disk::of(node, "100", "scsi0").await.path).unwrap();
    grown.set_len(8 << 20).unwrap();
    ok(node, "pvecm cfg mkdir -p nodes/hp1/lxc").await;
    cli::put(node, "nodes/hp1/lxc/101.conf", "memory: 32\n").await;
    cli::put(node, "priv/quorate/jobs/created/101.json", r#"{"format_version":1,"time":17,"millis":0}"#)
        .await;
    for vmid in [101, 102] {
        ok(node, &format!("pvesm alloc other {vmid} vm-{vmid}-disk-0.raw 1M")).await;
    }
    symlink(fixture.path("nas"), node.root().as_path().join("same")).unwrap();
    ok(node, "pvesm add dir same --path /same --nodes hp1 --content images").await;

    let strays = "names nas:100/vm-100-disk-1.raw, other:101/vm-101-disk-0.raw, other:102/vm-102-disk-0.raw;";
    assert_eq!(doctor_reports(other, strays).await.matches("vm-102").count(), 1);
    let before = ok(node, "qm config 100").await;
    assert!(ok(node, "qm disk rescan --dryrun").await.contains("would add nas:100/vm-100-disk-1.raw"));
    assert!(ok(node, "pct rescan").await.contains("guest 101: added other:101/vm-101-disk-0.raw as unused0"));
    assert_eq!(ok(node, "qm config 100").await, before);
    assert_failed(&attempt(node, "qm rescan --vmid 102").await, "GUEST_UNKNOWN");
    assert_eq!(
        ok(other, "qm rescan --vmid 100").await,
        "guest 100: set the size of scsi0 to 8M\nguest 100: added nas:100/vm-100-disk-1.raw as unused0\n"
    );
    Disk::of(node, "100", "unused0").await.assert_filled(1, 1);
    assert_eq!(
        ok(node, "qm rescan").await,
        "other:102/vm-102-disk-0.raw: no configuration names it; if it belongs to the present guest 102, root can attach it \
         with 'qm set 102 --unusedN other:102/vm-102-disk-0.raw' ('pct set' for a container)\n"
    );

    let rescan_and_fail = async {
        assert!(ok(node, "qm rescan").await.contains("guest 100: skipped"));
        assert!(!doctor_reports(other, "vm-102").await.contains("vm-100"));
        fs::rename(fixture.path("other"), fixture.path("away")).unwrap();
    };
    assert!(!fixture.interrupt(node, "qm disk move 100 scsi0 other", COPY, rescan_and_fail).await.ok);
    until_logged(node, "is pending").await;
    doctor_reports(other, "[DELETION_PENDING]: node hp1: it has yet to delete other:100/vm-100-disk-0.raw")
        .await;
    assert_eq!(setting(node, "100", "unused1").await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_disk_does_not_take_over_the_boot_and_a_resize_keeps_a_pending_disk() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    let assert_boots = async |key: &str| {
        let line = ok(node, "qm showcmd 100 --pretty").await;
        assert!(
            line.lines().any(|one| one.contains("bootindex=100") && one.contains(&format!("id={key}"))),
            "{line}"
        );
    };
    ok(node, &format!("qm create 100 {SMALL} --hotplug 0 --virtio0 local:0.003")).await;
    let system = Disk::of(node, "100", "virtio0").await;
    assert!(attempt(node, "qm set 100 --scsi1 local:0.003").await.err.contains("still boots from virtio0"));
    assert_boots("virtio0").await;
    ok(node, "qm set 100 --delete virtio0").await;
    assert_boots("scsi1").await;
    let attached = attempt(node, &format!("qm set 100 --scsi0 {}", system.volume)).await;
    assert!(attached.err.contains("now boots from scsi0 instead of scsi1"), "{attached:?}");
    assert_boots("scsi0").await;

    for line in ["start 100", "set 100 --scsi1 nas:0.003", "resize 100 scsi1 8M", "stop 100", "start 100"] {
        ok(node, &format!("qm {line}")).await;
    }
    assert_eq!(setting(node, "100", "scsi1").await, "nas:100/vm-100-disk-0.raw,size=4M");
    assert_eq!(Disk::of(node, "100", "unused0").await.info()["virtual-size"], 8 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vmid_with_backups_or_an_exclusion_is_not_reused_unnoticed() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    cli::put(node, "jobs.cfg", "vzdump: nightly\n\tschedule 03:00\n\tenabled 0\n\tall 1\n\texclude 100\n")
        .await;
    assert!(ok(node, "pvesh get /cluster/nextid").await.contains("101"));
    let create = format!("qm create {SMALL} --virtio0 local:0.003");
    assert_eq!(ok(node, &create).await, "101\n");
    ok(node, "vzdump 101 --storage nas").await;
    ok(node, "qm destroy 101").await;
    assert_eq!(ok(node, &create).await, "102\n");
    let created = attempt(node, &format!("qm create 100 {SMALL}")).await;
    assert!(created.ok && created.err.contains("job 'nightly' excludes VMID 100"), "{created:?}");
    assert!(ok(node, "qm clone 102 101").await.contains("'nas' has backups of an earlier guest 101"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_restored_from_another_guests_archive_does_not_prune_those_of_its_vmid() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    // The restored VM is the older one, so its archived creation time would protect nothing.
    for (vmid, storage) in [(100, "other"), (101, "nas")] {
        ok(node, &format!("qm create {vmid} {SMALL} --virtio0 local:0.003")).await;
        ok(node, &format!("vzdump {vmid} --storage {storage}")).await;
    }
    let earlier = archive(node, "nas").await;
    ok(node, "qm destroy 101").await;
    ok(node, &format!("qmrestore {} 101", archive(node, "other").await)).await;
    ok(node, "vzdump 101 --storage nas --prune-backups keep-last=1").await;
    let list = ok(node, "pvesm list nas --content backup").await;
    assert!(list.contains(&earlier) && list.matches(":backup/").count() == 2, "{list}");
}
