//! The findings of clocks and disks. Each fault is confined to a node's processes or its mount namespace.

use std::{env, fs, os::unix::fs::PermissionsExt as _};

use cluster_tests::{
    Lab,
    findings::{
        Row,
        Step::{Manual, Printed},
        run_periodic, sh,
    },
    networks,
};
use playground::{Mode, Setup};
use tempfile::TempDir;

use crate::gray::disk::SyncShim;

/// Gives node 2 four simulated disks, a storage, and a small state file system in the node's own mount namespace.
const HARDWARE: &str = r#"mkdir -p usr/sbin; printf '#!/bin/sh\nfor disk; do :; done; cat $disk\n' >usr/sbin/smartctl; chmod +x usr/sbin/smartctl
    echo '{"smart_status":{"passed":true}}' >passed
    for disk in sda sdb sdc sdd; do cp passed $disk; mkdir -p sys/block/$disk/device; done
    pvesh get /nodes/localhost/disks/list
    mkdir nas; pvesm add dir nas --path /nas --nodes hp2
    nsenter -m -t $(cat run/quorate/clusterd.pid) mount -t tmpfs -o size=264m state $PWD/var/lib/quorate/gatewayd
    cp -a $PWD/var/lib/quorate/gatewayd/. /proc/$(cat run/quorate/clusterd.pid)/root$PWD/var/lib/quorate/gatewayd"#;

/// Lists those disks.
const LSBLK: &str = r#"#!/bin/sh
    cd $QUORATE_ROOT
    echo "{\"blockdevices\":[$(ls sys/block | sed "s|.*|{\"name\":\"$PWD/&\",\"type\":\"disk\",\"serial\":\"&\"}|" | paste -sd,)]}""#;

/// Node 2 has the [`HARDWARE`].
const FIRST: &[Row<'_>] = &[
    Row {
        id: "CLOCK_SKEW",
        reason: "s ahead",
        node: 3,
        fault: "echo +5 >clock",
        remedy: &[Manual("run a time service", "echo +0 >clock")],
    },
    Row {
        id: "DISK_FULL",
        reason: "MiB free",
        node: 2,
        fault: "fallocate -l 16M /proc/$(cat run/quorate/clusterd.pid)/root$PWD/var/lib/quorate/gatewayd/filler",
        remedy: &[
            Manual("free up disk space", "rm /proc/$(cat run/quorate/clusterd.pid)/root$PWD/var/lib/quorate/gatewayd/filler"),
        ],
    },
    Row {
        id: "DISK_MISSING",
        reason: "sdc",
        node: 2,
        fault: "rm -r sys/block/sdc",
        remedy: &[Printed("rm ")],
    },
    Row {
        id: "STORAGE_OFFLINE",
        reason: "has not responded for",
        node: 2,
        fault: "exec 3<>/dev/fuse
                nsenter -m -t $(cat run/quorate/clusterd.pid) mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 silent $PWD/nas
                sleep 90 >/dev/null 2>&1 & echo $! >server",
        remedy: &[
            Manual("bring it back", "kill $(cat server); nsenter -m -t $(cat run/quorate/clusterd.pid) umount -l $PWD/nas"),
        ],
    },
];

/// These need the faults of [`FIRST`] repaired.
const SECOND: &[Row<'_>] = &[
    Row {
        id: "SMART_FAILED",
        reason: "sda",
        node: 2,
        fault: "sed -i s/true/false/ sda",
        remedy: &[Manual("replace the disk", "cp passed sda"), Printed("disks/list")],
    },
    Row {
        id: "SMART_UNKNOWN",
        reason: "sdb",
        node: 2,
        fault: "echo >sdb",
        remedy: &[Manual("remove the cause", "cp passed sdb"), Printed("disks/list")],
    },
    Row {
        id: "DISK_FAILED",
        reason: "a test write",
        node: 2,
        fault: "nsenter -m -t $(cat run/quorate/clusterd.pid) mount -o remount,ro $PWD/var/lib/quorate/gatewayd",
        remedy: &[Manual(
            "repair a read-only file system",
            "nsenter -m -t $(cat run/quorate/clusterd.pid) mount -o remount,rw $PWD/var/lib/quorate/gatewayd",
        )],
    },
    Row {
        id: "DISK_SLOW",
        reason: "fsync takes 3",
        node: 3,
        fault: "echo 300 >sync-delay; echo | pvecm cfg put note",
        remedy: &[Manual("reduce the disk's load", "rm sync-delay; pvecm cfg rm note")],
    },
];

/// A listing would wait for this disk.
const HUNG: &[Row<'_>] = &[Row {
    id: "SMART_UNKNOWN",
    reason: "'sdd') is unknown: it has not responded",
    node: 2,
    fault: "mkfifo silent; ln -f silent sdd",
    remedy: &[Manual("remove the cause", "cp --remove-destination passed sdd; cat passed 1<>silent")],
}];

/// The CA lasts for 3,650 days.
const AGED: &[Row<'_>] = &[Row {
    id: "AUTHORITY_EXPIRES",
    reason: "the cluster CA",
    node: 1,
    fault: "echo +3600d >clock",
    remedy: &[
        Manual("delete pve-root-ca.pem", "pvecm cfg rm pve-root-ca.pem; pvecm cfg rm priv/pve-root-ca.key"),
        Printed("updatecerts"),
    ],
}];

/// A cluster whose nodes follow the files `clock` and `sync-delay` in their roots, with the programs that it needs.
async fn start(nodes: u8) -> Option<(Lab, SyncShim, TempDir)> {
    let Some(faketime) = faults::lab::faketime().filter(|_| networks::possible()) else {
        test_support::skip::not_tested("faults of the host need faketime and network namespaces");
        return None;
    };
    let (shim, programs) = (SyncShim::build(), tempfile::tempdir().expect("a directory"));
    let lsblk = programs.path().join("lsblk");
    fs::write(&lsblk, LSBLK).expect("it is writable");
    fs::set_permissions(lsblk, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let mut environment = shim.environment();
    let more = [
        ("LD_PRELOAD", format!("{} {}", environment["LD_PRELOAD"], faketime.display())),
        ("PATH", format!("{}:{}", programs.path().display(), env::var("PATH").expect("it is set"))),
        ("FAKETIME_TIMESTAMP_FILE", "{root}/clock".to_owned()),
    ];
    environment.extend(more.map(|(key, value)| (key.to_owned(), value)));
    for key in ["SYNC_DELAY_ALL", "FAKETIME_CACHE_DURATION", "FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"] {
        environment.insert(key.to_owned(), "1".to_owned());
    }
    let lab = Lab::up(Setup { nodes, mode: Mode::Netns, environment, ..Setup::default() }).await;
    lab.form().await;
    Some((lab, shim, programs))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_faults_of_clocks_and_disks_are_reported_until_they_are_repaired() {
    let Some((lab, ..)) = &start(3).await else { return };
    sh(lab.node(2), HARDWARE).await;
    run_periodic(lab, FIRST).await;
    run_periodic(lab, SECOND).await;
    run_periodic(lab, HUNG).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_an_old_ca_is_reported_until_it_is_replaced() {
    let Some((lab, ..)) = &start(1).await else { return };
    run_periodic(lab, AGED).await;
}
