//! Rollbacks, backups and restores of containers.

use std::fs;

use guest_tests::containers::{SYSTEM, has_lxc, install_system, sh};
use playground::Node;

use super::{Fixture, SmallDisk, archive, assert_failed, attempt, crash_guestd, ok, until_unlocked};

async fn create(node: &Node, volumes: &str) {
    install_system(node);
    ok(node, &format!("pct create 100 {SYSTEM} --unprivileged 0 --memory 128 {volumes}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_keeps_a_volume_that_was_attached_after_the_snapshot() {
    if !has_lxc() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    create(node, "--rootfs local:0.016 --mp0 local:0.016,mp=/data").await;
    for line in ["snapshot 100 before", "set 100 --mp0 nas:0.016,mp=/data", "start 100"] {
        ok(node, &format!("pct {line}")).await;
    }
    sh(node, "100", "echo only-copy >/data/file").await;
    ok(node, "pct rollback 100 before").await;
    let config = ok(node, "pct config 100").await;
    assert!(config.contains("unused1: nas:100/vm-100-disk-0.raw") && !config.contains("unused2"), "{config}");
    ok(node, "pct set 100 --mp1 nas:100/vm-100-disk-0.raw,mp=/kept").await;
    ok(node, "pct start 100").await;
    assert_eq!(sh(node, "100", "test ! -e /data/file; cat /kept/file").await, "only-copy\n");
    ok(node, "pct stop 100").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_on_a_half_full_storage_is_backed_up_and_restored_with_its_bind_mount() {
    if !has_lxc() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let (node, media) = (fixture.lab.node(1), fixture.path("media"));
    let _disk = SmallDisk::mount(fixture.path("nas"));
    fs::create_dir(&media).unwrap();
    create(node, &format!("--rootfs nas:0.036 --mp0 {},mp=/media --start", media.display())).await;
    let sum = sh(node, "100", "head -c 21000000 /dev/urandom >/file; sync; md5sum /file").await;
    assert_failed(&attempt(node, "vzdump 100 --storage nas").await, "--mode stop");
    ok(node, "vzdump 100 --storage other").await;

    assert!(!fixture.interrupt(node, "vzdump 100 --mode stop", ("tar", ""), crash_guestd(node)).await.ok);
    until_unlocked(node, "pct config 100").await;
    assert_eq!(sh(node, "100", "md5sum /file; rm /file").await, sum);

    ok(node, "pct stop 100").await;
    ok(node, &format!("pct restore 100 {} --force --storage local --start", archive(node, "other").await))
        .await;
    assert_eq!(sh(node, "100", "md5sum /file; echo new >/media/upload").await, sum);
    assert_eq!(fs::read_to_string(media.join("upload")).unwrap(), "new\n");
    ok(node, "pct stop 100").await;

    let backup = archive(node, "other").await;
    ok(node, &format!("pct restore 101 {backup} --trust-archive --storage local")).await;
    let config = ok(node, "pct config 101").await;
    assert!(config.contains(&format!("mp0: {},mp=/media", media.display())), "{config}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_whose_writes_are_lost_keeps_the_old_volumes_and_an_archive_has_a_volume_in_var_tmp() {
    if !has_lxc() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let (node, _small) = (fixture.lab.node(1), SmallDisk::mount(fixture.path("nas")));
    create(node, "--rootfs local:0.064 --mp0 local:0.016,mp=/var/tmp/data,backup=1 --start").await;
    sh(node, "100", "head -c 45000000 /dev/urandom >/file; echo kept >/var/tmp/data/file; sync").await;
    let check = "md5sum /file /var/tmp/data/file";
    let sums = sh(node, "100", check).await;
    ok(node, "pct stop 100").await;
    ok(node, "vzdump 100 --storage other").await;
    let (before, archive) = (ok(node, "pct config 100").await, archive(node, "other").await);
    // No guest can run there, so the restore may use all of it.
    ok(node, "pvesm set nas --shared 0").await;

    let restored = attempt(node, &format!("pct restore 100 {archive} --force --storage nas")).await;

    let causes = ["cannot write it", "Input/output error", "Read-only file system"];
    assert!(!restored.ok && causes.iter().any(|cause| restored.err.contains(cause)), "{restored:?}");
    assert_eq!(ok(node, "pct config 100").await, before);
    for line in ["start 100".to_owned(), format!("restore 100 {archive} --force --storage local --start")] {
        ok(node, &format!("pct {line}")).await;
        assert_eq!(sh(node, "100", check).await, sums);
        ok(node, "pct stop 100").await;
    }
}
