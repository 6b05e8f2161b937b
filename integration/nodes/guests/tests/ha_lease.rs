//! The lease of a healthy node outlasts the outages that other nodes cause: its HA guest keeps its process.

use std::{
    fs,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, networks, pair, wait};
use guest_tests::{done, ha, has_qemu, pid, process::can_run, run};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::{Groups, Node};
use quorate_daemon::clock::since_boot;
use quorate_proto::config::v1::{PutRequest, config_service_client::ConfigServiceClient};

/// The lease with a QDevice.
const LEASE: Duration = Duration::from_secs(22);
/// The least time for which a QNetd server keeps a silent client: 1.5 heartbeats of 8 s, less the 4 s between two messages
/// and a second of tolerance.
const SILENCE_MIN: Duration = Duration::from_secs(7);

/// Starts a VM without disks under HA, and returns its PID.
async fn start_guest(node: &Node, vmid: &str) -> i32 {
    done(node, &["create", vmid, "--memory", "16", "--vga", "none", "--kvm", "0"]).await;
    ha(node, &["add", vmid]).await;
    wait::until("the guest has a guard", async || has_guard(node, vmid).then_some(()).ok_or("none")).await;
    guest_tests::status_is(node, vmid, "running").await;
    pid(node, vmid).await
}

/// Whether a guard of this guest runs. It exits with the guest's QEMU.
fn has_guard(node: &Node, vmid: &str) -> bool {
    let directory = node.root().run_dir().join("guests").join(vmid);
    let pid = fs::read_to_string(directory.join("guard.pid")).unwrap_or_default();
    let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&command).contains(&*directory.to_string_lossy())
}

/// The remaining lease, as the node's guards read it.
fn lease_left(node: &Node) -> Duration {
    let text = fs::read_to_string(node.root().run_dir().join("ha-lease")).unwrap_or_default();
    let until = text.lines().find_map(|line| line.strip_prefix("until_ms: ")?.parse().ok());
    Duration::from_millis(until.unwrap_or(0)).saturating_sub(since_boot())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lease_of_an_upgrade_lasts_until_a_renewal_has_succeeded() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (node, other) = (lab.node(1), lab.node(2));
    let qemu = start_guest(node, "100").await;
    for node in lab.all() {
        node.stop().await.expect("the node runs");
    }
    let failures =
        || fs::read_to_string(node.log("had")).unwrap_or_default().matches("lease renewal failed").count();
    let before = failures();

    node.start().await.expect("the node starts");
    wait::until("two renewals have failed", async || (failures() >= before + 2).then_some(()).ok_or("fewer"))
        .await;
    assert!(lease_left(node) > Duration::from_secs(400), "{:?}", lease_left(node));

    other.start().await.expect("the node starts");
    wait::until("the regular lease is back", async || {
        let status = ha(node, &["status", "--verbose"]).await;
        let is_back = status.contains("service vm:100 (hp1, started)") && status.contains("within 13 s");
        if is_back && lease_left(node) <= Duration::from_secs(10) { Ok(()) } else { Err(status) }
    })
    .await;
    assert_eq!(pid(node, "100").await, qemu);
}

/// Two nodes with a guest each, and a QNetd server. One node loses its cable, so the server sees no closed connection.
async fn survives_a_pulled_cable(lost: usize) {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let (lab, _qnetd) = pair::with_qdevice().await;
    let (lost, survivor) = (lab.node(lost), lab.node(3 - lost));
    let (qemu, _) = tokio::join!(start_guest(survivor, "100"), start_guest(lost, "101"));
    wait::until("the failover time includes the device", async || {
        let status = ha(survivor, &["status", "--verbose"]).await;
        if status.contains("within 25 s") { Ok(()) } else { Err(status) }
    })
    .await;

    let groups: Groups = format!("{},qnetd/{}", survivor.name(), lost.name()).parse().expect("a partition");
    let pulled = Instant::now();
    lab.playground().partition(&groups).expect("root may do this");

    let mut least = Duration::MAX;
    wait::until("the other guest is recovered", async || {
        least = least.min(lease_left(survivor));
        assert!(has_guard(survivor, "100"), "the survivor's guest was killed after {:?}", pulled.elapsed());
        let is_recovered = has_guard(survivor, "101");
        assert!(!(is_recovered && can_run(lost, "101")), "the guest runs twice");
        is_recovered.then_some(()).ok_or("it does not run on the survivor")
    })
    .await;
    println!(
        "{} lost: recovered after {:?}; the survivor's lease fell to {least:?}",
        lost.name(),
        pulled.elapsed()
    );
    assert!(least > Duration::from_secs(1), "the survivor's guest was suspended: {least:?}");
    assert!(least < LEASE - SILENCE_MIN, "the server did not wait: {least:?}");
    assert_eq!(pid(survivor, "100").await, qemu);
}

/// The first node is the HA master, and would win the server's tie breaker.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_qdevice_the_second_node_keeps_its_guest_when_the_first_loses_its_cable() {
    survives_a_pulled_cable(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the same outage from the other side; takes most of a minute"]
async fn long_with_a_qdevice_the_first_node_keeps_its_guest_when_the_second_loses_its_cable() {
    survives_a_pulled_cable(2).await;
}

/// The epoch of a node's lease, which rises with the first renewal after an expiry.
fn lease_epoch(node: &Node) -> u64 {
    let text = fs::read_to_string(node.root().run_dir().join("ha-lease")).expect("had has published a lease");
    text.lines().find_map(|line| line.strip_prefix("epoch: ")?.parse().ok()).expect("a lease has an epoch")
}

#[tokio::test(flavor = "multi_thread")]
async fn with_two_node_a_guest_keeps_running_while_the_other_nodes_configd_is_down() {
    /// The lease of 10 s and the margin.
    const TAKEOVER: Duration = Duration::from_secs(13);
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = pair::with_two_node().await;
    let (healthy, faulty) = (lab.node(1), lab.node(2));
    let (qemu, _) = tokio::join!(start_guest(healthy, "100"), start_guest(faulty, "101"));
    let send = |daemon: &str, signal: Signal| {
        kill(Pid::from_raw(faulty.pid(daemon).expect("it runs")), signal).expect("it runs");
    };
    let epoch = lease_epoch(healthy);

    // The supervisor would replace configd.
    send(quorate_node::NAME, Signal::SIGSTOP);
    send("configd", Signal::SIGKILL);
    let killed = Instant::now();

    wait::until("the other node's guest is suspended, and not recovered", async || {
        assert!(can_run(healthy, "100"), "the guest was suspended after {:?}", killed.elapsed());
        assert!(!has_guard(healthy, "101"), "the other node's guest was recovered");
        let said = run(healthy, "ha-manager", &["status"]).await;
        let status = said.out + &said.err;
        let waits = status.contains("vm:101 (hp2, fence)") && status.contains("start its configd");
        if waits && !can_run(faulty, "101") && killed.elapsed() > TAKEOVER { Ok(()) } else { Err(status) }
    })
    .await;
    wait::quorate_with(&[healthy], &[1, 2]).await;
    assert!(!lease_left(healthy).is_zero(), "the lease has expired");
    assert_eq!(lease_epoch(healthy), epoch, "the lease has expired in between");
    assert_eq!(pid(healthy, "100").await, qemu);
    send(quorate_node::NAME, Signal::SIGCONT);
}

/// The CPU time that a node's had has used. Source: proc(5).
fn cpu_time(node: &Node) -> Duration {
    let had = node.pid("had").expect("had runs");
    let stat = fs::read_to_string(format!("/proc/{had}/stat")).expect("had runs");
    let fields = stat.rsplit_once(") ").expect("it has a name").1.split(' ');
    let ticks: u64 = fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 10)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes 5,000 guest configs, and needs an idle host"]
async fn long_with_5000_resources_had_idles_and_misses_no_renewal() {
    const RESOURCES: usize = 5000;
    const IDLE: Duration = Duration::from_secs(20);
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let node = lab.node(1);
    let qemu = start_guest(node, "100").await;
    let mut store = ConfigServiceClient::new(node.gateway());
    let mut resources = "vm: 100\n\tstate started\n".to_owned();
    for vmid in 1000..1000 + RESOURCES {
        let path = format!("nodes/{}/qemu-server/{vmid}.conf", lab.node(vmid % 3 + 1).name());
        let content = b"memory: 16\n".to_vec().into();
        let request = PutRequest { path, content, make_parents: true, ..PutRequest::default() };
        store.put(request).await.expect("a healthy cluster accepts writes");
        resources.push_str(&format!("\nvm: {vmid}\n\tstate stopped\n"));
    }

    let measured = async {
        cli::put(node, "ha/resources.cfg", &resources).await;
        for member in lab.all() {
            wait::until("all resources are managed", async || {
                let stopped = ha(member, &["status"]).await.matches(", stopped)").count();
                if stopped == RESOURCES { Ok(()) } else { Err(stopped) }
            })
            .await;
        }
        let before = cpu_time(node);
        tokio::time::sleep(IDLE).await;
        cpu_time(node) - before
    };
    let mut measured = std::pin::pin!(measured);
    let mut least = Duration::MAX;
    let used = loop {
        least = least.min(lease_left(node));
        if let Ok(used) = tokio::time::timeout(Duration::from_millis(100), &mut measured).await {
            break used;
        }
    };

    println!("had used {used:?} in {IDLE:?}; the lease fell to {least:?}");
    assert!(used < IDLE / 50, "had used {used:?} in {IDLE:?}");
    // A lease of 10 s is renewed every 2 s.
    assert!(least > Duration::from_secs(6), "a renewal was missed: {least:?}");
    assert_eq!(pid(node, "100").await, qemu);
}
