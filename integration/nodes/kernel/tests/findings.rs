//! The findings of thin pools and of failing block devices appear in time, and clear with their printed remedies.

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_each, sh,
    },
};
use kernel_tests::{
    pools::{lvm, volume_group},
    require_vm,
};

/// Adds the storage, and moves the directory of the disk check to a device that can be suspended.
const SETUP: &str = r#"pvesm add lvmthin thin --vgname pve --thinpool data
    truncate -s 512M state.img; mkfs.ext4 -q -d var/lib/quorate/gatewayd state.img
    dmsetup create state --table "0 1048576 linear $(losetup --find --show state.img) 0"
    mount -t ext4 /dev/mapper/state var/lib/quorate/gatewayd"#;

const ROWS: &[Row<'_>] = &[
    Row {
        id: "STORAGE_NEARLY_FULL",
        reason: "storage 'thin'",
        node: 1,
        fault: "dd if=/dev/zero of=/dev/pve/filler bs=1M count=60 oflag=direct",
        remedy: &[Printed("lvextend")],
    },
    // Each thin device takes a block of metadata. Creating hundreds with LVM would take too long.
    Row {
        id: "THIN_METADATA_NEARLY_FULL",
        reason: "'pve/data'",
        node: 1,
        fault: r#"id=1000
            while [ $((100 * $(dmsetup status pve-data-tpool | cut -d' ' -f5))) -lt 82 ]; do
                for _ in 1 2 3 4 5 6 7 8; do id=$((id + 1)); dmsetup message pve-data-tpool 0 "create_thin $id"; done
            done"#,
        remedy: &[Printed("lvextend")],
    },
    // As behind a hung LVM command.
    Row {
        id: "STORAGE_OFFLINE",
        reason: "has not responded for",
        node: 1,
        fault: "lock=/run/lock/lvm/V_pve
                until exec 3>$lock; flock 3; [ $lock -ef /dev/fd/3 ]; do :; done
                sleep 600 >/dev/null 2>&1 & echo $! >holder",
        remedy: &[Manual("bring it back", "kill $(cat holder)")],
    },
    // Nothing is written to that file system.
    Row {
        id: "DISK_SLOW",
        reason: "fsync takes 4000 ms",
        node: 1,
        fault: "dmsetup suspend --nolockfs state",
        remedy: &[Manual("reduce the disk's load", "dmsetup resume state")],
    },
];

#[tokio::test]
#[ignore = "needs a boot of its own; run-tests --long"]
async fn long_a_filling_thin_pool_and_hung_devices_are_reported_until_they_are_repaired() {
    require_vm();
    volume_group("pve", 1024);
    lvm("modprobe dm_thin_pool; lvcreate --size 64M --poolmetadatasize 4M --thinpool data pve
         lvcreate -V 64M -n filler --thinpool pve/data");
    let lab = Lab::nodes_with(1, [("DM_DISABLE_UDEV".to_owned(), "1".to_owned())].into()).await;
    lab.form().await;
    sh(lab.node(1), SETUP).await;
    run_each(&lab, ROWS).await;
    sh(lab.node(1), "umount --lazy var/lib/quorate/gatewayd").await;
}
