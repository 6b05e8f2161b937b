//! Storages that are nearly full, or that lose writes because they are overcommitted.

use std::{fs, path::PathBuf, process::Command};

use cluster_tests::wait;
use guest_tests::{
    containers::{SYSTEM, has_lxc, install_system, sh},
    has_qemu, pid, qm, status,
};
use nix::mount::{MntFlags, umount2};
use playground::Node;

use super::{Disk, Fixture, SMALL, SmallDisk, assert_failed, attempt, ok, until};

/// A file system that claims 256 MiB, on a device that is a sparse file. Writes succeed, and then fail to reach a full device.
struct ThinDisk(PathBuf);

impl ThinDisk {
    fn mount(image: PathBuf, path: PathBuf) -> Self {
        let script =
            r#"mkfs.ext4 -q -O ^has_journal -N 64 "$0" 256M && mount -o loop,errors=continue "$0" "$1""#;
        let output = Command::new("sh").args(["-c", script]).arg(image).arg(&path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        Self(path)
    }
}

impl Drop for ThinDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Asserts that a command on guest 100 or 200 fails, and changes neither guest.
async fn assert_rejected(node: &Node, line: &str, causes: &[&str]) {
    let configs = async || [ok(node, "qm config 100").await, ok(node, "pct config 200").await];
    let before = configs().await;
    let output = attempt(node, line).await;
    assert!(!output.ok && causes.iter().any(|cause| output.err.contains(cause)), "{line}: {output:?}");
    assert_eq!(configs().await, before, "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_copy_takes_the_reserve_of_a_storage_or_outlives_lost_writes() {
    if !has_qemu() || !has_lxc() {
        return;
    }
    let fixture = Fixture::new(2).await;
    let (source, target) = (fixture.lab.node(1), fixture.lab.node(2));
    let _small = SmallDisk::mount(fixture.path("nas"));
    ok(source, "pvesm set nas --shared 0 --content images,rootdir,iso").await;
    ok(source, &format!("qm create 100 {SMALL} --virtio0 local:0.023")).await;
    Disk::of(source, "100", "virtio0").await.tool("qemu-io", &["-f", "raw", "-c", "write -P 1 0 24M"]);
    ok(source, "qm start 100").await;
    install_system(source);
    ok(
        source,
        &format!("pct create 200 {SYSTEM} --unprivileged 0 --memory 128 --rootfs local:0.032 --start"),
    )
    .await;
    let sum = sh(source, "200", "head -c 16000000 /dev/urandom >/file; md5sum /file").await;

    // The default reserve is 4 of the 40 MiB, and applies only while the node runs a guest.
    let (image, iso) = (fixture.path("big.iso"), "nas:iso/big.iso");
    fs::write(&image, vec![1; 38 << 20]).unwrap();
    let upload = format!("pvesm upload nas {} --content iso", image.display());
    ok(target, &upload).await;
    ok(target, &format!("pvesm free {iso}")).await;
    ok(target, &format!("qm create 101 {SMALL} --virtio0 nas:0.003,format=qcow2 --start")).await;
    assert_failed(&attempt(target, &upload).await, "node 'hp2' reserves 4 MiB");

    ok(source, "pvesm set nas --min-free 39").await;
    let remedy = "pvesm set nas --min-free";
    let process = pid(source, "100").await;
    let live = "qm migrate 100 hp2 --online --with-local-disks --targetstorage nas";
    assert_rejected(source, &format!("{live} --bwlimit 4096"), &[remedy]).await;
    assert_eq!((pid(source, "100").await, status(source, "100").await.as_str()), (process, "running"));
    assert_rejected(source, "pct migrate 200 hp2 --restart --target-storage nas --bwlimit 4096", &[remedy])
        .await;
    assert_eq!(sh(source, "200", "md5sum /file").await, sum);
    ok(source, "qm stop 100").await;
    assert_rejected(source, "qm migrate 100 hp2 --targetstorage nas --bwlimit 4096", &[remedy]).await;
    until("the copies are deleted", || fs::read_dir(fixture.path("nas/images")).unwrap().count() == 1).await;
    assert_failed(&attempt(target, "qm snapshot 101 warm --vmstate").await, remedy);
    ok(target, "qm snapshot 101 cold").await;
    ok(target, "pvesm set nas --preallocation falloc").await;
    assert_failed(&attempt(target, "qm set 101 --virtio1 nas:0.015").await, remedy);
    ok(target, "pvesm set nas --preallocation off --min-free 0").await;

    // The deletion of a snapshot has to write the list of the others. The guest's write takes the image's free clusters.
    ok(target, "qm snapshot 101 kept").await;
    let write =
        qm(target, &["monitor", "101", r#"qemu-io -d virtio0/virtio-backend "write -P 2 0 1M""#]).await;
    assert!(write.ok, "{write:?}");
    assert!(fs::write(fixture.path("nas/ballast"), vec![1; 40 << 20]).is_err());
    assert_failed(&attempt(target, "qm delsnapshot 101 cold").await, "No space left");
    fs::remove_file(fixture.path("nas/ballast")).unwrap();
    wait::until("the deletion is completed", async || {
        let list = ok(target, "qm listsnapshot 101").await;
        (!list.contains("cold")).then_some(()).ok_or(list)
    })
    .await;
    let snapshots = Disk::of(target, "101", "virtio0").await.info()["snapshots"].take();
    assert!(snapshots[0]["name"] == "kept" && snapshots[1].is_null(), "{snapshots}");
    Disk::of(target, "101", "virtio0").await.assert_filled(0, 2);

    // A move finds out only when it flushes its copy.
    ok(source, "pct stop 200").await;
    let lost = ["STORAGE_FULL", "No space left", "Input/output error"];
    let pool = fixture.path("pool");
    fs::create_dir(&pool).unwrap();
    for line in ["qm move-disk 100 virtio0 other --delete", "pct move-volume 200 rootfs other --delete"] {
        let _pool = SmallDisk::mount(pool.clone());
        let _thin = ThinDisk::mount(pool.join("image"), fixture.path("other"));
        fs::write(pool.join("ballast"), vec![1; 32 << 20]).unwrap();
        assert_rejected(source, line, &lost).await;
    }
    ok(source, "pct start 200").await;
    assert_eq!(sh(source, "200", "md5sum /file").await, sum);
    ok(source, "pct stop 200").await;

    ok(source, "qm start 100").await;
    ok(source, live).await;
    Disk::of(target, "100", "virtio0").await.tool("qemu-io", &["-rU", "-f", "raw", "-c", "read -P 1 0 24M"]);
}
