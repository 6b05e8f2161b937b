//! Fencing in a cluster of one upgraded node and two nodes of release 0.2.0.

use std::fs;

use cluster_tests::{Lab, wait};
use compat_tests::{
    nodes::{self, ok, ok_with, run, until_prints},
    release::{Release, current_programs},
};
use guest_tests::{
    create, pid,
    process::{can_run, pid_in, run_file, thread_states},
    status_is,
};
use playground::Node;
use serde_json::Value;

/// Has a disk on the shared storage.
const SHARED: &str = "100";
/// Has no disk, so only the lease can end a suspended copy.
const DISKLESS: &str = "101";
/// Has a local disk, and is therefore exempt on an upgraded node.
const PINNED: &str = "102";
/// Is created after the upgrade.
const LATE: &str = "103";

const SMALL: &str = "--memory 16 --vga none --kvm 0";
const STORAGES: &str = "\
dir: local
\tpath /var/lib/vz
\tcontent images
\tshared 1

dir: own
\tpath /mnt/own
\tcontent images
";

/// Waits until the node's last renewal has the VM in the list `key`.
async fn renewal_lists(node: &Node, key: &str, vmid: &str) {
    let line = format!("pvecm cfg get nodes/{}/lrm_status", node.name());
    wait::until(&format!("VM {vmid} is {key}"), async || {
        let text = run(node, &line, "").await.out;
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        status[key].to_string().contains(vmid).then_some(()).ok_or(text)
    })
    .await;
}

/// Starts a VM, adds it to HA, and returns its PID once it is guarded.
async fn protect(node: &Node, vmid: &str) -> i32 {
    ok(node, &format!("qm start {vmid}")).await;
    ok(node, &format!("ha-manager add vm:{vmid}")).await;
    renewal_lists(node, "guarded", vmid).await;
    pid(node, vmid).await
}

/// Waits until the guard of release 0.2.0, which only kills, has been replaced.
async fn has_current_guard(node: &Node, vmid: &str) {
    wait::until(&format!("VM {vmid} has a current guard"), async || {
        let command = pid_in(node, vmid, "guard.pid")
            .and_then(|guard| fs::read_to_string(format!("/proc/{guard}/cmdline")).ok())
            .unwrap_or_default();
        command.contains("--guest").then_some(()).ok_or(command)
    })
    .await;
}

/// The node on which a VM can run. There must not be two.
fn runner<'a>(lab: &'a Lab, vmid: &str) -> Option<&'a str> {
    let names: Vec<&str> = lab.all().into_iter().filter(|node| can_run(node, vmid)).map(Node::name).collect();
    assert!(names.len() <= 1, "VM {vmid} runs on {names:?}");
    names.first().copied()
}

/// Waits for a condition, and checks meanwhile that no VM runs twice and that the exempt one keeps running on hp1.
async fn wait_for(lab: &Lab, what: &str, condition: impl Fn() -> bool) {
    wait::until(what, async || {
        let runners = [PINNED, SHARED, DISKLESS, LATE].map(|vmid| runner(lab, vmid));
        assert_eq!(runners[0], Some("hp1"), "the exempt VM was fenced");
        condition().then_some(()).ok_or(format!("{runners:?}"))
    })
    .await;
}

fn partition(lab: &Lab, groups: &str) {
    lab.playground().partition(&groups.parse().expect("a partition")).expect("root can partition");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.2.0"]
async fn long_beside_old_nodes_a_suspended_vm_continues_or_is_taken_over_and_never_runs_twice() {
    if !nodes::can_isolate() {
        return;
    }
    let lab = nodes::isolated(&Release { commit: "4a7987d".into() }.programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    nodes::share_storage(&lab).await;
    let (released, old) = (lab.node(1), lab.node(2));
    fs::create_dir_all(nodes::path(released, "mnt/own")).expect("a directory");
    ok_with(released, "pvecm cfg put storage.cfg", STORAGES).await;
    create(released, SHARED, &[]).await;
    ok(released, &format!("qm create {DISKLESS} {SMALL}")).await;
    ok(released, &format!("qm create {PINNED} {SMALL} --virtio0 own:0.01")).await;
    let taken = [protect(released, SHARED).await, protect(released, DISKLESS).await];
    let pinned = protect(released, PINNED).await;

    let upgraded = &released.with_bin_dir(&current_programs());
    upgraded.stop().await.expect("the daemons stop");
    upgraded.start().await.expect("the daemons start");
    lab.settled(&lab.all()).await;
    for vmid in [SHARED, DISKLESS, PINNED] {
        has_current_guard(upgraded, vmid).await;
    }
    renewal_lists(upgraded, "exempt", PINNED).await;
    wait::until("the long lease of the upgrade has ended", async || {
        let status: Value =
            serde_json::from_str(&run(upgraded, "pvecm cfg get nodes/hp1/lrm_status", "").await.out)
                .unwrap_or_default();
        status["lifetime_ms"].as_u64().filter(|lifetime| *lifetime <= 30_000).ok_or(status)
    })
    .await;

    // A manager of 0.2.0 takes over from the upgraded node, and leaves the exempt VM alone.
    partition(&lab, "hp1/hp2,hp3");
    let is_elsewhere = |vmid: &str| runner(&lab, vmid).is_some_and(|node| node != "hp1");
    wait_for(&lab, "old nodes run both VMs", || is_elsewhere(SHARED) && is_elsewhere(DISKLESS)).await;
    assert!(thread_states(taken[1]).contains('T'), "the VM of 0.2.0 was killed instead of suspended");
    until_prints(old, "ha-manager status", "service vm:102 (hp1, fence)").await;
    let log = fs::File::open(run_file(upgraded, DISKLESS, "guard.log")).expect("the guard has a log");
    lab.playground().heal().expect("root can heal");
    let have_ended = || taken.iter().all(|copy| thread_states(*copy).is_empty());
    wait_for(&lab, "the suspended copies have ended", have_ended).await;
    let log = std::io::read_to_string(log).expect("the log is text");
    assert!(!log.contains("thawing"), "{log}");
    lab.settled(&lab.all()).await;

    // In an outage of all links, the old nodes kill their VMs, and the upgraded one suspends its own.
    ok(upgraded, &format!("qm create {LATE} {SMALL}")).await;
    let late = protect(upgraded, LATE).await;
    partition(&lab, "hp1/hp2/hp3");
    let fenced = [SHARED, DISKLESS, LATE];
    wait_for(&lab, "all VMs are fenced", || fenced.iter().all(|vmid| runner(&lab, vmid).is_none())).await;
    // A manager of 0.2.0 does not wait for absent nodes, so the upgraded node is part of the first quorum.
    partition(&lab, "hp1,hp2/hp3");
    wait_for(&lab, "all VMs run again", || fenced.iter().all(|vmid| runner(&lab, vmid).is_some())).await;
    lab.playground().heal().expect("root can heal");
    lab.settled(&lab.all()).await;
    for (vmid, process) in [(LATE, late), (PINNED, pinned)] {
        status_is(upgraded, vmid, "running").await;
        assert_eq!(pid(upgraded, vmid).await, process, "VM {vmid} has restarted");
    }
}
