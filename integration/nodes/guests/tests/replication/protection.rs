//! `ha-manager add` alone protects a VM with local disks, and a replica that is lost for good is replaced.

use cluster_tests::{Lab, cli, wait};
use guest_tests::{done, ha, has_qemu, pid, qm_line, run, run_ok, run_refused, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::Node;
use quorate_formats::replication::sync::State;

use super::fixture::{self, Replicated, service_shows};

fn named<'a>(lab: &'a Lab, name: &str) -> &'a Node {
    lab.playground().node(name).expect("a node of the cluster")
}

/// Waits until VM 100 has a current replica on another node than the `former` ones.
async fn is_replaced<'a>(lab: &'a Lab, primary: &Node, former: &[&Node]) -> &'a Node {
    let record =
        wait::within("another node has a current replica", 2 * cluster_tests::PATIENCE, async || {
            let record = fixture::record(primary, "100").await;
            let is_new = former.iter().all(|node| node.name() != record.replica);
            if is_new && record.state == State::Current { Ok(record) } else { Err(format!("{record:?}")) }
        });
    named(lab, &record.await.replica)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_protects_a_running_vm_and_a_failover_loses_no_write() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let primary = lab.node(1);
    fixture::create_vm(primary, "100").await;
    done(primary, &["start", "100"]).await;
    fixture::writes(primary, "100").await;
    let qemu = pid(primary, "100").await;

    let added = run(primary, "ha-manager", &["add", "vm:100"]).await;
    assert!(added.ok && !added.err.contains("warning"), "{added:?}");
    let replica = named(&lab, &fixture::wait_for(primary, "100", State::Current).await.replica);
    let note = format!("job 100-0 copies virtio0 (11M) to node '{}'", replica.name());
    assert!(added.err.contains(&note), "{added:?}");
    run_refused(primary, "ha-manager", &["add", "vm:100"], "HA_RESOURCE_EXISTS").await;
    ha(primary, &["set", "vm:100", "--replica", "auto"]).await;
    assert_eq!(cli::done(primary, &["cfg", "get", "replication.cfg"]).await.matches("local: ").count(), 1);
    service_shows(replica, "it is protected", |it| it["replicas"][0] == replica.name()).await;
    fixture::writes(primary, "100").await;
    assert_eq!(pid(primary, "100").await, qemu, "it has not rebooted");

    // The guest's output is lost with its node, so it is read from the frozen VM.
    kill(Pid::from_raw(qemu), Signal::SIGSTOP).expect("the VM runs");
    let acknowledged = fixture::acknowledged(primary, "100");
    primary.kill(None).await.expect("it is killed");
    service_shows(replica, "it is recovered", |it| it["node"] == replica.name() && it["state"] == "started")
        .await;
    status_is(replica, "100", "running").await;
    assert!(
        !acknowledged.is_empty() && acknowledged.is_subset(&fixture::blocks(&fixture::disk(replica, "100")))
    );
    fixture::writes(replica, "100").await;

    let removed = run(replica, "ha-manager", &["remove", "vm:100"]).await;
    assert!(removed.ok && removed.err.contains("replication job 100-0 stays"), "{removed:?}");
    assert!(run_ok(replica, "pvesr", &["list"]).await.contains("100-0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_opts_out_or_cannot_be_replicated_is_still_added() {
    let lab = Lab::cluster(3).await;
    let (node, target) = (lab.node(1), lab.node(3));
    qm_line(node, "create 100 --memory 16 --kvm 0 --virtio0 local:0.004,format=raw").await;
    qm_line(node, "create 101 --memory 16 --kvm 0 --virtio0 local:0.004,format=raw,cache=unsafe").await;

    run_refused(node, "ha-manager", &["add", "100", "--replica", "hp9"], "NODE_UNKNOWN").await;
    run_refused(node, "ha-manager", &["add", "100", "--replica", node.name()], "HA_SETTING_INVALID").await;
    ha(node, &["add", "100", "--state", "stopped", "--replica", "none"]).await;
    ha(node, &["set", "100", "--comment", "unchanged"]).await;
    let added = run(node, "ha-manager", &["add", "101", "--state", "stopped"]).await;
    assert!(added.ok && added.err.lines().count() == 1, "{added:?}");
    for part in ["warning: ", "cache=unsafe", "ha-manager set vm:101 --replica auto"] {
        assert!(added.err.contains(part), "{added:?}");
    }
    run_refused(node, "ha-manager", &["set", "101", "--replica", "auto"], "REPLICATION_UNSUPPORTED").await;
    let config = ha(node, &["config"]).await;
    assert!(
        config.contains("vm:100") && config.contains("vm:101") && !config.contains("replica"),
        "{config}"
    );
    for vmid in ["100", "101"] {
        assert_eq!(fixture::find_record(node, vmid).await, None);
    }

    ha(node, &["set", "100", "--replica", target.name()]).await;
    assert_eq!(fixture::record(node, "100").await.replica, target.name());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_node_stays_offline_or_is_removed_is_replaced() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(5).await;
    let Replicated { primary, replica: first, vmid } = Replicated::start(&lab, "100").await;
    let qemu = pid(primary, vmid).await;

    // The default timeout outlasts the test, so only the removal can be the cause.
    first.kill(None).await.expect("it is killed");
    lab.settled(&[1, 3, 4, 5].map(|number| lab.node(number))).await;
    fixture::wait_for(primary, vmid, State::Stale).await;
    cli::done(primary, &["delnode", first.name()]).await;
    let second = is_replaced(&lab, primary, &[first]).await;

    cli::put(primary, "datacenter.cfg", "placement: replica-timeout=10\n").await;
    second.kill(None).await.expect("it is killed");
    let third = is_replaced(&lab, primary, &[first, second]).await;

    fixture::writes(primary, vmid).await;
    assert_eq!(pid(primary, vmid).await, qemu, "it has not rebooted");
    fixture::assert_has_acknowledged(primary, third, vmid);
    fixture::assert_equal(primary, third, vmid).await;
    let line = format!("moves to node '{}', because node '{}' has been offline", third.name(), second.name());
    crate::strays::prints(primary, "log", &line).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_vms_replica_is_replaced_unless_its_own_copy_is_missing() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let Replicated { primary, replica: first, vmid } = Replicated::start(&lab, "100").await;
    let second = lab.node(3);
    done(primary, &["stop", vmid]).await;

    let (disk, aside) = (fixture::disk(primary, vmid), primary.root().as_path().join("aside"));
    let directory = disk.parent().expect("it has a directory");
    std::fs::rename(directory, &aside).expect("our directory");
    for node in [primary, second] {
        run_refused(node, "pvesr", &["update", "100-0", "--target", second.name()], "STORAGE_UNUSABLE").await;
    }
    std::fs::rename(&aside, directory).expect("our directory");

    cli::put(primary, "datacenter.cfg", "placement: replica-timeout=10\n").await;
    first.kill(None).await.expect("it is killed");
    assert_eq!(is_replaced(&lab, primary, &[first]).await.name(), second.name());
    assert_eq!(guest_tests::status(primary, vmid).await, "stopped");
    fixture::assert_has_acknowledged(primary, second, vmid);
    fixture::assert_equal(primary, second, vmid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_former_replica_can_be_promoted_while_the_new_one_is_incomplete() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let Replicated { primary, replica: former, vmid } = Replicated::start(&lab, "100").await;
    let (next, volume) = (lab.node(3), "local:100/vm-100-disk-0.raw");
    // A foreign volume of that name keeps the new replica from beginning.
    let foreign = fixture::disk(next, vmid);
    std::fs::create_dir_all(foreign.parent().expect("it has a directory")).expect("our directory");
    std::fs::write(&foreign, [0; 512]).expect("our directory");
    let acknowledged = fixture::acknowledged(primary, vmid);

    run_ok(primary, "pvesr", &["update", "100-0", "--target", next.name()]).await;
    let moving = fixture::record(primary, vmid).await;
    assert_eq!((moving.is_partial, moving.complete_copy()), (true, Some(former.name())));
    let freed = run(former, "pvesm", &["free", volume]).await;
    assert!(!freed.ok && freed.err.contains("replica"), "{freed:?}");

    primary.kill(None).await.expect("it is killed");
    lab.settled(&[former, next]).await;
    let promote = ["promote", "100-0", "--node-is-off", primary.name()];
    run_refused(next, "pvesr", &promote, "REPLICA_NOT_CURRENT").await;
    run_ok(next, "pvesr", &[&promote[..], &["--accept-data-loss"]].concat()).await;
    assert!(acknowledged.is_subset(&fixture::blocks(&fixture::disk(former, vmid))));
    done(former, &["start", vmid]).await;
    fixture::writes(former, vmid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_and_restarts_keep_tokens_hashed_and_let_a_replica_move() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(4).await;
    let Replicated { primary, replica: former, vmid } = Replicated::start(&lab, "100").await;
    let next = lab.node(3);
    lab.node(4).kill(None).await.expect("it is killed");
    // No running configd has then heard the lost node's level.
    for node in [primary, former, next] {
        node.kill(Some("configd")).await.expect("it runs");
    }
    lab.settled(&[primary, former, next]).await;
    wait::until("a token is added", async || {
        let said = run(primary, "pveum", &["user", "token", "add", "root@pam", "late"]).await;
        if said.ok { Ok(()) } else { Err(said.err) }
    })
    .await;
    let secrets = run_ok(primary, "pvecm", &["cfg", "get", "priv/token.cfg"]).await;
    assert!(secrets.contains("root@pam!late sha256="), "{secrets}");

    wait::until("the replica may move", async || {
        let said = run(primary, "pvesr", &["update", "100-0", "--target", next.name()]).await;
        if said.ok { Ok(()) } else { Err(said.err) }
    })
    .await;
    assert_eq!(is_replaced(&lab, primary, &[former]).await.name(), next.name());
    done(primary, &["stop", vmid]).await;
    fixture::assert_equal(primary, next, vmid).await;
}
