//! Guests that run on a node without their configuration or lease: an only instance survives, and a second one does not.

use std::{
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, networks, wait};
use guest_tests::{containers, counted, create, ha, has_qemu, pid, qm, qm_line, refused};
use playground::Node;

/// Without a disk, no image lock hides a second instance.
pub(crate) const DISKLESS: &str = "--memory 16 --vga none --kvm 0 --startup down=1";

pub(crate) fn is_alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Waits until the output of a `pvecm` command contains `text`.
pub(crate) async fn prints(node: &Node, line: &str, text: &str) {
    wait::until(&format!("'pvecm {line}' prints '{text}'"), async || {
        let said = cli::pvecm(node, &line.split(' ').collect::<Vec<_>>()).await;
        if said.out.contains(text) { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
}

pub(crate) async fn move_config(node: &Node, file: &str, from: &str, to: &str) {
    let directory = file.split('/').next().expect("a directory");
    cli::done(node, &["cfg", "mkdir", "-p", &format!("nodes/{to}/{directory}")]).await;
    cli::done(node, &["cfg", "mv", &format!("nodes/{from}/{file}"), &format!("nodes/{to}/{file}")]).await;
}

/// Moves the configuration of a VM that runs on hp1 to hp2, and asserts that guestd logs that within 5 s. A slow attempt is
/// repeated twice, because a loaded host can delay any single one.
async fn assert_noticed_in_time(first: &Node, vmid: u32) {
    let conflict = format!("guest {vmid} has a process on 'hp1', but its configuration is on 'hp2'");
    let (file, mut delays) = (format!("qemu-server/{vmid}.conf"), Vec::new());
    let reports = || fs::read_to_string(first.log("guestd")).unwrap_or_default().matches(&conflict).count();
    for attempt in 1..=3 {
        // One conflict can be logged more than once.
        let before = reports();
        move_config(first, &file, "hp1", "hp2").await;
        let began = Instant::now();
        wait::until(&conflict, async || (reports() > before).then_some(()).ok_or("not yet")).await;
        let delay = began.elapsed();
        println!("guest {vmid} was reported after {delay:?}");
        if delay <= Duration::from_secs(5) {
            return;
        }
        delays.push(delay);
        move_config(first, &file, "hp2", "hp1").await;
        wait::until("the conflict ends", async || {
            let log = cli::done(first, &["log"]).await;
            let ends = log.matches(&format!("guest {vmid} belongs to this node again")).count();
            (ends >= attempt).then_some(()).ok_or(log)
        })
        .await;
    }
    panic!("guest {vmid} was reported only after {delays:?}");
}

async fn exits(pid: i32) {
    wait::until("the second instance exits", async || if is_alive(pid) { Err(pid) } else { Ok(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_only_instance_is_reported_and_survives_but_a_second_one_is_killed() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    qm_line(second, &format!("create 101 {DISKLESS} --start 1")).await;
    qm_line(second, "migrate 101 hp1 --online").await;
    create(first, "100", &[]).await;
    qm_line(first, "start 100").await;
    let (only, doubled) = (pid(first, "100").await, pid(first, "101").await);
    qm_line(first, &format!("create 103 {DISKLESS} --start 1")).await;
    ha(first, &["add", "vm:103"]).await;

    assert_noticed_in_time(first, 100).await;
    let conflict = "guest 100 has a process on 'hp1', but its configuration is on 'hp2'";
    prints(second, "log", conflict).await;
    prints(second, "doctor", conflict).await;
    cli::put(first, "priv/lease/100", "damaged\n").await;
    prints(second, "log", "its lease file is invalid").await;
    cli::done(first, &["cfg", "rm", "priv/lease/100"]).await;
    prints(second, "cfg get priv/lease/100", "node: hp1").await;
    refused(second, &["start", "100"], "LEASE_HELD").await;
    let log = cli::done(second, &["log"]).await;
    assert!(!log.contains("guest 101 has a process") && !log.contains("guest 101 was running"), "{log}");

    // The files as a merge leaves them.
    move_config(first, "qemu-server/101.conf", "hp1", "hp2").await;
    wait::until("a second instance starts", async || {
        cli::put(second, "priv/lease/101", "node: hp2\nsince: 1\n").await;
        let said = qm(second, &["start", "101"]).await;
        if said.ok { Ok(()) } else { Err(said.err) }
    })
    .await;
    let (began, survivor) = (Instant::now(), pid(second, "101").await);
    exits(doubled).await;
    println!("killed after {:?}", began.elapsed());
    prints(second, "log", "guest 101 was running on both 'hp1' and 'hp2'").await;

    // Both sides of the merge have created a VM 102.
    qm_line(first, &format!("create 102 {DISKLESS} --start 1")).await;
    let unrelated = pid(first, "102").await;
    move_config(first, "qemu-server/102.conf", "hp1", "hp2").await;
    let config = "memory: 16\nvga: none\nkvm: 0\nsmbios1: uuid=11111111-1111-4111-8111-111111111111\n";
    cli::put(second, "nodes/hp2/qemu-server/102.conf", config).await;
    cli::put(second, "priv/lease/102", "node: hp2\nsince: 1\n").await;
    qm_line(second, "start 102").await;
    prints(second, "log", "its VMID now belongs to another guest").await;

    // The same deadline applies to an HA guest.
    prints(first, "cfg get nodes/hp1/lrm_status", "\"guarded\":[\"vm:103").await;
    assert_noticed_in_time(first, 103).await;
    move_config(first, "qemu-server/103.conf", "hp2", "hp1").await;
    prints(first, "log", "guest 103 belongs to this node again").await;

    // An offline holder may run the guest.
    third.kill(None).await.expect("the node runs");
    lab.settled(&[first, second]).await;
    move_config(first, "qemu-server/100.conf", "hp2", "hp3").await;
    cli::put(first, "priv/lease/100", "node: hp3\nsince: 1\n").await;
    prints(first, "log", "so it is paused").await;
    first.kill(Some("guestd")).await.expect("guestd runs");
    prints(first, "doctor", "so it is paused").await;
    assert!(qm_line(first, "status 100 --at hp1").await.contains("paused"));
    qm_line(first, "start 100 --node-is-off hp3").await;
    prints(first, "log", "guest 100 belongs to this node again").await;
    counted(first, "100", 3).await;
    assert_eq!((pid(first, "100").await, pid(second, "101").await), (only, survivor));
    assert!(is_alive(unrelated));
    qm_line(first, "stop 102 --skiplock --at hp1").await;
    assert!(!cli::pvecm(first, &["doctor"]).await.out.contains("GUEST_STRAY"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for an HA takeover"]
async fn long_one_instance_of_each_guest_survives_a_merge() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(3).await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    for vmid in [100, 101] {
        qm_line(second, &format!("create {vmid} {DISKLESS} --start 1")).await;
    }
    ha(second, &["add", "vm:101"]).await;
    prints(first, "cfg get nodes/hp2/lrm_status", "\"guarded\":[\"").await;
    lab.playground().partition(&"hp1/hp2,hp3".parse().unwrap()).unwrap();
    wait::votes_until(first, "hp1 is alone", |votes| votes.total_votes == 1).await;
    cli::done(first, &["expected", "1", "--yes"]).await;
    qm_line(first, "start 100 --node-is-off hp2").await;
    guest_tests::status_is(first, "101", "running").await;
    let winners = [pid(first, "100").await, pid(first, "101").await];
    let losers = [pid(second, "100").await, pid(second, "101").await];
    assert!(winners.into_iter().chain(losers).all(is_alive));

    lab.playground().heal().unwrap();
    wait::quorate_with(&lab.all(), &[1, 2, 3]).await;
    let began = Instant::now();
    for pid in losers {
        exits(pid).await;
    }
    println!("killed after {:?}", began.elapsed());
    prints(first, "log", "guest 100 was running on both").await;
    assert_eq!([pid(second, "100").await, pid(second, "101").await], winners);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats the test of VMs with LXC"]
async fn long_a_stray_container_is_frozen_resumed_and_killed() {
    if !containers::has_lxc() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    containers::create(first, "137", &[]).await;
    let copy = second
        .root()
        .as_path()
        .join(containers::image(first, "137").strip_prefix(first.root().as_path()).unwrap());
    fs::create_dir_all(copy.parent().unwrap()).unwrap();
    fs::copy(containers::image(first, "137"), copy).unwrap();
    containers::pct(first, &["start", "137"]).await;
    let init = containers::first_process(first, "137").await;
    third.kill(None).await.expect("the node runs");
    lab.settled(&[first, second]).await;

    cli::put(first, "priv/lease/137", "node: hp3\nsince: 1\n").await;
    prints(first, "log", "--node-is-off hp3' on 'hp1'\n").await;
    containers::pct(first, &["start", "137", "--node-is-off", "hp3"]).await;
    containers::counted(first, "137", 2).await;
    assert!(is_alive(init));

    move_config(first, "lxc/137.conf", "hp1", "hp2").await;
    cli::put(second, "priv/lease/137", "node: hp2\nsince: 1\n").await;
    containers::pct(second, &["start", "137"]).await;
    exits(init).await;
    containers::counted(second, "137", 2).await;

    // Both sides of a merge have created a container 138.
    containers::create(first, "138", &["--net0", "name=eth0,hwaddr=02:00:00:00:01:38"]).await;
    containers::pct(first, &["start", "138"]).await;
    let unrelated = containers::first_process(first, "138").await;
    move_config(first, "lxc/138.conf", "hp1", "hp2").await;
    let config = "rootfs: local:138/vm-138-disk-0.raw\nnet0: name=eth0,hwaddr=02:00:00:00:02:38\n";
    cli::put(second, "nodes/hp2/lxc/138.conf", config).await;
    cli::put(second, "priv/lease/138", "node: hp2\nsince: 1\n").await;
    prints(second, "log", "its VMID now belongs to another guest").await;
    assert!(is_alive(unrelated));
}
