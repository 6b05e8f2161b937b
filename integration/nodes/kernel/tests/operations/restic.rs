//! A `restic` storage in a directory of the share `nas`, and restores from it to the kernel's types of storage.

use kernel_tests::{
    pools::{thin_pool, zfs_pool},
    sh,
    shares::{CIFS_SECRET, NFS_ROOT, SAMBA_ROOT, cifs_section, nfs_section},
    try_sh,
};

use super::{
    LOCAL, THIN, ZFS, cluster,
    cluster::{Cluster, eventually},
    used_volume_group,
};

/// The disk of VM 100, which the guest itself does not change.
const DISK: &str = "/run/nodes/hp1/var/lib/vz/images/100/vm-100-disk-0.raw";
const MOUNT_POINT: &str = "/run/nodes/hp1/mnt/pve/nas";
const PASSWORD: &str = "--password-file /run/password";

/// Adds the storage `vault`, and backs up a new, running VM 100.
fn back_up(cluster: &Cluster, options: &str) {
    sh("echo correct horse >/run/password");
    cluster.on(1, &format!("pvesm add restic vault --repository /mnt/pve/nas/restic {PASSWORD} {options}"));
    cluster.create_counter(100, "local:0,format=raw");
    sh(&format!("dd if=/dev/urandom of={DISK} bs=1M seek=8 count=2 iflag=fullblock conv=notrunc"));
    cluster.on(1, "qm start 100");
    cluster.on(1, "vzdump 100 --storage vault");
}

/// Replaces the first backup by an increment. `served` is the server's directory, so no cache of the client is involved.
fn increment_prune_and_check(cluster: &Cluster, served: &str) {
    // The first backup's pack then has an unused chunk, so the prune rewrites it.
    cluster.write(1, 100, "scsi0", "8M", 9);
    let log = cluster.on(1, "vzdump 100 --storage vault --prune-backups keep-last=1 2>&1");
    assert!(log.contains("as an increment") && !log.contains("WARN"), "{log}");
    cluster.on(1, "pvesm check vault");
    let repository = sh(&format!("echo {served}/nas/restic/qemu-100-*"));
    assert_eq!(sh(&format!("ls {repository}/snapshots")).lines().count(), 1, "the first backup is pruned");
    assert_eq!(sh(&format!("find {repository}/locks {repository}/tmp -type f")), "");
    sh(&format!(
        "restic --repo {repository} --no-cache --no-lock {PASSWORD} dump latest /scsi0/disk.raw >/run/dump
         cmp /run/dump {DISK}"
    ));
}

/// Restores the only backup once to each storage, and compares the file or device at its path with the original.
fn restore(cluster: &Cluster, targets: &[(&str, &str)]) {
    cluster.on(1, "qm stop 100");
    let backups = cluster.list(1, "vault", "backup");
    assert_eq!(backups.len(), 1, "{backups:?}");
    for (vmid, (storage, path)) in (101..).zip(targets) {
        cluster.on(1, &format!("qmrestore {} {vmid} --storage {storage}", backups[0]));
        // A larger volume counts as equal only if its rest is zeroes.
        sh(&format!("qemu-img compare -f raw -F raw {DISK} {path}"));
    }
}

fn assert_nothing_is_written_below_the_mount(cluster: &Cluster) {
    let assert_fails = |command: &str, cause: &str| {
        let error = cluster.try_on(1, command).expect_err("the share is not mounted");
        assert!(error.contains(cause), "{command}: {error}");
        assert_eq!(sh(&format!("ls -A {MOUNT_POINT}")), "", "{command}");
    };
    cluster.on(1, "pvesm set nas --disable 1");
    eventually("the share is unmounted", || try_sh(&format!("umount {MOUNT_POINT}")));
    // The node has never seen this directory on its mount.
    assert_fails(&format!("pvesm add restic new --repository /mnt/pve/nas/new {PASSWORD}"), "is on a share");
    // From here on, it is like a mount of the administrator's.
    cluster.on(1, "pvesm remove nas");
    assert_fails("vzdump 100 --storage vault", "is not mounted");
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_backups_on_nfs_are_pruned_checked_and_restored_to_nfs_lvm_and_lvmthin() {
    let cluster = cluster(1);
    used_volume_group("thick");
    thin_pool("pve", 256);
    let devices = format!("lvm: lvm\n\tvgname thick\n\nlvmthin: thin\n{THIN}");
    cluster.put("storage.cfg", &format!("{LOCAL}{devices}\n{}", nfs_section("nas")));
    back_up(&cluster, "");
    increment_prune_and_check(&cluster, NFS_ROOT);
    let file = format!("{NFS_ROOT}/nas/images/101/vm-101-disk-0.raw");
    restore(
        &cluster,
        &[("nas", file.as_str()), ("lvm", "/dev/thick/vm-102-disk-0"), ("thin", "/dev/pve/vm-103-disk-0")],
    );
    assert_nothing_is_written_below_the_mount(&cluster);
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_backups_on_cifs_are_pruned_checked_and_restored_to_cifs() {
    let cluster = cluster(1);
    cluster.put("priv/storage/nas.pw", CIFS_SECRET);
    cluster.put("storage.cfg", &format!("{LOCAL}{}", cifs_section("nas")));
    // This mounts the share.
    assert_eq!(cluster.list(1, "nas", "images"), [""; 0]);
    back_up(&cluster, "--shared 1 --is_mountpoint /mnt/pve/nas");
    increment_prune_and_check(&cluster, SAMBA_ROOT);
    let file = format!("{SAMBA_ROOT}/nas/images/101/vm-101-disk-0.raw");
    restore(&cluster, &[("nas", file.as_str())]);
    assert_nothing_is_written_below_the_mount(&cluster);
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_backup_on_nfs_is_restored_to_zfs() {
    let cluster = cluster(1);
    zfs_pool("tank", 512);
    cluster.put("storage.cfg", &format!("{LOCAL}zfspool: zfs\n{ZFS}\n{}", nfs_section("nas")));
    back_up(&cluster, "");
    restore(&cluster, &[("zfs", "/dev/zvol/tank/data/vm-101-disk-0")]);
}
