//! A replicated VM where quorum does not come from a majority of nodes: with a QDevice, and under an override.

use std::time::{Duration, Instant};

use cluster_tests::{Lab, cli, networks, pair, wait};
use guest_tests::{done, ha, has_qemu, pid, refused, run, run_ok, status_is};
use quorate_formats::replication::sync::State;

use super::fixture::{
    self, Replicated, acknowledged, assert_has_acknowledged, record, service_shows, wait_for, writes,
};

#[tokio::test(flavor = "multi_thread")]
async fn under_an_override_only_an_operator_gives_up_the_replica() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let Replicated { primary, replica, vmid } = Replicated::start(&lab, "100").await;
    for stopped in ["101", "102"] {
        fixture::create(primary, stopped, replica).await;
        done(primary, &["start", stopped]).await;
        wait_for(primary, stopped, State::Current).await;
        done(primary, &["stop", stopped]).await;
    }
    // The third node goes first, so that no majority sees the loss of the replica.
    for node in [lab.node(3), replica] {
        node.kill(None).await.expect("it is killed");
    }
    wait::votes_until(primary, "no quorum", |votes| !votes.quorate).await;
    cli::done(primary, &["expected", "1"]).await;
    wait::until("the job names the remedy", async || {
        let status = run(primary, "pvesr", &["status", "--guest", vmid, "-o", "json"]).await;
        if status.out.contains("pvesr disable") { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    refused(primary, &["start", "101"], "REPLICA_NOT_CURRENT").await;
    refused(primary, &["disk", "resize", "101", "virtio0", "+1M"], "REPLICA_NOT_CURRENT").await;
    let path = "nodes/hp1/qemu-server/101.conf";
    let config = cli::done(primary, &["cfg", "get", path]).await;
    cli::put(primary, path, &config.replace("aio=threads", "aio=threads,replicate=0")).await;
    assert!(!run(primary, "qm", &["start", "101"]).await.ok);
    cli::put(primary, path, &config).await;
    for vmid in [vmid, "101"] {
        assert_eq!(record(primary, vmid).await.state, State::Current);
    }
    assert_has_acknowledged(primary, replica, vmid);

    for vmid in [vmid, "101"] {
        run_ok(primary, "pvesr", &["disable", &format!("{vmid}-0")]).await;
    }
    done(primary, &["start", "101"]).await;
    for vmid in [vmid, "101"] {
        writes(primary, vmid).await;
        assert_eq!(record(primary, vmid).await.state, State::Stale);
    }

    // Two of three nodes are a majority again, although the override lasts.
    refused(primary, &["start", "102"], "REPLICA_NOT_CURRENT").await;
    lab.node(3).start().await.expect("it starts");
    wait::quorate_with(&[primary, lab.node(3)], &[1, 3]).await;
    wait::until("the VM starts without its replica", async || {
        let started = run(primary, "qm", &["start", "102"]).await;
        if started.ok { Ok(()) } else { Err(started.err) }
    })
    .await;
    writes(primary, "102").await;
    assert_eq!(record(lab.node(3), "102").await.state, State::Stale);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for a QNetd server three times"]
async fn long_with_a_qdevice_either_node_survives_the_other_and_a_stale_replica_waits() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let (lab, _qnetd) = pair::with_qdevice().await;
    let Replicated { primary: first, replica: second, vmid } = Replicated::start(&lab, "100").await;
    ha(first, &["add", "vm:100"]).await;
    service_shows(first, "it is protected", |it| it["replicas"][0] == second.name()).await;

    // Without its cable, the replica's node closes no connection, so the server waits for its timeout.
    let (qemu, groups) = (pid(first, vmid).await, "hp1,qnetd/hp2".parse().expect("names of nodes"));
    lab.playground().partition(&groups).expect("root may do this");
    let began = Instant::now();
    writes(first, vmid).await;
    println!("writing again after {:?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(20), "paused for {:?}", began.elapsed());
    assert_eq!((pid(first, vmid).await, record(first, vmid).await.state), (qemu, State::Stale));

    // The replica returns alone, with a store in which it is still current, and gets the server's vote.
    let written = acknowledged(first, vmid);
    for node in [second, first] {
        node.kill(None).await.expect("it is killed");
    }
    lab.playground().heal().expect("root may do this");
    second.start().await.expect("it boots");
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert!(!guest_tests::process::can_run(second, vmid), "an outdated replica was promoted");

    first.start().await.expect("it boots");
    service_shows(second, "it is protected again", |it| {
        it["node"] == first.name() && it["state"] == "started" && it["replicas"][0] == second.name()
    })
    .await;
    writes(first, vmid).await;
    let written = &written | &acknowledged(first, vmid);
    first.kill(None).await.expect("it is killed");
    service_shows(second, "it runs on its replica", |it| {
        it["node"] == second.name() && it["state"] == "started"
    })
    .await;
    status_is(second, vmid, "running").await;
    writes(second, vmid).await;
    assert!(written.is_subset(&fixture::blocks(&fixture::disk(second, vmid))));

    // The former primary returns alone, and its outdated record calls it the primary of a current replica.
    second.kill(None).await.expect("it is killed");
    first.start().await.expect("it boots");
    wait::votes_until(first, "it has a ring", |votes| votes.ring_present).await;
    cli::done(first, &["expected", "2"]).await;
    wait::within("the start is rejected", Duration::from_secs(120), async || {
        let log = cli::pvecm(first, &["log"]).await.out;
        if log.contains("quorum is overridden") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(!guest_tests::process::can_run(first, vmid), "an outdated copy was started");
}
