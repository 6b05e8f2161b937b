//! Operations on a synchronously replicated VM.

use std::{fs, os::unix::fs::FileExt as _};

use cluster_tests::{Lab, cli, scenarios, wait};
use guest_tests::{done, has_qemu, qm_line, qmp, refused, run, run_ok, run_refused, setting};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_formats::replication::sync::State;
use serde_json::json;

use super::{
    copies::{
        BLOCK, assert_block, assert_protected, destroy, files, path, start, volume, wait_for_files, write,
    },
    fixture::{create, disk, export_pid, record, wait_for, writes},
};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_keep_the_replica_true_or_are_rejected() {
    if has_qemu() {
        scenarios!(
            Lab::cluster(3),
            [
                a_change_of_the_disks_reaches_the_replica_or_is_rejected,
                a_disk_grows_on_both_nodes,
                a_disk_does_not_inherit_the_replica_of_a_larger_one,
                migrations_in_quick_succession_leave_no_volume_behind,
                a_backup_survives_the_replica_and_is_restored_over_the_vm,
                verify_finds_a_damaged_replica_and_no_other_difference,
                doctor_names_an_edit_by_hand_that_would_prevent_a_start,
            ]
        );
    }
}

async fn a_change_of_the_disks_reaches_the_replica_or_is_rejected(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", second).await;
    start(first, "100").await;
    let (config, boot) = (qm_line(first, "config 100").await, volume(first, "100", "virtio0").await);
    for line in [
        "set 100 --sata1 local:0.004",
        "set 100 --delete virtio0",
        "disk unlink 100 --idlist virtio0 --force",
        &format!("set 100 --virtio0 {boot},cache=unsafe"),
        &format!("set 100 --virtio0 {boot},replicate=0"),
    ] {
        refused(first, &words(line), "REPLICATION_UNSUPPORTED").await;
    }
    refused(first, &["monitor", "100", "drive_del drive-virtio0"], "REPLICATION_UNSUPPORTED").await;
    run_refused(second, "pvesm", &["free", &boot], "VOLUME_IS_REPLICA").await;
    assert_eq!((qm_line(first, "config 100").await, files(first, "100").len()), (config, 1));
    qm_line(first, "set 100 --name renamed").await;

    qm_line(first, "stop 100").await;
    for line in ["template 100", "set 100 --template 1", "set 100 --ide0 local:0.004"] {
        refused(first, &words(line), "REPLICATION_UNSUPPORTED").await;
    }
    refused(first, &["create", "111", "--virtio0", &boot], "REPLICATION_UNSUPPORTED").await;
    assert_eq!(record(first, "100").await.state, State::Current);

    // Moved by hand, the guest must not be copied from a replica that may be outdated.
    let [here, there] = ["hp1", "hp2"].map(|node| format!("nodes/{node}/qemu-server/100.conf"));
    cli::done(first, &["cfg", "mkdir", "-p", "nodes/hp2/qemu-server"]).await;
    cli::done(first, &["cfg", "mv", &here, &there]).await;
    lab.settled(&lab.all()).await;
    for line in [
        "clone 100 110 --full",
        "migrate 100 hp3",
        "disk resize 100 virtio0 +1M",
        "set 100 --virtio1 local:0.004",
    ] {
        refused(second, &words(line), "REPLICATION_ROLE_MISMATCH").await;
    }
    cli::done(first, &["cfg", "mv", &there, &here]).await;

    // An active job would catch up at once.
    run_ok(first, "pvesr", &["disable", "100-0"]).await;
    qm_line(first, "set 100 --virtio1 local:0.004").await;
    let changed = record(first, "100").await;
    assert_eq!((changed.state, changed.volumes.len(), changed.is_partial), (State::Stale, 2, true));
    run_ok(first, "pvesr", &["enable", "100-0"]).await;
    start(first, "100").await;
    write(first, "100", "virtio1", 3, 9).await;
    assert_protected(first, second, "100").await;
    let added = volume(first, "100", "virtio1").await;
    assert_block(second, &added, 3, 9);

    qm_line(first, "stop 100").await;
    qm_line(first, "set 100 --delete virtio1").await;
    start(first, "100").await;
    assert_protected(first, second, "100").await;
    wait_for_files(second, "100", 1).await;
    assert_block(first, &added, 3, 9);

    destroy(first, "100").await;
    wait_for_files(second, "100", 0).await;
    guest_tests::create(first, "100", &[]).await;
    qm_line(first, "template 100").await;
    qm_line(first, "destroy 100").await;
}

async fn a_disk_grows_on_both_nodes(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "101", second).await;
    start(first, "101").await;
    let (generation, boot) = (record(first, "101").await.generation, volume(first, "101", "virtio0").await);

    // If each of them doubled the delay of the resync, the last would take over a minute.
    for kib in (0..6).rev().map(|step| (16 << 10) - step * 512) {
        wait_for(first, "101", State::Current).await;
        qm_line(first, &format!("disk resize 101 virtio0 {kib}K")).await;
    }
    write(first, "101", "virtio0", (16 << 20) / BLOCK - 1, 5).await;
    assert_protected(first, second, "101").await;
    assert_block(second, &boot, (16 << 20) / BLOCK - 1, 5);
    assert_eq!(record(first, "101").await.generation, generation, "no comparison was needed");

    qm_line(first, "stop 101").await;
    qm_line(first, "disk resize 101 virtio0 20M").await;
    assert_eq!(record(first, "101").await.state, State::Current);
    start(first, "101").await;
    write(first, "101", "virtio0", (20 << 20) / BLOCK - 1, 6).await;
    assert_protected(first, second, "101").await;
    assert_block(second, &boot, (20 << 20) / BLOCK - 1, 6);
    destroy(first, "101").await;
}

async fn a_disk_does_not_inherit_the_replica_of_a_larger_one(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "120", second).await;
    qm_line(first, "set 120 --virtio1 local:0.004").await;
    start(first, "120").await;
    write(first, "120", "virtio1", (4 << 20) / BLOCK - 1, 7).await;
    let name = volume(first, "120", "virtio1").await;

    for line in ["stop 120", "disk unlink 120 --idlist virtio1 --force", "set 120 --virtio1 local:0.001"] {
        qm_line(first, line).await;
    }
    assert_eq!(volume(first, "120", "virtio1").await, name);
    start(first, "120").await;
    assert_protected(first, second, "120").await;
    destroy(first, "120").await;
}

async fn migrations_in_quick_succession_leave_no_volume_behind(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "121", second).await;
    start(first, "121").await;
    qm_line(first, "stop 121").await;
    // The first migration swaps the roles. A new disk then makes the others copy, and their sources keep some of the volumes.
    qm_line(first, "migrate 121 hp2").await;
    qm_line(second, "set 121 --virtio1 local:0.001").await;
    for (from, to) in [(second, first), (first, second)].into_iter().cycle().take(5) {
        qm_line(from, &format!("migrate 121 {} --with-local-disks", to.name())).await;
    }
    start(first, "121").await;
    assert_protected(first, second, "121").await;
    wait_for_files(first, "121", 2).await;
    wait_for_files(second, "121", 2).await;
    destroy(first, "121").await;
}

async fn a_backup_survives_the_replica_and_is_restored_over_the_vm(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", second).await;
    let image = fs::OpenOptions::new().write(true).open(disk(first, "100")).expect("a disk");
    image.write_all_at(&[1; 64 * BLOCK], 80 * BLOCK as u64).expect("it is writable");
    start(first, "100").await;
    let disturb = async {
        wait::until("the backup reads", async || {
            let exports = qmp(first, "100", "query-block-exports", json!({})).await;
            if exports == json!([]) { Err(exports.to_string()) } else { Ok(()) }
        })
        .await;
        kill(Pid::from_raw(export_pid(second, "100").expect("an export")), Signal::SIGKILL)
            .expect("the export runs");
        wait_for(first, "100", State::Stale).await;
        writes(first, "100").await;
        write(first, "100", "virtio0", 131, 2).await;
        assert_eq!(
            setting(first, "100", "lock").await,
            "backup",
            "the backup has ended too early for this test"
        );
    };
    tokio::join!(run_ok(first, "vzdump", &["100", "--bwlimit", "256"]), disturb);
    assert_protected(first, second, "100").await;
    let boot = volume(first, "100", "virtio0").await;
    assert_block(second, &boot, 131, 2);

    qm_line(first, "clone 100 112").await;
    assert_block(first, &volume(first, "112", "virtio0").await, 131, 2);
    qm_line(first, "destroy 112").await;
    let dumps = fs::read_dir(first.root().as_path().join("var/lib/vz/dump")).expect("a directory").flatten();
    let archive = dumps.map(|entry| entry.path()).find(|path| path.extension().is_some_and(|it| it == "zst"));
    let archive = archive.expect("an archive").display().to_string();
    assert!(crate::data_safety::backups::stop_mode_backup(first, async {}).await);
    writes(first, "100").await;
    assert_protected(first, second, "100").await;

    qm_line(first, "stop 100").await;
    run_ok(first, "pvesr", &["disable", "100-0"]).await;
    run_ok(first, "qmrestore", &[&archive, "100", "--force"]).await;
    assert_eq!(record(first, "100").await.state, State::Stale);
    run_ok(first, "pvesr", &["enable", "100-0"]).await;
    start(first, "100").await;
    assert_protected(first, second, "100").await;
    assert_block(second, &volume(first, "100", "virtio0").await, 131, 1);
    wait_for_files(second, "100", 1).await;
    destroy(first, "100").await;
}

async fn verify_finds_a_damaged_replica_and_no_other_difference(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "103", second).await;
    start(first, "103").await;
    let damage = || {
        let copy = fs::OpenOptions::new().write(true).open(disk(second, "103")).expect("a replica");
        copy.write_all_at(b"damage", 5 << 20).and_then(|()| copy.sync_all()).expect("it is writable");
    };
    // On a loaded host, a comparison may not fit into the pause that it allows itself.
    let verify = async || {
        wait::until("the comparison ends", async || {
            let said = run(first, "pvesr", &["verify", "103-0"]).await;
            if said.err.contains("REPLICATION_BUSY") { Err(said.err) } else { Ok(said) }
        })
        .await
    };
    for _ in 0..3 {
        let said = verify().await;
        assert!(said.ok, "{said:?}");
    }
    writes(first, "103").await;

    for is_stopped in [false, true] {
        if is_stopped {
            // The replica must not catch up before the last check.
            run_ok(first, "pvesr", &words("update 103-0 --rate 0.001")).await;
            qm_line(first, "stop 103").await;
            run_ok(second, "pvesr", &["verify", "103-0"]).await;
        }
        let generation = record(first, "103").await.generation;
        damage();
        let said = verify().await;
        assert!(
            !said.ok && said.err.contains("REPLICA_DIFFERS") && said.err.contains("byte 5242880"),
            "{said:?}"
        );
        assert!(record(first, "103").await.generation > generation);
        if is_stopped {
            run_refused(first, "pvesr", &["verify", "103-0"], "REPLICA_NOT_CURRENT").await;
            run_ok(first, "pvesr", &words("update 103-0 --delete rate")).await;
        }
        assert_protected(first, second, "103").await;
    }
    destroy(first, "103").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_keeps_the_former_primarys_copy() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    for vmid in ["100", "101"] {
        create(first, vmid, second).await;
        start(first, vmid).await;
        write(first, vmid, "virtio0", 100, 1).await;
    }
    // Another guest has its replica on the node that fails, and is destroyed meanwhile.
    create(third, "102", first).await;
    start(third, "102").await;
    qm_line(third, "stop 102").await;
    let boot = volume(first, "100", "virtio0").await;
    run_ok(first, "pvesr", &["disable", "100-0"]).await;
    qm_line(first, "stop 100").await;
    qm_line(first, "start 100").await;
    write(first, "100", "virtio0", 100, 2).await;
    let promote = words("promote 100-0 --node-is-off hp1 --accept-data-loss");
    run_refused(third, "pvesr", &promote, "REPLICATION_ROLE_MISMATCH").await;

    crate::ha_exemptions::stop(first, "membershipd").await;
    lab.settled(&[second, third]).await;
    run_refused(third, "pvesr", &promote, "NODE_ANSWERS").await;
    first.kill(None).await.expect("the node runs");
    run_ok(third, "pvesr", &words("promote 101-0 --node-is-off hp1")).await;
    run_refused(third, "pvesr", &promote[..4], "REPLICA_NOT_CURRENT").await;
    run_ok(third, "pvesr", &promote).await;
    run_ok(third, "pvesr", &["enable", "100-0"]).await;
    for vmid in ["100", "101"] {
        done(second, &["start", vmid]).await;
        writes(second, vmid).await;
    }
    assert_block(second, &boot, 100, 1);
    qm_line(third, "destroy 102").await;

    first.start().await.expect("the node starts");
    lab.settled(&lab.all()).await;
    assert_protected(second, first, "101").await;
    assert_block(first, &volume(second, "101", "virtio0").await, 100, 1);
    wait_for_files(first, "102", 0).await;
    let why =
        refused(second, &words("migrate 100 hp1 --online --with-local-disks"), "PREFLIGHT_FAILED").await;
    assert!(why.contains("--discard-replica"), "{why}");
    assert!(record(second, "100").await.is_diverged && path(first, &boot).exists());
    assert_block(first, &boot, 100, 2);

    run_ok(second, "pvesr", &words("update 100-0 --discard-replica")).await;
    assert_protected(second, first, "100").await;
    assert_block(first, &boot, 100, 1);
}

async fn doctor_names_an_edit_by_hand_that_would_prevent_a_start(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "104", second).await;
    start(first, "104").await;
    let file = "nodes/hp1/qemu-server/104.conf";
    let config = cli::done(first, &["cfg", "get", file]).await;
    cli::put(first, file, &config.replace("cache=writethrough", "cache=unsafe")).await;
    wait::until("doctor names the disk", async || {
        let report = cli::pvecm(first, &["doctor"]).await.out;
        if report.contains("job 104-0 cannot run: ") && report.contains("virtio0") {
            Ok(())
        } else {
            Err(report)
        }
    })
    .await;
    cli::put(first, file, &config).await;
    wait_for(first, "104", State::Current).await;
    destroy(first, "104").await;
}
