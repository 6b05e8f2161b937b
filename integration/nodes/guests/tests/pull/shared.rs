//! A volume stays in place only if both hosts see the same one, whatever the settings of their storages say.

use std::{fs, net::Ipv4Addr};

use ceph_fixture::Ceph;
use cluster_tests::cli;
use guest_tests::{done, has_qemu, qm_line, setting};
use test_support::sshd;

use super::{STORAGES, Sides, file};

const DISK: &str = "nas/images/100/vm-100-disk-0.raw";
const OBSTACLE: &str = "here does not have the source's";

/// A stopped VM with one disk on `nas`, which is an ordinary directory here.
async fn sides_with_separate_directories() -> Sides {
    let sides = Sides::up().await;
    qm_line(sides.source(), "create 100 --kvm 0 --scsi0 nas:0.001").await;
    fs::write(file(sides.source(), DISK), vec![7; 1 << 20]).unwrap();
    fs::remove_file(file(sides.here(), "nas")).unwrap();
    fs::create_dir_all(file(sides.here(), DISK).parent().unwrap()).unwrap();
    sides
}

#[tokio::test]
async fn a_stale_file_of_the_same_name_is_not_taken_for_the_disk() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = sides_with_separate_directories().await;
    let (here, stale) = (sides.here(), vec![1; 1 << 20]);
    fs::write(file(here, DISK), &stale).unwrap();

    let error = sides.rejected("100", "PULL_BLOCKED").await;
    assert!(error.contains(OBSTACLE) && error.contains("--storage"), "{error}");
    sides.pull("100 --storage local").await;

    assert!(setting(here, "100", "scsi0").await.starts_with("local:100/vm-100-disk-0.raw"));
    let copy = fs::read(file(here, "var/lib/vz/images/100/vm-100-disk-0.raw")).unwrap();
    assert!(copy == fs::read(file(sides.source(), DISK)).unwrap(), "the copy differs");
    assert!(fs::read(file(here, DISK)).unwrap() == stale, "the stale file has changed");
}

#[tokio::test]
async fn a_file_that_differs_only_after_the_shutdown_returns_the_guest() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let sides = sides_with_separate_directories().await;
    // Like a replica of the file system, a hard link is indistinguishable until the source's file changes.
    let (theirs, ours) = (file(sides.source(), DISK), file(sides.here(), DISK));
    fs::hard_link(&theirs, ours).unwrap();
    let disk = theirs.display();
    sides.stand_in(
        "qm",
        &format!(r#"if [ "$1" = shutdown ]; then cp {disk} {disk}.new; mv {disk}.new {disk}; fi"#),
    );

    let error = sides.rejected("100", "PULL_BLOCKED").await;

    assert!(error.contains("scsi0: the volume here is not the source's"), "{error}");
    assert!(done(sides.source(), &["config", "100"]).await.contains("scsi0: nas:"));
    assert_eq!(sides.phase("100").await, "paused");
}

#[tokio::test]
#[ignore = "starts two Ceph clusters"]
async fn long_an_rbd_image_stays_in_place_only_in_the_same_ceph_cluster() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let Some(theirs) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let Some(other) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    for ceph in [&theirs, &other] {
        ceph.rbd(&["create", "rbd/vm-100-disk-0", "--size", "1M"]);
    }
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    // As on the nodes of a Ceph cluster, the source's storage does not name the monitors.
    let section = theirs.section("s");
    let monitor = section.lines().find_map(|line| line.strip_prefix("\tmonhost ")).unwrap();
    cli::put(source, "ceph.conf", &format!("[global]\nmon_host = {monitor}\n")).await;
    cli::put(source, "priv/ceph/s.keyring", &theirs.keyring()).await;
    cli::put(source, "storage.cfg", &format!("{STORAGES}\nrbd: s\n\tusername quorate\n")).await;
    cli::put(source, "nodes/hp2/qemu-server/100.conf", "kvm: 0\nscsi0: s:vm-100-disk-0,size=1M\n").await;
    let attach = async |ceph: &Ceph| {
        cli::put(here, "priv/ceph/s.keyring", &ceph.keyring()).await;
        cli::put(here, "storage.cfg", &format!("{STORAGES}\n{}", ceph.section("s"))).await;
    };

    attach(&other).await;
    let error = sides.rejected("100", "PULL_BLOCKED").await;
    assert!(error.contains(OBSTACLE), "{error}");

    attach(&theirs).await;
    assert!(sides.pull("100 --check").await.contains("stays in place"));
    cli::put(source, "storage.cfg", &format!("{STORAGES}\n{section}")).await;
    sides.pull("100").await;
    assert_eq!(setting(here, "100", "scsi0").await, "s:vm-100-disk-0,size=1M");
}
