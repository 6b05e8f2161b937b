//! The findings of guests, storages, backups, HA and the firewall: each appears after its fault, and clears with its printed remedy.

mod bridges;
mod cluster;
mod distant;
mod guests;
mod host;

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        appears, apply, clears, examined, run, sh,
    },
    networks, wait,
};
use guest_tests::{containers, has_qemu, qm_line, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::Value;

const VM: &str = "--memory 16 --vga none --kvm 0";
/// A boot disk whose first read fails. The value of `rerror` follows.
const FAULTY_DISK: &str = "-blockdev driver=raw,node-name=drive-faulty,file.driver=blkdebug,file.image.driver=null-co,\
    file.image.read-zeroes=on,file.inject-error.0.event=read_aio,file.inject-error.0.once=on \
    -device virtio-blk-pci,drive=drive-faulty,addr=0x9,bootindex=1,cyls=64,heads=16,secs=63,rerror=";

/// Independent faults. Node 2 has the stopped VMs 100 to 107.
const ROWS: &[Row<'static>] = &[
    Row {
        id: "HA_GUEST_ERROR",
        reason: "vm:104",
        node: 2,
        fault: "qm set 104 --args=-invalid; ha-manager add vm:104 --max_restart 0 --max_relocate 0",
        remedy: &[
            Printed("--state disabled"),
            Manual("remove the cause", "qm set 104 --delete args"),
            Manual(
                "has left the error state",
                "while ha-manager status | grep -q 'vm:104.*error'; do sleep 0.2; done",
            ),
            Printed("--state started"),
        ],
    },
    Row {
        id: "BACKUP_FAILED",
        reason: "for guest 105, it has never succeeded",
        node: 2,
        fault: "qm set 105 --scsi0 local:0.001; mv var/lib/vz/images/105 lost
                pvesh create /cluster/backup --id often --schedule '*:*:0/3' --vmid 105",
        remedy: &[Printed("pvesm jobs"), Manual("remove the cause", "mv -T lost var/lib/vz/images/105")],
    },
    Row {
        id: "BACKUP_JOB_BLOCKED",
        reason: "storage 'usb' does not allow backups",
        node: 2,
        fault: "pvesm add dir usb --path /usb --content backup --nodes hp2
                pvesh create /cluster/backup --id usb --schedule 2199-1-1 --vmid 100 --storage usb
                pvesm set usb --content iso",
        remedy: &[Printed("pvesm set")],
    },
    Row {
        id: "BACKUP_JOB_INCOMPLETE",
        reason: "skips guest 106",
        node: 2,
        fault: "pvesh create /cluster/backup --id gap --schedule 2199-1-1 --vmid 100,106; qm destroy 106",
        remedy: &[Manual("correct its selection", "pvesh set /cluster/backup/gap --vmid 100")],
    },
    Row {
        id: "GUEST_DOWN",
        reason: "guest 100 is not running: QEMU exited unexpectedly",
        node: 2,
        fault: "qm start 100; kill -KILL $(cat run/quorate/guests/100/pid)",
        remedy: &[Printed("qm start")],
    },
    Row {
        id: "GUEST_DOWN",
        reason: "guest 101 is not running",
        node: 2,
        fault: "qm start 101; kill -KILL $(cat run/quorate/guests/101/pid)",
        remedy: &[Printed("qm stop")],
    },
    Row {
        id: "GUEST_PAUSED",
        reason: "guest 102 is paused after a disk I/O error",
        node: 2,
        fault: "qm start 102",
        remedy: &[Printed("qm resume")],
    },
    Row {
        id: "GUEST_IO_ERROR",
        reason: "faulty: read failed: Input/output error",
        node: 2,
        fault: "qm start 103",
        remedy: &[
            Manual("repair the storage", "qm set 103 --delete args"),
            Printed("qm stop"),
            Printed("qm start"),
        ],
    },
    Row {
        id: "STORAGE_NEARLY_FULL",
        reason: "storage 'tight'",
        node: 1,
        fault: "pvesm add dir tight --path /tight --nodes hp1 --min-free 4000000000",
        remedy: &[Manual("'pvesm set tight --min-free MIB'", "pvesm set tight --min-free 1")],
    },
    Row {
        id: "STORAGE_OFFLINE",
        reason: "storage 'nas'",
        node: 1,
        fault: "mkdir export; ln -s export nas; pvesm add dir nas --path /nas --nodes hp1; mv export away",
        remedy: &[Manual("bring it back", "mv away export")],
    },
    Row {
        id: "FIREWALL_STOPPED",
        reason: "nothing is filtered",
        node: 3,
        fault: "pve-firewall stop",
        remedy: &[Printed("pve-firewall start")],
    },
    Row {
        id: "HA_CONFIG_NOT_IN_FORCE",
        reason: "unknown option 'stirct'",
        node: 3,
        fault: r"printf 'node-affinity: a\n\tresources vm:104\n\tnodes hp2\n\tstirct 1\n' | pvecm cfg put -p ha/rules.cfg",
        remedy: &[Manual("remove the entries", "pvecm cfg rm ha/rules.cfg")],
    },
];

/// Waits until doctor has no error and no warning, except for those that the load of the host causes.
async fn is_healthy(node: &Node) {
    wait::until("a healthy cluster", async || {
        let mut found = examined(node).await;
        found.retain(|finding| finding["id"] != "DISK_SLOW");
        if found.is_empty() { Ok(()) } else { Err(Value::from(found)) }
    })
    .await;
}

/// Keeps a daemon down until the result is dropped.
async fn hold_down(node: &Node, daemon: &str) -> impl Drop {
    struct Paused(Pid);
    impl Drop for Paused {
        fn drop(&mut self) {
            let _ = kill(self.0, Signal::SIGCONT);
        }
    }
    let supervisor = Paused(Pid::from_raw(node.pid("quorate-node").expect("the node runs")));
    kill(supervisor.0, Signal::SIGSTOP).expect("our process");
    node.kill(Some(daemon)).await.expect("the daemon runs");
    supervisor
}

#[tokio::test(flavor = "multi_thread")]
async fn each_finding_appears_and_clears_with_its_printed_remedy() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let node = lab.node(2);
    sh(node, &format!("for vmid in $(seq 100 107); do qm create $vmid {VM}; done")).await;
    sh(node, &format!("qm set 102 --args='{FAULTY_DISK}stop'; qm set 103 --args='{FAULTY_DISK}report'"))
        .await;
    // Neither a stop nor a pause on request is a fault.
    sh(node, "qm set 101 --onboot 1; qm start 101; qm stop 101; qm start 107; qm suspend 107").await;
    is_healthy(lab.node(1)).await;

    run(&lab, ROWS).await;

    for vmid in ["100", "102", "103", "104"] {
        status_is(node, vmid, "running").await;
    }
    is_healthy(lab.node(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a failover and several examinations"]
async fn long_guests_that_do_not_return_after_a_power_loss_are_reported() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (observer, node) = (lab.node(1), lab.node(3));
    let script = format!(
        "qm create 100 {VM}; qm create 101 {VM} --scsi0 local:0.001; qm create 102 {VM} --onboot 1 --args=-invalid
         mkdir export; ln -s export nas; pvesm add dir nas --path /nas --content images --nodes hp3
         qm create 103 {VM} --onboot 1 --scsi0 nas:0.001
         ha-manager add vm:100; ha-manager add vm:101 --replica none
         ha-manager rules add node-affinity only --resources vm:100 --nodes hp3 --strict 1"
    );
    sh(node, &script).await;
    status_is(node, "100", "running").await;
    status_is(node, "101", "running").await;

    let had = hold_down(node, "had").await;
    let suspended = appears(observer, "GUEST_SUSPENDED", "guest 100").await;
    drop(had);
    assert!(suspended["way_out"].to_string().contains("its had"), "{suspended}");
    clears(observer, "GUEST_SUSPENDED", "guest 100").await;
    status_is(node, "100", "running").await;
    clears(observer, "HA_GUEST_BLOCKED", "vm:").await;

    node.kill(None).await.expect("the node runs");
    crate::strays::prints(observer, "cfg get ha/manager_status", "no recovery node").await;
    for sid in ["vm:100", "vm:101"] {
        let blocked = appears(observer, "HA_GUEST_BLOCKED", &format!("{sid} is blocked since")).await;
        assert!(blocked["reason"].to_string().contains("cannot recover it from hp3"), "{blocked}");
        assert!(blocked["way_out"].to_string().contains("bring hp3 back"), "{blocked}");
    }
    sh(node, "mv export away").await;
    node.start().await.expect("the node boots");
    lab.settled(&lab.all()).await;
    clears(observer, "HA_GUEST_BLOCKED", "vm:").await;

    let failed =
        appears(observer, "GUEST_DOWN", "guest 102 is not running: it failed to start at boot").await;
    let waiting =
        appears(observer, "GUEST_DOWN", "guest 103 is not running: it starts when its storage").await;
    node.kill(Some("guestd")).await.expect("it runs");
    appears(observer, "GUEST_DOWN", "guest 102").await;
    apply(node, &failed, &[Manual("remove the cause", "qm set 102 --delete args"), Printed("qm start")])
        .await;
    apply(node, &waiting, &[Manual("remove the cause", "mv away export")]).await;
    clears(observer, "GUEST_DOWN", "guest").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several examinations"]
async fn long_faults_of_containers_migrations_and_the_firewall_are_reported() {
    if !has_qemu() || !containers::has_lxc() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let (observer, node) = (lab.node(1), lab.node(2));
    containers::create(node, "200", &[]).await;
    sh(node, "pct start 200; pvesm add dir disks --path /disks --content images").await;
    qm_line(node, &format!("create 100 {VM} --scsi0 disks:0.0625")).await;
    qm_line(node, &format!("create 101 {VM} --start 1")).await;
    sh(node, r"printf '[OPTIONS]\nenable: 1\n' | pvecm cfg put -p firewall/cluster.fw").await;
    let crash = format!("kill -KILL {}", containers::first_process(node, "200").await);
    let rows = [
        Row {
            id: "GUEST_DOWN",
            reason: "guest 200",
            node: 2,
            fault: &crash,
            remedy: &[Printed("pct start")],
        },
        Row {
            id: "MIGRATION_STUCK",
            reason: "guest 100 cannot be completed or undone",
            node: 2,
            fault: "head -c 64M /dev/urandom >disks/images/100/vm-100-disk-0.raw
                    qm migrate 100 hp1 --bwlimit 256 >migration.log 2>&1 &
                    until [ -e ../hp1/disks/images/100/vm-100-disk-0.raw ]; do kill -0 $!; sleep 0.2; done
                    pvesm set disks --nodes hp2; qm migrate-cancel 100 >/dev/null 2>&1 &",
            remedy: &[Manual("remove the cause", "pvesm set disks --delete nodes")],
        },
        Row {
            id: "GUEST_STRAY",
            reason: "guest 101",
            node: 2,
            fault: "pvecm cfg mkdir -p nodes/hp1/qemu-server
                    pvecm cfg mv nodes/hp2/qemu-server/101.conf nodes/hp1/qemu-server/101.conf",
            remedy: &[Manual(
                "to one node",
                "pvecm cfg mv nodes/hp1/qemu-server/101.conf nodes/hp2/qemu-server/101.conf",
            )],
        },
        Row {
            id: "FIREWALL_FILE_INVALID",
            reason: "host.fw:2",
            node: 2,
            fault: r"printf '[RULES]\nIN ACCEPT -source nobody\n' | pvecm cfg put nodes/hp2/host.fw",
            remedy: &[Manual(
                "correct the file",
                r"printf '[RULES]\nIN ACCEPT\n' | pvecm cfg put nodes/hp2/host.fw",
            )],
        },
        Row {
            id: "MAINTENANCE_ENABLED",
            reason: "in maintenance",
            node: 3,
            fault: "pvecm maintenance enable hp3",
            remedy: &[Printed("maintenance disable")],
        },
    ];
    run(&lab, &rows).await;

    let configd = hold_down(observer, "configd").await;
    let stale = appears(observer, "FIREWALL_STALE", "applies no changes").await;
    assert!(stale["way_out"].to_string().contains("start configd"), "{stale}");
    drop(configd);
    clears(observer, "FIREWALL_STALE", "applies no changes").await;
}
