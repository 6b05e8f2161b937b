//! Migrations of a synchronously replicated VM.

use std::os::unix::fs::MetadataExt as _;

use cluster_tests::{Lab, scenarios, wait};
use guest_tests::{fill_memory, has_qemu, pid, qm, qm_line, refused, run_ok, setting, status, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_formats::replication::sync::State;

use super::{
    copies::{assert_block, assert_protected, destroy, files, path, start, volume, write},
    fixture::{assert_has_acknowledged, create, disk, export_pid, record, writes},
};

#[tokio::test(flavor = "multi_thread")]
async fn migrations_keep_both_copies() {
    if has_qemu() {
        scenarios!(
            Lab::cluster(3),
            [a_migration_to_the_replica_swaps_the_roles, any_other_migration_copies_the_disks]
        );
    }
}

async fn a_migration_to_the_replica_swaps_the_roles(lab: &Lab) {
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", second).await;
    // The cloud-init drive is not replicated, and travels as usual.
    qm_line(first, "set 100 --ide2 local:cloudinit").await;
    start(first, "100").await;
    let inodes = || [first, second].map(|node| disk(node, "100").metadata().expect("a copy").ino());
    let (before, generation) = (inodes(), record(first, "100").await.generation);

    for (from, to) in [(first, second), (second, first), (first, second)] {
        qm_line(from, &format!("migrate 100 {} --online", to.name())).await;
        let swapped = record(to, "100").await;
        assert_eq!((swapped.state, swapped.generation), (State::Current, generation));
        writes(to, "100").await;
        assert_has_acknowledged(to, from, "100");
        assert_protected(to, from, "100").await;
    }

    qm_line(second, "stop 100").await;
    qm_line(second, "migrate 100 hp1").await;
    assert_protected(first, second, "100").await;
    start(first, "100").await;
    assert_protected(first, second, "100").await;
    assert_eq!((inodes(), record(first, "100").await.generation), (before, generation));
    destroy(first, "100").await;
}

async fn any_other_migration_copies_the_disks(lab: &Lab) {
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    create(first, "101", second).await;
    start(first, "101").await;
    write(first, "101", "virtio0", 100, 7).await;

    let why = refused(first, &["migrate", "101", "hp3", "--online"], "PREFLIGHT_FAILED").await;
    assert!(why.contains("--with-local-disks"), "{why}");
    assert_eq!(record(first, "101").await.state, State::Current);
    qm_line(first, "migrate 101 hp3 --online --with-local-disks").await;
    assert_eq!(record(third, "101").await.state, State::Current, "the command waits for the replica");
    writes(third, "101").await;
    assert_protected(third, second, "101").await;
    assert_eq!(files(first, "101"), [""; 0]);

    // A stale replica lacks this write, so it must not be used.
    run_ok(third, "pvesr", &["disable", "101-0"]).await;
    qm_line(third, "stop 101").await;
    qm_line(third, "start 101").await;
    write(third, "101", "virtio0", 100, 8).await;
    refused(third, &["migrate", "101", "hp2", "--online"], "PREFLIGHT_FAILED").await;
    qm_line(third, "migrate 101 hp2 --online --with-local-disks").await;
    run_ok(second, "pvesr", &["enable", "101-0"]).await;
    assert_protected(second, third, "101").await;
    let moved = volume(second, "101", "virtio0").await;
    assert_block(third, &moved, 100, 8);
    let name = path(second, &moved).file_name().expect("a file").to_string_lossy().into_owned();
    wait::until("the old copies are deleted", async || {
        let found = [second, third].map(|node| files(node, "101"));
        if found.iter().all(|files| *files == [name.clone()]) { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    destroy(second, "101").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_migration_to_the_replica_deletes_no_copy() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let (first, second) = (lab.node(1), lab.node(2));
    create(first, "100", second).await;
    fill_memory(first, "100");
    start(first, "100").await;
    let process = pid(first, "100").await;

    let victims = [
        (second, "migrationd"),
        (first, "migrationd"),
        (second, "guestd"),
        (first, "guestd"),
        (second, "export"),
    ];
    for (node, victim) in victims {
        // Without its replica, the migration fails at the detach, or at the latest in its commit.
        let limit = if victim == "export" { "2048" } else { "256" };
        let interrupt = async {
            wait::until("the memory is copied", async || {
                let listed = qm_line(first, "migrations").await;
                if listed.contains("precopy") { Ok(()) } else { Err(listed) }
            })
            .await;
            if victim == "export" {
                let export = Pid::from_raw(export_pid(node, "100").expect("an export"));
                run_ok(first, "pvesr", &["disable", "100-0"]).await;
                let _ = kill(export, Signal::SIGKILL);
            } else {
                node.kill(Some(victim)).await.expect("it runs");
            }
        };
        let arguments = ["migrate", "100", "hp2", "--online", "--bwlimit", limit];
        let (said, ()) = tokio::join!(qm(first, &arguments), interrupt);
        assert!(!said.ok, "{victim}: {said:?}");
        if victim == "export" {
            assert!(said.err.contains("the guest remains on the source node"), "{said:?}");
            run_ok(first, "pvesr", &["enable", "100-0"]).await;
        }
        wait::until("the migration is rolled back", async || {
            let said = qm(first, &["migrations"]).await;
            let is_discarded = !second.root().run_dir().join("guests/100/pid").exists();
            if said.ok && said.out.is_empty() && is_discarded { Ok(()) } else { Err(format!("{said:?}")) }
        })
        .await;
        status_is(first, "100", "running").await;
        assert_eq!(
            (pid(first, "100").await, &*setting(first, "100", "lock").await),
            (process, ""),
            "{victim}"
        );
        writes(first, "100").await;
        assert_protected(first, second, "100").await;
    }

    qm_line(first, "migrate 100 hp2 --online").await;
    assert_eq!(status(second, "100").await, "running");
    writes(second, "100").await;
    assert_protected(second, first, "100").await;
}
