//! A replicated VM in maintenance, a rolling update, the shutdown of its replica's host, a takeover by hand, and a node's removal.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, done, ha, has_qemu, pid, refused, run, run_refused};
use playground::Node;
use quorate_formats::replication::sync::{Cause, State};

use super::fixture::{self, Replicated, service_shows};
use crate::rolling_update;

#[tokio::test(flavor = "multi_thread")]
async fn planned_work_uses_the_replica_and_an_operator_can_promote_it() {
    if !has_qemu() {
        return;
    }
    // Every stop of a node is the reboot of its host.
    let programs = tempfile::tempdir().expect("a directory");
    let systemctl = programs.path().join("systemctl");
    fs::write(&systemctl, "#!/bin/sh\necho '1 reboot.target start waiting'\n").expect("our file");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("our file");
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("a PATH"));
    let lab = Lab::nodes_with(3, BTreeMap::from([("PATH".to_owned(), path)])).await;
    lab.form().await;
    let [one, two, three] = [1, 2, 3].map(|number| lab.node(number));
    Replicated::start(&lab, "100").await;
    ha(one, &["add", "vm:100"]).await;
    service_shows(three, "it is protected", |it| it["replicas"][0] == two.name()).await;
    assert!(cli::done(three, &["capacity", one.name()]).await.contains(two.name()));

    // With no other node for it, the replica stays on the drained one, as it does in a rolling update.
    cli::done(three, &["maintenance", "enable", three.name()]).await;
    cli::done(three, &["maintenance", "enable", one.name(), "--no-wait"]).await;
    service_shows(three, "it is on its replica", |it| it["node"] == two.name() && it["state"] == "started")
        .await;
    let record = fixture::wait_for(three, "100", State::Current).await;
    assert_eq!((&*record.primary, &*record.replica), (two.name(), one.name()));

    let qemu = pid(two, "100").await;
    one.stop().await.expect("the daemons stop");
    let record = fixture::record(three, "100").await;
    assert_eq!((record.state, record.unprotected.map(|it| it.cause)), (State::Stale, Some(Cause::Planned)));
    counted(two, "100", 5).await;
    service_shows(three, "it is exempt", |it| {
        it["fencing"] == "exempt" && it["unprotected_since"].is_string()
    })
    .await;
    let capacity = run(three, "pvecm", &["capacity"]).await;
    assert!(!capacity.ok && capacity.err.contains("vm:100 is unprotected since"), "{capacity:?}");
    let jobs = run(three, "pvesr", &["status", "--guest", "100"]).await;
    assert!(jobs.out.contains("UNPROTECTED since") && jobs.out.contains("; bring hp1 back"), "{jobs:?}");
    assert_eq!(pid(two, "100").await, qemu);
    rolling_update::configure(two);
    let reboot = ["create", "/nodes/hp2/status", "--command", "reboot"];
    let said = run(three, "pvesh", &reboot).await;
    assert!(!said.ok && said.err.contains("only current copy of the running guest 100"), "{said:?}");
    assert!(!rolling_update::file(two, "reboot").exists());

    one.start().await.expect("it boots");
    lab.settled(&lab.all()).await;
    cli::done(three, &["maintenance", "disable", one.name()]).await;
    service_shows(three, "it is back", |it| it["node"] == one.name() && it["replicas"][0] == two.name())
        .await;
    assert_eq!(fixture::record(three, "100").await.generation, record.generation, "no disk was copied");
    cli::done(three, &["maintenance", "disable", three.name()]).await;

    ha(three, &["remove", "vm:100"]).await;
    one.kill(None).await.expect("it is killed");
    lab.settled(&[two, three]).await;
    run_refused(three, "pvecm", &["delnode", one.name()], "REPLICATION_ROLE_MISMATCH").await;
    refused(three, &["start", "100", "--node-is-off", one.name()], "REPLICATION_ROLE_MISMATCH").await;
    done(two, &["start", "100", "--node-is-off", one.name()]).await;
    counted(two, "100", 5).await;

    cli::done(three, &["delnode", one.name()]).await;
    let jobs = cli::done(three, &["cfg", "get", "replication.cfg"]).await;
    assert!(
        jobs.contains("100-0") && !jobs.contains("remove_job"),
        "the job stays, so that it can heal: {jobs}"
    );
    counted(two, "100", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several copies"]
async fn long_a_drain_of_either_node_leaves_the_vm_protected() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [one, two, three] = [1, 2, 3].map(|number| lab.node(number));
    Replicated::start(&lab, "100").await;
    ha(one, &["add", "vm:100"]).await;
    is_protected(one, two).await;

    for (command, node, primary, replica) in
        [("enable", one, two, three), ("disable", one, one, three), ("enable", three, one, two)]
    {
        cli::done(two, &["maintenance", command, node.name()]).await;
        if command == "enable" {
            let record = fixture::record(two, "100").await;
            assert_eq!((record.state, &*record.replica), (State::Current, replica.name()), "the drain waits");
        }
        is_protected(primary, replica).await;
        fixture::writes(primary, "100").await;
        fixture::assert_has_acknowledged(primary, replica, "100");
    }

    super::copies::wait_for_files(three, "100", 0).await;
}

/// Waits for the verdict on the only HA resource.
async fn is_protected(primary: &Node, replica: &Node) {
    service_shows(primary, "it is protected", |it| {
        it["node"] == primary.name()
            && it["replicas"][0] == replica.name()
            && it["protection"]["state"] == "protected"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts three nodes"]
async fn long_a_rolling_update_neither_restarts_a_replicated_vm_nor_copies_its_disk() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let Replicated { primary, replica, vmid } = Replicated::start(&lab, "100").await;
    ha(primary, &["add", "vm:100"]).await;
    service_shows(primary, "it is protected", |it| it["replicas"][0] == replica.name()).await;
    lab.all().into_iter().for_each(rolling_update::configure);
    let generation = fixture::record(primary, vmid).await.generation;

    rolling_update::update(primary, "start --detach", 0).await;
    let mut rebooted = 0;
    wait::within("the update has ended", 10 * cluster_tests::PATIENCE, async || {
        for node in lab.all().into_iter().filter(|node| rolling_update::file(node, "reboot").exists()) {
            assert!(!guest_tests::process::can_run(node, vmid), "{} reboots under the VM", node.name());
            let record = fixture::record(node, vmid).await;
            assert_ne!(record.primary, node.name(), "it reboots with the only current copy");
            // The replica of a node that an administrator had drained would move by now.
            if record.replica == node.name() {
                tokio::time::sleep(Duration::from_secs(15)).await;
            }
            node.stop().await.expect("the node stops");
            node.kill(None).await.expect("the node is off");
            ["reboot", "run/reboot-required"].into_iter().for_each(|name| rolling_update::remove(node, name));
            node.start().await.expect("the node starts");
            rebooted += 1;
        }
        let status = rolling_update::status(lab.node(3)).await;
        assert_ne!(status["state"], "failed", "{status:#}");
        if status["state"] == "succeeded" { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    assert_eq!(rebooted, 3);
    let record = fixture::wait_for(primary, vmid, State::Current).await;
    // A restart of the VM, like a copy, would have begun a new generation.
    assert_eq!((&*record.primary, record.generation), (primary.name(), generation));
    is_protected(primary, replica).await;
    fixture::writes(primary, vmid).await;
    fixture::assert_equal(primary, replica, vmid).await;
}
