//! High availability with real QEMU on three real nodes: whatever happens to the node of a guest, the guest runs again elsewhere, and
//! never twice.
//!
//! The nodes share a machine here, so one clock sees both processes: at no time are two of them there. That QEMU locks its
//! images would hide a mistake; what is looked at are processes, not counts.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, mount, wait};
use guest_tests::{
    cluster_with_shared_storage, counted, create, done, ha, has_qemu, pid, printed, qm, run, status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use playground::{Groups, Node};

/// The longest time from the loss of a node until its guest runs elsewhere: what `ha-manager status` promises is 13 s, the rest is for the
/// ring, the start, and a machine that does other things as well.
const BACK: Duration = Duration::from_secs(40);
/// Storage that all nodes have.
const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n";

/// A cluster whose nodes have their disks in one place, with a guest under high availability that runs on the third.
async fn cluster() -> Lab {
    let lab = cluster_with_shared_storage(STORAGE).await;
    let node = lab.node(3);
    create(node, "100", &["--startup", "down=1"]).await;
    lab
}

/// The process of the guest on a node, if it has one, seen without asking anybody.
fn process(node: &Node) -> Option<i32> {
    let file = node.root().run_dir().join("guests/100/pid");
    let pid: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let of_node = node.root().run_dir().join("guests/100/qmp.sock");
    String::from_utf8_lossy(&command).contains(&*of_node.to_string_lossy()).then_some(pid)
}

/// Waits until the guest runs on another node than before. At no moment may two nodes have a process of it.
async fn comes_back<'a>(lab: &'a Lab, lost: &Node, began: Instant) -> &'a Node {
    let mut ended = None;
    let found = wait::until("the guest runs elsewhere", async || {
        let have: Vec<&Node> = lab.all().into_iter().filter(|node| process(node).is_some()).collect();
        assert!(have.len() < 2, "{} and {} both have a process", have[0].name(), have[1].name());
        match have.first() {
            Some(node) if node.name() != lost.name() => Ok(node.name().to_owned()),
            Some(_) => Err("it still runs where it was".to_owned()),
            None => {
                ended.get_or_insert_with(|| began.elapsed());
                Err("it runs nowhere".to_owned())
            }
        }
    })
    .await;
    let node = lab.playground().node(&found).expect("a node of this lab");
    status_is(node, "100", "running").await;
    let back = began.elapsed();
    println!("{} lost: its guest ended after {ended:?}, and ran on {found} after {back:?}", lost.name());
    assert!(back < BACK, "{back:?}");
    counted(node, "100", 3).await;
    node
}

/// All processes of a node but its guests and their guards.
fn daemons(node: &Node) -> Vec<Pid> {
    let names = [
        "quorate-node",
        "membershipd",
        "quorumd",
        "configd",
        "guestd",
        "migrationd",
        "had",
        "clusterd",
        "gatewayd",
    ];
    names.iter().filter_map(|name| node.pid(name)).map(Pid::from_raw).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_survives_the_loss_of_its_node_and_never_runs_twice() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let first = lab.node(3);
    ha(first, &["add", "vm:100"]).await;
    status_is(first, "100", "running").await;
    counted(first, "100", 3).await;

    // Its node loses its power.
    let began = Instant::now();
    first.kill(None).await.expect("the node runs");
    let has_it = comes_back(&lab, first, began).await;
    first.start().await.expect("the node starts");
    lab.settled(&lab.all()).await;
    let own = done(first, &["list"]).await;
    assert!(!own.contains("100"), "it is no longer its guest: {own}");

    // Its new node is emptied: high availability is asked to do that.
    let other = lab.node(if has_it.name() == "hp1" { 2 } else { 1 });
    let said =
        cli::pvecm(other, &["evacuate", has_it.name(), "--target", other.name(), "--bwlimit", "0"]).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    assert!(said.out.contains("1 guest(s) migrated") && !said.out.contains("downtime"), "{said:?}");
    assert!(said.err.contains("--bwlimit are ignored"), "{said:?}");
    counted_on(other).await;
}

/// Only the guard is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_guest_whose_daemons_stand_still_is_ended_by_its_guard_and_runs_elsewhere() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let second = lab.node(3);
    ha(second, &["add", "vm:100"]).await;
    counted_on(second).await;

    let began = Instant::now();
    let stopped = daemons(second);
    for daemon in &stopped {
        kill(*daemon, Signal::SIGSTOP).expect("it runs");
    }
    let third = comes_back(&lab, second, began).await;
    for daemon in &stopped {
        // The supervisor may have replaced some of them by now.
        let _ = kill(*daemon, Signal::SIGCONT);
    }
    lab.settled(&lab.all()).await;
    assert!(process(third).is_some() && process(second).is_none(), "what woke up started nothing");
    let status = ha(third, &["status"]).await;
    assert!(status.starts_with("quorum OK\nmaster hp"), "{status}");
    assert!(status.ends_with(&format!("service vm:100 ({}, started)\n", third.name())), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_cut_off_ends_its_guest_before_another_starts_it() {
    if !has_qemu() || !geteuid().is_root() {
        playground::skip::not_tested("a guest in a partition needs QEMU, root and nftables");
        return;
    }
    let lab = cluster().await;
    let node = lab.node(3);
    ha(node, &["add", "vm:100", "--comment", "counts"]).await;
    counted_on(node).await;

    // qm changes what is wanted, and says so.
    let said = qm(node, &["stop", "100"]).await;
    assert!(said.ok && said.err.contains("is managed by HA; requested"), "{said:?}");
    status_is(node, "100", "stopped").await;
    assert!(ha(node, &["config"]).await.contains("state stopped"));
    assert!(qm(node, &["start", "100"]).await.ok);
    counted_on(node).await;

    let groups: Groups = "hp1,hp2/hp3".parse().expect("a partition");
    let began = Instant::now();
    lab.playground().partition(&groups).expect("root may do this");
    let other = comes_back(&lab, node, began).await;
    lab.playground().heal().expect("root may do this");
    lab.settled(&lab.all()).await;
    assert_ne!(pid(other, "100").await, 0);
    assert_eq!(process(node), None);

    // It moves while it runs, as qm asks.
    assert!(qm(other, &["migrate", "100", "hp3", "--online"]).await.ok);
    status_is(node, "100", "running").await;
    assert!(done(node, &["config", "100"]).await.contains("counter"));
}

/// The steps from pvecm(1), on a node whose guest the cluster has taken over.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_separated_by_hand_leaves_the_guests_of_high_availability_to_the_cluster() {
    if !has_qemu() || !mount::possible() {
        return;
    }
    let lab = cluster().await;
    let gone = lab.node(3);
    ha(gone, &["add", "vm:100"]).await;
    counted_on(gone).await;
    let began = Instant::now();
    gone.kill(None).await.expect("the node runs");
    let has_it = comes_back(&lab, gone, began).await;

    assert!(run(gone, "pmxcfs", &["-l"]).await.ok);
    fs::remove_file(mount::of(gone).await.join("corosync.conf")).expect("local mode is writable");
    mount::end_local_mode(gone);
    fs::remove_file(gone.root().corosync_conf()).expect("there is one");
    fs::remove_file(gone.root().authkey()).expect("there is one");
    gone.start().await.expect("the node starts");

    // Who answers has looked at where it is; and time enough for a start passes below.
    wait::until("its agent knows that it is alone", async || {
        let said = run(gone, "ha-manager", &["add", "vm:101"]).await;
        if said.err.contains("NOT_IN_CLUSTER") { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    counted(has_it, "100", 10).await;
    assert!(process(gone).is_none() && process(has_it).is_some(), "one process, where the cluster has it");
    cli::done(gone, &["create", "another"]).await;
    assert_eq!(ha(gone, &["config"]).await, "", "nothing of it comes into force in another cluster");
    counted(has_it, "100", 10).await;
    assert_eq!(process(gone), None);
}

/// Nobody would notice that a guest is under it no longer before its node dies.
#[tokio::test(flavor = "multi_thread")]
async fn neither_a_lock_nor_a_mistake_in_the_file_takes_a_guest_out_of_high_availability() {
    if !has_qemu() {
        return;
    }
    let lab = cluster().await;
    let (first, node) = (lab.node(1), lab.node(3));
    // As a backup leaves it whose node has lost its power, until guestd takes it back.
    done(node, &["set", "100", "--lock", "backup"]).await;
    ha(node, &["add", "vm:100"]).await;
    wait::until("it is told that the guest waits", async || {
        let log = cli::done(first, &["log"]).await;
        if log.contains("vm:100 on hp3: guest 100 is locked") { Ok(()) } else { Err(log) }
    })
    .await;
    done(node, &["unlock", "100"]).await;
    counted_on(node).await;
    assert!(ha(node, &["status"]).await.ends_with("service vm:100 (hp3, started)\n"), "it did not fail");

    // A reboot leaves the start to HA, and applies the pending changes.
    let before = pid(node, "100").await;
    obey_power_button_once(node).await;
    done(node, &["set", "100", "--memory", "24"]).await;
    done(node, &["reboot", "100"]).await;
    assert!(process(node).is_some_and(|after| after != before));
    assert!(done(node, &["config", "100", "--current"]).await.contains("memory: 24"));
    counted_on(node).await;

    cli::put(first, "ha/resources.cfg", "vm: 100\nstate started\n").await;
    // One that was not there when the file made sense knows as much as the others.
    kill(Pid::from_raw(first.pid("had").expect("it runs")), Signal::SIGKILL).expect("it runs");
    for node in lab.all() {
        wait::until("the mistake is told", async || {
            let said = run(node, "ha-manager", &["status"]).await;
            let told = said.err.contains("warning: ha/resources.cfg, line 2: 'state started' is neither");
            if told && said.out.contains("service vm:100 (hp3, started)") {
                Ok(())
            } else {
                Err(format!("{said:?}"))
            }
        })
        .await;
    }
    let began = Instant::now();
    node.kill(None).await.expect("the node runs");
    comes_back(&lab, node, began).await;
}

/// Resets the guest into code that obeys the power button. After its next start it counts again.
async fn obey_power_button_once(node: &Node) {
    let path = node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw");
    let disk = fs::OpenOptions::new().read(true).write(true).open(path).expect("a disk");
    let mut counter = [0; 512];
    disk.read_exact_at(&mut counter, 0).expect("a boot sector");
    disk.write_all_at(&crate::life_cycle::OBEYS.concat(), 0).expect("writable");
    done(node, &["monitor", "100", "system_reset"]).await;
    wait::until("the guest watches its power button", async || match printed(node, "100") {
        output if output.ends_with('R') => Ok(()),
        output => Err(output),
    })
    .await;
    disk.write_all_at(&counter, 0).expect("writable");
}

async fn counted_on(node: &Node) {
    status_is(node, "100", "running").await;
    counted(node, "100", 2).await;
}
