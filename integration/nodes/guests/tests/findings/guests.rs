//! The findings of guests and volumes that the periodic examination must see without `pvecm doctor`.

use std::path::Path;

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_each, run_periodic, sh,
    },
};
use guest_tests::{containers, has_qemu};

use super::VM;

/// Node 2 has the running VM 100, the stopped VMs 101 to 103 and the containers 200 and 201.
const GUESTS: &[Row<'_>] = &[
    Row {
        id: "GUEST_PAUSED",
        reason: "guest 100 has a QEMU process that has not responded",
        node: 2,
        fault: "kill -STOP $(cat run/quorate/guests/100/pid)",
        remedy: &[Printed("qm stop"), Printed("qm start")],
    },
    Row {
        id: "BACKUP_FAILED",
        reason: "for guest 101",
        node: 2,
        fault: "qm set 101 --scsi0 local:0.001; mv var/lib/vz/images/101 lost
                pvesh create /cluster/backup --id daily --schedule $(date -d +5sec +%T) --vmid 101",
        remedy: &[Manual("remove the cause", "mv -T lost var/lib/vz/images/101"), Printed("vzdump")],
    },
    Row {
        id: "GUEST_IO_ERROR",
        reason: "guest 200 has file system errors on rootfs",
        node: 2,
        fault: "pct start 200; device=$(losetup -nO NAME -j var/lib/vz/images/200/vm-200-disk-0.raw)
                echo test >/sys/fs/ext4/${device#/dev/}/trigger_fs_error",
        remedy: &[Printed("pct stop"), Printed("e2fsck"), Printed("pct start")],
    },
    Row {
        id: "VOLUME_UNREFERENCED",
        reason: "vm-105-disk-0",
        node: 3,
        fault: "qm create 105 --kvm 0 --scsi0 local:0.001
                echo 'kvm: 0' | pvecm cfg put nodes/hp3/qemu-server/105.conf",
        remedy: &[Printed("qm rescan")],
    },
    Row {
        id: "VOLUME_MISSING",
        reason: "scsi0 (local:109/vm-109-disk-0.raw)",
        node: 1,
        fault: "qm create 109 --kvm 0 --scsi0 local:0.001; mv var/lib/vz/images/109 lost",
        remedy: &[Manual("bring the volumes back", "mv -T lost var/lib/vz/images/109")],
    },
    Row {
        id: "VOLUME_NOT_ARCHIVED",
        reason: "container 201 lacks mp0",
        node: 2,
        fault: "mkdir -p old/etc/vzdump var/lib/vz/dump
                echo 'mp0: local:201/vm-201-disk-1.raw,mp=/data' >old/etc/vzdump/pct.conf
                tar -C old -cf var/lib/vz/dump/vzdump-lxc-201-2020_01_01-00_00_00.tar ./etc/vzdump/pct.conf
                pct set 201 --mp0 local:0.016,mp=/data",
        remedy: &[Printed("vzdump")],
    },
    Row {
        id: "EFI_TYPE_OBSOLETE",
        reason: "VM 106",
        node: 1,
        fault: "qm create 106 --kvm 0 --bios ovmf --efidisk0 local:1,efitype=4m
                pvecm cfg get nodes/hp1/qemu-server/106.conf | sed s/,efitype=4m// | pvecm cfg put nodes/hp1/qemu-server/106.conf",
        remedy: &[Manual("--efidisk0 STORAGE:1,efitype=4m", "qm set 106 --efidisk0 local:1,efitype=4m")],
    },
];

/// Possible only on a host without KVM.
const NO_KVM: &[Row<'_>] = &[Row {
    id: "KVM_MISSING",
    reason: "VM 110",
    node: 2,
    fault: "qm create 110",
    remedy: &[Manual("set 'kvm: 0'", "qm set 110 --kvm 0")],
}];

/// They follow [`GUESTS`].
const CLUSTER_WIDE: &[Row<'_>] = &[
    Row {
        id: "DELETION_PENDING",
        reason: "vm-102",
        node: 2,
        fault: "mkdir export; ln -s export usb; pvesm add dir usb --path /usb --content images --nodes hp2
                qm set 102 --scsi0 local:0.0625; head -c 64M /dev/urandom >var/lib/vz/images/102/vm-102-disk-0.raw
                qm disk move 102 scsi0 usb --bwlimit 16384 &
                until ls usb/images/102/*; do kill -0 $!; sleep 0.1; done; mv export away; ! wait $!",
        remedy: &[Manual("until the storage allows that", "mv away export")],
    },
    Row {
        id: "FAILOVER_CAPACITY_LOW",
        reason: "fit on no other node",
        node: 2,
        fault: "qm start 103; ha-manager add vm:103
                ha-manager rules add node-affinity only --resources vm:103 --nodes hp2 --strict 1",
        remedy: &[Manual("rules", "ha-manager rules remove only")],
    },
    Row {
        id: "MAINTENANCE_BLOCKED",
        reason: "guest 107",
        node: 3,
        fault: r#"mkdir logs
                qm create 107 --memory 16 --vga none --kvm 0 --args="-chardev file,id=log,path=$PWD/logs/107" --start 1
                rm -r logs; ! pvecm maintenance enable hp3"#,
        remedy: &[Manual("remove the cause", "mkdir logs"), Printed("maintenance enable")],
    },
];

/// Nodes on loopback may not filter, and have no watchdog.
const LAST: &[Row<'_>] = &[
    Row {
        id: "FIREWALL_FAILED",
        reason: "cannot be installed",
        node: 2,
        fault: r"printf '[OPTIONS]\nenable: 1\n' | pvecm cfg put -p firewall/cluster.fw",
        remedy: &[
            Manual("remove the cause", "pvecm cfg rm firewall/cluster.fw"),
            Printed("pve-firewall restart"),
        ],
    },
    Row {
        id: "WATCHDOG_MISSING",
        reason: "ct:201",
        node: 2,
        fault: "pvesm set local --shared 1 --image-locking 0; pct start 201; ha-manager add ct:201",
        remedy: &[Manual("a storage with locks", "pvesm set local --delete image-locking; pct reboot 201")],
    },
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_faults_of_guests_and_volumes_are_reported_until_they_are_repaired() {
    if !has_qemu() || !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(3).await;
    sh(lab.node(2), &format!("for vmid in $(seq 100 103); do qm create $vmid {VM}; done; qm start 100"))
        .await;
    for vmid in ["200", "201"] {
        containers::create(lab.node(2), vmid, &[]).await;
    }
    let no_kvm = if Path::new("/dev/kvm").exists() { &[] } else { NO_KVM };
    run_periodic(&lab, &[GUESTS, no_kvm].concat()).await;
    run_each(&lab, CLUSTER_WIDE).await;
    run_periodic(&lab, LAST).await;
}
