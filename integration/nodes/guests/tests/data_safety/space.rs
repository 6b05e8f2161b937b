//! Storages that are nearly full, or that lose writes because they are overcommitted.

use std::{
    fs,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::wait;
use guest_tests::{
    containers::{SYSTEM, has_lxc, install_system, sh},
    has_qemu, pid, qm, status,
};
use nix::{
    fcntl::posix_fallocate,
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::statvfs::statvfs,
};
use playground::Node;

use super::{Disk, Fixture, SMALL, SmallDisk, assert_failed, attempt, ok, until};

/// A file system that claims `size`, on a device that is a sparse file. Writes succeed, and then fail to reach a full device.
struct ThinDisk(PathBuf);

impl ThinDisk {
    fn mount(image: PathBuf, path: PathBuf, size: &str) -> Self {
        let script =
            r#"mkfs.ext4 -q -O ^has_journal -m 0 -N 64 "$0" "$2" && mount -o loop,errors=continue "$0" "$1""#;
        let output =
            Command::new("sh").args(["-c", script]).arg(image).arg(&path).arg(size).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        Self(path)
    }
}

/// Fills the file system of `directory` until this many MiB are free.
fn leave_free(directory: &Path, mib: u64) {
    let ballast = fs::File::create(directory.join("ballast")).unwrap();
    posix_fallocate(&ballast, 0, (free_bytes(directory) - (mib << 20)).try_into().unwrap()).unwrap();
}

fn free_bytes(directory: &Path) -> u64 {
    let status = statvfs(directory).unwrap();
    status.blocks_available() * status.fragment_size()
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

    // Without `min-free`, a file of known size may take nearly everything.
    ok(target, &format!("qm create 101 {SMALL} --virtio0 nas:0.003,format=qcow2 --start")).await;
    let image = fixture.path("big.iso");
    fs::write(&image, vec![1; 38 << 20]).unwrap();
    let upload = format!("pvesm upload nas {} --content iso", image.display());
    ok(target, &upload).await;
    ok(target, "pvesm free nas:iso/big.iso").await;
    ok(target, "pvesm set nas --min-free 4").await;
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
    assert_failed(&attempt(target, "qm delsnapshot 101 cold").await, "free 1 MiB and retry");
    assert!(ok(target, "qm listsnapshot 101").await.contains("cold"));
    assert!(!ok(target, "qm config 101").await.contains("lock"));
    // As if the storage had filled up after that check: the directory has room, and the image has none.
    let (folder, name) = (fixture.path("nas/images/101"), "vm-101-disk-0.qcow2");
    let open = fs::File::open(folder.join(name)).unwrap();
    let cover = SmallDisk::mount(folder.clone());
    fs::write(folder.join(name), "").unwrap();
    let link = format!("/proc/self/fd/{}", open.as_raw_fd());
    mount(Some(link.as_str()), &folder.join(name), None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    assert_failed(&attempt(target, "qm delsnapshot 101 cold").await, "No space left");
    drop((cover, open));
    fs::remove_file(fixture.path("nas/ballast")).unwrap();
    wait::until("the deletion is completed", async || {
        let list = ok(target, "qm listsnapshot 101").await;
        (!list.contains("cold")).then_some(()).ok_or(list)
    })
    .await;
    ok(target, "qm snapshot 101 cold").await;
    ok(target, "qm delsnapshot 101 cold").await;
    let snapshots = Disk::of(target, "101", "virtio0").await.info()["snapshots"].take();
    assert!(snapshots[0]["name"] == "kept" && snapshots[1].is_null(), "{snapshots}");
    let log = ok(target, "pvecm log").await;
    assert!(log.contains("snapshot 'cold' stays allocated") && log.contains("check -r leaks"), "{log}");
    ok(target, "qm stop 101").await;
    let disk = Disk::of(target, "101", "virtio0").await;
    disk.tool("qemu-img", &["check", "-r", "leaks"]);
    disk.assert_filled(0, 2);

    // A move finds out only when it flushes its copy.
    ok(source, "pct stop 200").await;
    let lost = ["STORAGE_FULL", "No space left", "Input/output error"];
    let pool = fixture.path("pool");
    fs::create_dir(&pool).unwrap();
    for line in ["qm move-disk 100 virtio0 other --delete", "pct move-volume 200 rootfs other --delete"] {
        let _pool = SmallDisk::mount(pool.clone());
        let _thin = ThinDisk::mount(pool.join("image"), fixture.path("other"), "256M");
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

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_completes_if_it_fits_and_otherwise_leaves_space_to_the_guests() {
    if !has_qemu() {
        return;
    }
    if !nix::unistd::geteuid().is_root() {
        return test_support::skip::not_tested("a loop device is mounted as root");
    }
    let fixture = Fixture::new(1).await;
    let (node, nas) = (fixture.lab.node(1), fixture.path("nas"));
    // A cancellation would kill only the wrapper.
    fs::remove_file(fixture.path("qemu-img")).unwrap();
    let _large = ThinDisk::mount(fixture.path("image"), nas.clone(), "4G");
    ok(node, "pvesm set nas --shared 0").await;
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.125")).await;
    let source = Disk::of(node, "100", "virtio0").await;
    source.tool("qemu-io", &["-f", "raw", "-t", "unsafe", "-c", "write -P 1 0 128M"]);
    ok(node, &format!("qm create 101 {SMALL} --virtio0 nas:0.003 --start")).await;
    fs::create_dir(nas.join("backups")).unwrap();
    ok(node, "pvesm add dir backups --path /nas/backups --content backup").await;
    let backup = "vzdump 100 --compress 0 --storage backups";

    leave_free(&nas, 100);
    // The storage's configured path is a symbolic link, so only the device shows that this directory is on it.
    let dump = format!("vzdump 100 --compress 0 --dumpdir {}", nas.display());
    let clone = "qm clone 100 102 --full --storage nas";
    for line in ["qm move-disk 100 virtio0 nas --delete", clone, &dump, backup] {
        let mut least = u64::MAX;
        let measure = async {
            loop {
                least = least.min(free_bytes(&nas));
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let line = format!("{line} --bwlimit 65536");
        let output = tokio::select! {
            output = attempt(node, &line) => output,
            () = measure => unreachable!(),
        };
        assert_failed(&output, "no space for the running guests");
        assert!((4 << 20..80 << 20).contains(&least), "{line} left {least} bytes");
        until("the copy is deleted", || free_bytes(&nas) > 99 << 20).await;
    }

    // One backup fits only when compressed, and the other ends within the margin.
    ok(node, "vzdump 100 --compress zstd --storage backups").await;
    leave_free(&nas, 150);
    ok(node, &format!("{backup} --bwlimit 131072")).await;
    assert!(free_bytes(&nas) < 23 << 20);
    fs::remove_dir_all(nas.join("backups/dump")).unwrap();

    leave_free(&nas, 136);
    ok(node, "qm move-disk 100 virtio0 nas --delete --bwlimit 131072").await;
    assert!(free_bytes(&nas) < 9 << 20);
    Disk::of(node, "100", "virtio0").await.tool("qemu-io", &["-r", "-f", "raw", "-c", "read -P 1 0 128M"]);
    let write = qm(node, &["monitor", "101", r#"qemu-io -d virtio0/virtio-backend "write -P 2 0 1M""#]).await;
    assert!(write.ok, "{write:?}");
    assert_eq!(status(node, "101").await, "running");
    Disk::of(node, "101", "virtio0").await.assert_filled(0, 2);
}
