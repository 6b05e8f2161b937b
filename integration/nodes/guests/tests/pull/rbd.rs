//! An RBD image that only the source can reach is copied while its VM runs.

use std::{fs, net::Ipv4Addr};

use ceph_fixture::Ceph;
use cluster_tests::cli;
use guest_tests::{containers, has_qemu, qm_line, setting, status};
use test_support::sshd;

use super::{FORCE, STORAGES, Sides, file, has_process, payload};

const IMAGE: &str = "rbd/vm-100-disk-0";

#[tokio::test]
#[ignore = "starts a Ceph cluster"]
async fn long_the_copy_of_an_rbd_image_has_the_writes_that_follow_the_first_pass() {
    if !has_qemu() || !sshd::is_possible() {
        return;
    }
    let Some(ceph) = Ceph::start(Ipv4Addr::LOCALHOST) else { return };
    let sides = Sides::up().await;
    let (here, source) = (sides.here(), sides.source());
    let (imported, exported) = (file(source, "imported.raw"), file(source, "exported.raw"));
    // The second of its two objects is a hole.
    let mut content = payload();
    content.resize(8 << 20, 0);
    fs::write(&imported, &content).unwrap();
    ceph.rbd(&["import", imported.to_str().unwrap(), IMAGE]);
    cli::put(source, "priv/ceph/s.keyring", &ceph.keyring()).await;
    cli::put(source, "storage.cfg", &format!("{STORAGES}\n{}", ceph.section("s"))).await;
    let config = "kvm: 0\nmemory: 16\nscsi1: s:vm-100-disk-0,size=8M\nvga: none\n";
    cli::put(source, "nodes/hp2/qemu-server/100.conf", config).await;
    qm_line(source, "start 100").await;
    // Just before its shutdown, the VM changes data, erases data, and writes into the hole.
    let copy = containers::image(here, "100");
    let script = format!(
        r#"if [ "$1" = shutdown ]; then
            cp {} ~/first-pass
            for command in 'write -P 7 0 64k' 'write -z 1M 1M' 'write -P 8 6M 64k' flush; do
                qm monitor 100 "qemu-io -d scsi1 \"$command\""
            done
        fi"#,
        copy.display()
    );
    sides.stand_in("qm", &script);

    let log = sides.pull(&format!("100 --storage local {FORCE}")).await;

    assert!(fs::read(file(source, "sshd/first-pass")).unwrap() == content, "the first pass differs: {log}");
    for (offset, bytes, value) in [(0, 64 << 10, 7), (1 << 20, 1 << 20, 0), (6 << 20, 64 << 10, 8)] {
        content[offset..offset + bytes].fill(value);
    }
    ceph.rbd(&["export", IMAGE, exported.to_str().unwrap()]);
    assert!(fs::read(exported).unwrap() == content, "the original is not what the VM has written");
    assert!(fs::read(copy).unwrap() == content, "the copy differs from the original: {log}");
    assert!(setting(here, "100", "scsi1").await.starts_with("local:100/vm-100-disk-0.raw"));
    assert_eq!(status(here, "100").await, "running");
    assert!(!has_process(source, "100"));
}
