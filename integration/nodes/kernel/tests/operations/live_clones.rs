//! Clones of a container that writes to its loop device while that is copied to the kernel's types of storage.

use std::fs;

use kernel_tests::{pools::zfs_pool, sh, shares::nfs_section};

use super::{
    LOCAL, ZFS, cluster,
    cluster::{Cluster, eventually},
    table::CREATE_TEMPLATE,
    used_volume_group,
};

/// Exists from the end of the image's first copy until the test removes it.
const COPIED: &str = "/run/copied";
/// Stands in front of `cp` and `dd`, and holds back the end of each whole copy of the container's image.
const HOLD: &str = r#"#!/bin/sh -e
"/usr/bin/${0##*/}" "$@"
case "$*" in *vm-200-disk-0.raw*) : >/run/copied ;; *) exit ;; esac
while [ -e /run/copied ]; do sleep 0.2; done
"#;
/// Appends one number after another, also during the last passes and up to the freeze.
const WRITER: &str = "n=0; while n=$((n + 1)); do echo $n >>/log; usleep 200000; done >/dev/null 2>&1 &";
/// Replaces data that has been copied by other data and by zeroes, and leaves a new file in the page cache.
const CHANGE: &str = "dd if=/dev/urandom of=/big bs=4k seek=7 count=30 conv=notrunc,fsync status=none
    dd if=/dev/zero of=/big bs=4k seek=100 count=100 conv=notrunc,fsync status=none
    rm -f /new; head -c 99999 /dev/urandom >/new";
const SUMS: &str = "md5sum /big /new";

fn assert_clones_have_the_writes(cluster: &Cluster, storages: &[&str]) {
    let pct = |arguments: &str| cluster.on(1, &format!("pct {arguments}"));
    let shell = |vmid: u32, script: &str| pct(&format!("exec {vmid} -- /bin/sh -ec '{script}'"));
    cluster.on(1, CREATE_TEMPLATE);
    pct("create 200 local:vztmpl/idle.tar --rootfs local:0.016 --start");
    shell(
        200,
        &format!("/bin/busybox --install -s /bin; head -c 2000000 /dev/urandom >/big; sync /big; {WRITER}"),
    );
    fs::write("/run/hold", HOLD).expect("/run is writable");
    sh("chmod +x /run/hold; ln -s /run/hold /usr/sbin/cp; ln -s /run/hold /usr/sbin/dd");

    for (vmid, storage) in (201..).zip(storages) {
        let changed = std::thread::scope(|scope| {
            scope.spawn(|| pct(&format!("clone 200 {vmid} --storage {storage}")));
            eventually("the image is copied", || fs::metadata(COPIED).map_err(|error| error.to_string()));
            // This would block if the container were frozen for the whole copy.
            let changed = shell(200, &format!("{CHANGE}; {SUMS}; wc -l </log"));
            fs::remove_file(COPIED).expect("it exists");
            changed
        });
        let (sums, lines) = changed.rsplit_once('\n').expect("the count follows the sums");
        assert!(cluster.on(1, &format!("pct config {vmid}")).contains(&format!("rootfs: {storage}:")));
        pct(&format!("start {vmid}"));
        let check_log = format!("n=$(wc -l </log); [ $n -ge {lines} ]; [ $n -gt 0 ]; seq $n | cmp - /log");
        assert_eq!(shell(vmid, &format!("{check_log}; {SUMS}")), sums, "{storage}");
    }
    let log = fs::read_to_string("/run/nodes/hp1/var/log/quorate/guestd.log").expect("guestd has a log");
    assert!(!log.contains("cannot track the writes"), "{log}");
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_container_writes_during_its_clones_to_nfs_and_lvm() {
    let cluster = cluster(1);
    used_volume_group("thick");
    let lvm = "lvm: lvm\n\tvgname thick\n\tcontent rootdir\n";
    cluster.put("storage.cfg", &format!("{LOCAL}{lvm}\n{}", nfs_section("nas")));
    assert_clones_have_the_writes(&cluster, &["nas", "lvm"]);
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_container_writes_during_its_clone_to_zfs() {
    let cluster = cluster(1);
    zfs_pool("tank", 512);
    cluster.put("storage.cfg", &format!("{LOCAL}zfspool: zfs\n{ZFS}"));
    assert_clones_have_the_writes(&cluster, &["zfs"]);
}
