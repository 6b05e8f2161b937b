//! `onboot` with a late storage, the node's options, and `pvenode startall` and `stopall`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{has_qemu, status, status_is};
use playground::Node;
use serde_json::Value;

use super::{cut_power, fails, file, logs, sh};

/// Creates `onboot` VMs from 100 on, and boots the node without the storage `nas`.
async fn boot_without_nas(node: &Node, guests: &[&str]) -> Instant {
    fs::create_dir(file(node, "export")).expect("a directory");
    symlink(file(node, "export"), file(node, "nas")).expect("a link");
    sh(node, "pvesm add dir nas --path /nas --content images").await;
    for (vmid, more) in (100..).zip(guests) {
        sh(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --onboot 1 {more}")).await;
    }
    cut_power(&[node]).await;
    fs::rename(file(node, "export"), file(node, "away")).expect("our directory");
    let booted = Instant::now();
    node.start().await.expect("the node boots");
    booted
}

fn restore_nas(node: &Node) {
    fs::rename(file(node, "away"), file(node, "export")).expect("our directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn onboot_guests_wait_for_the_delay_and_their_storage() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    sh(node, "pvenode config set --startall-onboot-delay 4").await;
    let booted = boot_without_nas(node, &["--virtio0 nas:0.01", "--virtio0 nas:0.01", ""]).await;
    status_is(node, "102", "running").await;
    assert!(booted.elapsed() >= Duration::from_secs(4));
    logs(node, "guestd", "guest 101 starts when its storage is available").await;

    sh(node, "qm stop 100").await;
    wait::until("only 101 to wait", async || {
        let waiting = fs::read_to_string(node.root().run_dir().join("guests/started")).unwrap_or_default();
        (waiting == "101\n").then_some(()).ok_or(waiting)
    })
    .await;
    node.kill(Some("guestd")).await.expect("it runs");
    restore_nas(node);
    status_is(node, "101", "running").await;
    assert_eq!(status(node, "100").await, "stopped");

    let states = async || [status(node, "100").await, status(node, "101").await, status(node, "102").await];
    fails(node, "pvenode stopall --vms 101 --timeout 100ms --force-stop 0", "GUESTS_FAILED").await;
    assert_eq!(states().await, ["stopped", "running", "running"]);
    sh(node, "pvenode stopall --timeout 1").await;
    sh(node, "qm set 100 --onboot 0").await;
    sh(node, "pvenode startall --vms 100,102").await;
    assert_eq!(states().await, ["stopped", "stopped", "running"]);
    sh(node, "pvenode startall --force 1").await;
    assert_eq!(states().await, ["running"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_onboot_guest_starts_if_its_own_hook_mounts_its_storage() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images,snippets\n").await;
    let (hook, away, export) =
        (file(node, "var/lib/vz/snippets/mount"), file(node, "away"), file(node, "export"));
    let (away, export) = (away.display(), export.display());
    fs::create_dir_all(hook.parent().expect("a directory")).expect("created");
    fs::write(&hook, format!("#!/bin/sh\n[ ! -d {away} ] || mv {away} {export}\n")).expect("written");
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("changed");
    boot_without_nas(node, &["--virtio0 nas:0.01 --hookscript local:snippets/mount"]).await;
    status_is(node, "100", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guests_that_are_stopped_while_their_node_waits_for_another_stay_stopped() {
    if !has_qemu() {
        return;
    }
    // Without the other node's vote, the wait has no timeout.
    let lab = Lab::cluster(2).await;
    let (node, absent) = (lab.node(1), lab.node(2));
    for vmid in 100..=102 {
        sh(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --onboot 1")).await;
    }
    cut_power(&[node, absent]).await;
    node.start().await.expect("the node boots");
    status_is(node, "102", "stopped").await;
    sh(node, "pvenode stopall --vms 100 --timeout 1").await;
    sh(node, "qm stop 101").await;

    assert_eq!(status(node, "102").await, "stopped", "the node still waits");
    absent.start().await.expect("the node boots");
    status_is(node, "102", "running").await;
    assert_eq!([status(node, "100").await, status(node, "101").await], ["stopped"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute"]
async fn long_an_ordered_guest_delays_the_others_for_a_minute() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::nodes(1).await;
    let node = lab.node(1);
    let booted = boot_without_nas(node, &["--virtio0 nas:0.01 --startup order=1", ""]).await;
    let started = wait::within("the second guest", Duration::from_secs(180), async || {
        (status(node, "101").await == "running").then_some(()).ok_or("not yet")
    });
    started.await;
    assert!(booted.elapsed() >= Duration::from_secs(60));
    restore_nas(node);
    status_is(node, "100", "running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_options_are_validated_and_none_is_ignored_silently() {
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    cli::put(node, "nodes/hp1/config", "#rack 4\nwakeonlan: 02:00:00:00:00:01\n").await;
    for said in [
        guest_tests::run(node, "pvenode", &["config", "get"]).await,
        guest_tests::run(node, "pvecm", &["doctor"]).await,
    ] {
        assert!(format!("{}{}", said.out, said.err).contains("wakeonlan: ignored"), "{said:?}");
    }
    fails(node, "pvenode config set --startall-onboot-delay 301", "0 to 300").await;
    fails(node, "pvesh set /nodes/hp1/config --wakeonlan 02:00:00:00:00:01", "not supported").await;
    sh(node, "pvesh set /nodes/hp1/config --startall-onboot-delay 30").await;
    let options: Value =
        serde_json::from_str(&sh(node, "pvesh get /nodes/hp1/config --output-format json").await)
            .expect("JSON");
    assert_eq!((&options["startall-onboot-delay"], &options["description"]), (&30.into(), &"rack 4".into()));

    let change = format!(
        "pvenode config set --delete wakeonlan --digest {}",
        options["digest"].as_str().expect("text")
    );
    sh(node, &change).await;
    fails(node, &change, "DIGEST_MISMATCH").await;
    assert_eq!(sh(node, "pvenode config get --property description").await, "description: rack 4\n");
    assert_eq!(sh(node, "pvecm cfg get nodes/hp1/config").await, "#rack 4\nstartall-onboot-delay: 30\n");
}
