//! Backups and restores of VMs.

use std::process::Stdio;

use cluster_tests::{PATIENCE, cli, wait};
use guest_tests::{has_qemu, pid, qmp, setting, status};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::timeout,
};

use super::{
    Disk, Fixture, SMALL, SmallDisk, archive, assert_failed, attempt, crash_guestd, ok, until, until_unlocked,
};

/// Runs a stop-mode backup of VM 100, whose QEMU exits after `meanwhile`. Returns whether it succeeded.
pub(crate) async fn stop_mode_backup(node: &Node, meanwhile: impl Future<Output = ()>) -> bool {
    let qemu = Pid::from_raw(pid(node, "100").await);
    let mut command = Command::from(node.command("vzdump"));
    let mut vzdump =
        command.args(["100", "--mode", "stop"]).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(vzdump.stdout.take().unwrap()).lines();
    let backup = async {
        while !lines.next_line().await.unwrap().expect("a shutdown").contains("shutting down") {}
        meanwhile.await;
        // The VM has no operating system that would react to the power button.
        assert!(matches!(kill(qemu, Signal::SIGTERM), Ok(()) | Err(nix::errno::Errno::ESRCH)));
        vzdump.wait().await.unwrap().success()
    };
    timeout(PATIENCE, backup).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_mode_backup_archives_the_current_disks_and_always_restarts_the_vm() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --sata0 local:0.007 --args=-no-user-config")).await;
    Disk::of(node, "100", "sata0").await.fill(1, 1);
    ok(node, "qm start 100").await;
    assert!(!stop_mode_backup(node, crash_guestd(node)).await);
    until_unlocked(node, "qm config 100").await;
    assert_eq!(status(node, "100").await, "running");

    ok(node, "qm set 100 --sata0 local:0.008").await;
    assert!(stop_mode_backup(node, async { assert_eq!(setting(node, "100", "lock").await, "backup") }).await);
    assert_eq!(status(node, "100").await, "running");
    ok(node, "qm stop 100").await;
    // Access to the host is restored only to a VM that has it.
    for (vmid, args) in [("100", "-no-user-config"), ("101", "")] {
        ok(node, &format!("qmrestore {} {vmid} --force", archive(node, "local").await)).await;
        Disk::of(node, vmid, "sata0").await.assert_filled(1, 1);
        assert_eq!(setting(node, vmid, "args").await, args);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_or_clone_that_cannot_write_its_lock_fails_at_once() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007")).await;
    Disk::of(node, "100", "virtio0").await.fill(1, 1);
    // Fills the configuration up to the size limit of a file.
    let path = "nodes/hp1/qemu-server/100.conf";
    let config = cli::done(node, &["cfg", "get", path]).await;
    cli::put(node, path, &format!("#{}\n{config}", "x".repeat((1 << 20) - config.len() - 2))).await;
    for line in ["vzdump 100", "qm clone 100 101"] {
        let output = timeout(PATIENCE, attempt(node, line)).await.expect("no deadlock");
        assert!(!output.ok, "{output:?}");
    }
    cli::put(node, path, &config).await;
    ok(node, "vzdump 100 --protected 0").await;
    let archive = archive(node, "local").await;
    ok(node, &format!("qmrestore {archive} 101")).await;
    Disk::of(node, "101", "virtio0").await.assert_filled(1, 1);
    ok(node, &format!("pvesm free {archive}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_stop_mode_backup_restarts_the_vm_with_quorum_but_not_after_a_stop_or_boot() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(2).await;
    let (node, peer) = (fixture.lab.node(1), fixture.lab.node(2));
    let final_status = async || {
        until_unlocked(node, "qm config 100").await;
        status(node, "100").await
    };
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.007 --start")).await;
    let lose_quorum = async {
        peer.stop().await.unwrap();
        wait::until("quorum is lost", async || {
            let status = attempt(node, "pvecm status").await.out;
            status
                .lines()
                .any(|line| line.split_whitespace().eq(["Quorate:", "No"]))
                .then_some(())
                .ok_or(status)
        })
        .await;
    };
    assert!(!stop_mode_backup(node, lose_quorum).await);
    peer.start().await.unwrap();
    assert_eq!(final_status().await, "running");

    let stop = async {
        crash_guestd(node).await;
        ok(node, "qm stop 100 --skiplock").await;
    };
    assert!(!stop_mode_backup(node, stop).await);
    assert_eq!(final_status().await, "stopped");

    ok(node, "qm start 100").await;
    assert!(!stop_mode_backup(node, async { node.kill(None).await.unwrap() }).await);
    node.start().await.unwrap();
    assert_eq!(final_status().await, "stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_fails_before_it_fills_the_storage_of_the_vm() {
    if !has_qemu() {
        return;
    }
    if !nix::unistd::geteuid().is_root() {
        return test_support::skip::not_tested("a small disk is mounted as root");
    }
    let fixture = Fixture::new(1).await;
    let (node, _small) = (fixture.lab.node(1), SmallDisk::mount(fixture.path("nas")));
    // 24 of the 40 MiB.
    ok(node, &format!("qm create 100 {SMALL} --scsi0 nas:0.0234375,cache=writeback --start")).await;
    let write = async |range: &str| {
        let line = format!("qemu-io -d scsi0 \"write -q -P {range}\"");
        assert_eq!(qmp(node, "100", "human-monitor-command", json!({ "command-line": line })).await, "");
    };
    write("1 0 24M").await;

    let (backup, ()) =
        tokio::join!(attempt(node, "vzdump 100 --storage other --compress 0 --bwlimit 400"), async {
            until("the archive has its first data", || {
                let mut files = std::fs::read_dir(fixture.path("other/dump")).into_iter().flatten().flatten();
                files.any(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0))
            })
            .await;
            write("2 9M 15M").await;
        });

    assert_failed(&backup, "storage 'nas' is full: it must hold the blocks");
    assert_eq!([setting(node, "100", "lock").await, status(node, "100").await], ["", "running"]);
    assert!(!ok(node, "pvesm list other").await.contains(":backup/"));
    std::fs::write(fixture.path("nas/ballast"), vec![1; 15 << 20]).expect("the space is free again");
    let disk = Disk::of(node, "100", "scsi0").await;
    disk.assert_filled(8, 1);
    disk.assert_filled(23, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "copies slowly for 40 s"]
async fn long_a_move_fails_before_it_fills_a_storage_of_guests() {
    if !has_qemu() {
        return;
    }
    if !nix::unistd::geteuid().is_root() {
        return test_support::skip::not_tested("a small disk is mounted as root");
    }
    let fixture = Fixture::new(1).await;
    let (node, _small) = (fixture.lab.node(1), SmallDisk::mount(fixture.path("nas")));
    ok(node, &format!("qm create 100 {SMALL} --scsi0 local:0.0625")).await;
    Disk::of(node, "100", "scsi0").await.tool("qemu-io", &["-f", "raw", "-c", "write -P 1 0 64M"]);

    let moved = attempt(node, "qm move-disk 100 scsi0 nas --delete --bwlimit 1024").await;

    assert_failed(&moved, "no space for the running guests");
    assert!(!ok(node, "pvesm list nas").await.contains("vm-100"));
    Disk::of(node, "100", "scsi0").await.assert_filled(63, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a minute"]
async fn long_a_vm_that_shuts_down_after_the_timeout_of_its_backup_is_started_again() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --virtio0 local:0.003 --start")).await;
    let before = pid(node, "100").await;
    let mut command = Command::from(node.command("vzdump"));
    let output = command.args(["100", "--mode", "stop", "--stopwait", "1"]).output().await.unwrap();
    assert!(!output.status.success(), "{output:?}");
    assert_eq!(setting(node, "100", "lock").await, "");
    crash_guestd(node).await;

    kill(Pid::from_raw(before), Signal::SIGTERM).unwrap();

    wait::until("the VM has a new process", async || {
        let status = attempt(node, "qm status 100 --verbose").await.out;
        let is_new = status.contains("status: running") && !status.contains(&format!("pid: {before}\n"));
        is_new.then_some(()).ok_or(status)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_restarted_when_the_storage_returns_that_failed_during_its_stop_mode_backup() {
    if !has_qemu() {
        return;
    }
    let fixture = Fixture::new(1).await;
    let node = fixture.lab.node(1);
    ok(node, &format!("qm create 100 {SMALL} --virtio0 nas:0.003 --start")).await;

    assert!(!stop_mode_backup(node, async { drop(ok(node, "pvesm set nas --is_mountpoint 1").await) }).await);
    assert_eq!(status(node, "100").await, "stopped");
    ok(node, "pvesm set nas --is_mountpoint 0").await;

    until_unlocked(node, "qm config 100").await;
    assert_eq!(status(node, "100").await, "running");
}
