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

use cluster_tests::{Lab, cli, mount, networks, pair, wait};
use guest_tests::{
    cluster_with_shared_storage, counted, create, done, ha, has_qemu, pid, printed, qm, qm_line, run,
    status_is,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use playground::{Groups, Node};
use test_support::host::Reservation;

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
        test_support::skip::not_tested("a guest in a partition needs QEMU, root and nftables");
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

    // A start that follows a stop at once is executed after it.
    let qemu = process(node);
    done(node, &["stop", "100"]).await;
    done(node, &["start", "100"]).await;
    wait::until("it has a new QEMU", async || {
        process(node).filter(|new| Some(*new) != qemu).ok_or("it has none")
    })
    .await;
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

#[tokio::test(flavor = "multi_thread")]
async fn with_two_node_a_guest_is_taken_over_only_after_an_override_and_never_runs_twice() {
    if has_qemu() && networks::possible() {
        println!("{} has the guest", split_and_override(false).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats a test of a minute"]
async fn long_with_two_node_a_restart_of_membershipd_lets_the_survivor_win_the_merge() {
    assert!(has_qemu() && networks::possible());
    assert_eq!(split_and_override(true).await, "hp1");
}

/// Splits two nodes twice; the second time, hp1 recovers VM 100. Returns the VM's node after the merge. The VM has no disk, so
/// no image lock hides a second start.
async fn split_and_override(restarts_ring: bool) -> String {
    let _alone = Reservation::exclusive();
    let lab = pair::with_two_node().await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    let sides: Groups = "hp1/hp2".parse().expect("a partition");
    let split = || lab.playground().partition(&sides).expect("root may do this");
    let shows = async |node: &Node, texts: &[&str]| {
        wait::until(&format!("the HA status shows {texts:?}"), async || {
            let said = run(node, "ha-manager", &["status"]).await;
            let status = said.out + &said.err;
            if texts.iter().all(|text| status.contains(text)) { Ok(()) } else { Err(status) }
        })
        .await;
    };
    for (node, vmid) in [(first, "101"), (second, "100")] {
        qm_line(node, &format!("create {vmid} --memory 16 --vga none --kvm 0 --startup down=1")).await;
        ha(node, &["add", vmid]).await;
        status_is(node, vmid, "running").await;
    }
    let pids = async || (pid(first, "101").await, pid(second, "100").await);
    let before = pids().await;

    split();
    shows(first, &["vm:100 (hp2, fence)", "'hp2' may be cut off"]).await;
    shows(second, &["vm:101 (hp1, fence)", "'hp1' may be cut off"]).await;
    // Each heartbeat of a master proves a round. The fourth comes after the takeover time.
    for _ in 0..4 {
        let status = async || cli::done(first, &["cfg", "get", "ha/manager_status"]).await;
        let old = status().await;
        wait::until("a heartbeat", async || (status().await != old).then_some(()).ok_or("none")).await;
        assert_eq!(process(first), None);
    }
    lab.playground().heal().expect("root may do this");
    lab.settled(&lab.all()).await;
    for node in [first, second] {
        shows(node, &["vm:100 (hp2, started)", "vm:101 (hp1, started)"]).await;
    }
    assert_eq!(pids().await, before, "no guest was restarted");

    // The operator confirms a split by powering hp2 off. It has begun a history of its own by then.
    split();
    shows(second, &["vm:101 (hp1, fence)"]).await;
    second.kill(None).await.expect("it runs");
    shows(first, &["vm:100 (hp2, fence)", "pvecm expected 1"]).await;
    cli::done(first, &["expected", "1"]).await;
    shows(first, &["vm:100 (hp1, started)"]).await;
    status_is(first, "100", "running").await;

    if restarts_ring {
        let ring = async || wait::votes_until(first, "quorum", |status| status.quorate).await.ring;
        let (old_ring, old_pid) = (ring().await, process(first));
        first.kill(Some("membershipd")).await.expect("it runs");
        wait::votes_until(first, "a new ring", |status| status.quorate && status.ring != old_ring).await;
        lab.settled(&[first]).await;
        assert_eq!(process(first), old_pid);
    }
    lab.playground().heal().expect("root may do this");
    second.start().await.expect("the node starts");
    wait::until("the guest runs on its owner alone", async || {
        let running: Vec<&Node> = lab.all().into_iter().filter(|node| process(node).is_some()).collect();
        assert!(running.len() < 2, "both nodes have a process");
        let said = run(second, "ha-manager", &["status"]).await.out;
        let is_merged = said.contains("quorum OK") && !said.contains("dead?") && !said.contains("fence");
        let is_on_owner = |node: &&Node| said.contains(&format!("vm:100 ({}, started)", node.name()));
        let owner = running.into_iter().find(is_on_owner).filter(|_| is_merged);
        owner.map(|node| node.name().to_owned()).ok_or(said)
    })
    .await
}

/// Only the ring's network fails, so the data arrives.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the timeout of a commit"]
async fn long_with_two_node_a_migration_does_not_commit_across_a_split() {
    assert!(has_qemu() && networks::possible());
    let _alone = Reservation::exclusive();
    let lab = pair::with_two_node().await;
    let [first, second] = [1, 2].map(|number| lab.node(number));
    create(first, "100", &[]).await;
    done(first, &["start", "100"]).await;
    let line = "migrate 100 hp2 --online --with-local-disks --migration_network 192.168.30.0/24";
    let slow: Vec<&str> = line.split(' ').chain(["--bwlimit", "100"]).collect();
    let (said, ()) = tokio::join!(qm(first, &slow), async {
        wait::until("the transfer", async || {
            let list = done(first, &["migrations"]).await;
            if list.contains("mirroring") || list.contains("precopy") { Ok(()) } else { Err(list) }
        })
        .await;
        lab.playground().partition(&"hp1/hp2".parse().unwrap()).unwrap();
        lab.playground().reconnect(0).unwrap();
    });
    assert!(!said.ok && said.err.contains("it has left the ring"), "{said:?}");
    counted_on(first).await;

    lab.playground().heal().unwrap();
    lab.settled(&lab.all()).await;
    wait::until("another migration", async || {
        let said = qm(first, &line.split(' ').collect::<Vec<_>>()).await;
        if said.ok { Ok(()) } else { Err(format!("{said:?}")) }
    })
    .await;
    counted_on(second).await;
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
