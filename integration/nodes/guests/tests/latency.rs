//! A busy or distant link is no failure: its node stays in the ring, and keeps its HA guest.

use std::{
    fs,
    io::Write as _,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use cluster_tests::{
    Lab, cli,
    findings::{clears, is_listed},
    networks, replicas, wait,
};
use guest_tests::{counted, create, ha, has_qemu, pid, process::can_run, run_ok, status_is};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::{Mode, Node, Setup};
use quorate_proto::membership::v1::{GetStatusRequest, membership_service_client::MembershipServiceClient};

/// Receives one TCP stream.
const SINK: &str = "
import socket
socket.setdefaulttimeout(60)
stream = socket.create_server(('', 7000)).accept()[0]
while stream.recv(1 << 20): pass";
/// Fills the link to a host for longer than an HA failover takes, and prints the highest round trip in milliseconds.
const SOURCE: &str = "
import socket, struct, sys, time
for _ in range(300):
    stream = socket.socket()
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b'reno')
    if stream.connect_ex((sys.argv[1], 7000)) == 0: break
    time.sleep(0.1)
end, highest = time.monotonic() + 15, 0
while time.monotonic() < end:
    stream.sendall(bytes(65536))
    info = stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
    highest = max(highest, struct.unpack_from('I', info, 68)[0])
print(highest // 1000)";

/// A delay line between the third node and the playground's switch.
struct Uplink {
    switch: String,
    line: Child,
}

impl Uplink {
    async fn insert(lab: &Lab) -> Self {
        let switch = run_ok(lab.node(1), "ip", &["netns", "identify"]).await.trim().replace("hp1", "switch");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &switch, "python3", "-c", include_str!("latency/delay_line.py")]);
        let uplink = Self { line: command.stdin(Stdio::piped()).spawn().expect("ip is installed"), switch };
        wait::until("the delay line's devices", async || uplink.run("ip link show far")).await;
        for change in [
            "add site up type bridge",
            "set near master br0g0 up",
            "set far master site up",
            "set n3e0 master site",
        ] {
            uplink.run(&format!("ip link {change}")).expect("root may do this");
        }
        uplink
    }

    /// Runs a command on the switch.
    fn run(&self, line: &str) -> Result<(), String> {
        let output = Command::new("ip").args(["netns", "exec", &self.switch]).args(line.split(' ')).output();
        let output = output.expect("ip is installed");
        output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into())
    }

    fn set_round_trip(&mut self, milliseconds: u32) {
        let input = self.line.stdin.as_mut().expect("it is piped");
        input.write_all(format!("{milliseconds}\n").as_bytes()).expect("the delay line runs");
    }
}

impl Drop for Uplink {
    fn drop(&mut self) {
        // Waiting closes its input, which ends it.
        let _ = self.line.wait();
    }
}

/// A cluster of two, and a third node at this round trip that has not joined.
async fn start(milliseconds: u32) -> Option<(Lab, Uplink)> {
    if !has_qemu() || !networks::possible() {
        return None;
    }
    let lab = Lab::up(Setup { nodes: 3, mode: Mode::Netns, ..Setup::default() }).await;
    cli::done(lab.node(1), &["create", "lab"]).await;
    lab.join(lab.node(2)).await;
    let mut uplink = Uplink::insert(&lab).await;
    uplink.set_round_trip(milliseconds);
    Some((lab, uplink))
}

/// The QEMU process of VM 100 and the epoch of the lease that covers it. A lease that expires gets a new epoch.
async fn guarded(node: &Node) -> (i32, String) {
    status_is(node, "100", "running").await;
    let epoch = wait::until("a lease for the VM", async || {
        let lease = fs::read_to_string(node.root().run_dir().join("ha-lease")).unwrap_or_default();
        let epoch = lease.lines().find(|line| line.starts_with("epoch")).map(str::to_owned);
        epoch.filter(|_| lease.contains("vm:100")).ok_or(lease)
    })
    .await;
    counted(node, "100", 1).await;
    (pid(node, "100").await, epoch)
}

async fn start_ha_guest(node: &Node) -> (i32, String) {
    create(node, "100", &[]).await;
    ha(node, &["add", "vm:100", "--replica", "none"]).await;
    guarded(node).await
}

async fn wait_for_detection_time(node: &Node, wanted: impl Fn(u128) -> bool) {
    wait::until("the ring's timers to follow the delay", async || {
        let status = MembershipServiceClient::new(node.gateway()).get_status(GetStatusRequest {}).await;
        let time = status.map_err(|status| status.to_string())?.into_inner().detection_worst_case;
        let time = time.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default();
        if wanted(time.as_millis()) { Ok(()) } else { Err(format!("{time:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_distant_node_joins_and_a_download_costs_it_no_lease() {
    let Some((lab, mut uplink)) = start(65).await else { return };
    let far = lab.node(3);
    lab.join(far).await;
    lab.settled(&lab.all()).await;
    // Up to 2 s, the lease stays at 10 s.
    wait_for_detection_time(lab.node(1), |ms| (1000..=2000).contains(&ms)).await;
    uplink.set_round_trip(0);
    let before = start_ha_guest(far).await;
    wait_for_detection_time(lab.node(1), |ms| ms == 636).await;

    uplink.run("tc qdisc add dev n3e0 root tbf rate 10mbit burst 16kb latency 150ms").unwrap();
    let source = ["-c", SOURCE, &far.address().to_string()];
    let (_, highest) =
        tokio::join!(run_ok(far, "python3", &["-c", SINK]), run_ok(lab.node(2), "python3", &source));

    assert!(highest.trim().parse::<u32>().unwrap() >= 100, "the queue reached only {highest} ms");
    assert_eq!(guarded(far).await, before);
    lab.settled(&lab.all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_guest_while_its_store_catches_up_for_longer_than_a_failover() {
    /// The lease of 10 s and the margin.
    const TAKEOVER: Duration = Duration::from_secs(13);
    let Some((lab, uplink)) = start(0).await else { return };
    let far = lab.node(3);
    lab.join(far).await;
    for index in 0..10 {
        cli::put(lab.node(1), &format!("large-{index}"), &index.to_string().repeat(500_000)).await;
    }
    lab.settled(&lab.all()).await;
    let before = start_ha_guest(far).await;
    // The store takes 20 s.
    uplink.run("tc qdisc add dev n3e0 root tbf rate 2mbit burst 16kb latency 100ms").unwrap();

    let send =
        |daemon, signal| kill(Pid::from_raw(far.pid(daemon).expect("it runs")), signal).expect("it runs");
    // The supervisor would replace configd before its store is deleted.
    send(quorate_node::NAME, Signal::SIGSTOP);
    send("configd", Signal::SIGKILL);
    fs::rename(far.root().state_dir("configd"), far.root().state_dir("lost")).unwrap();
    send(quorate_node::NAME, Signal::SIGCONT);
    let lease = far.root().run_dir().join("ha-lease");
    let unguarded = tokio::spawn(async move {
        while fs::read_to_string(&lease).is_ok_and(|text| text.contains("vm:100")) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    let (wiped, mut was_frozen) = (Instant::now(), false);
    wait::until("the store has caught up", async || {
        assert!(can_run(far, "100"), "the guest was suspended after {:?}", wiped.elapsed());
        was_frozen |= ha(lab.node(1), &["status"]).await.contains("vm:100 (hp3, freeze)");
        let status = replicas::status(far).await?;
        quorate_client::is_writable(&status).then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
    assert!(wiped.elapsed() > TAKEOVER && was_frozen, "it caught up in {:?}", wiped.elapsed());

    wait::until("the guest is managed again", async || {
        let status = ha(lab.node(1), &["status"]).await;
        status.contains("vm:100 (hp3, started)").then_some(()).ok_or(status)
    })
    .await;
    assert_eq!(guarded(far).await, before);
    assert!(!unguarded.is_finished(), "a renewal from the empty store has dropped the guest");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: two minutes"]
async fn long_a_node_at_400_ms_joins_and_returns_without_costing_another_its_lease() {
    let Some((lab, _uplink)) = start(400).await else { return };
    let before = start_ha_guest(lab.node(1)).await;
    lab.join(lab.node(3)).await;
    lab.node(3).kill(None).await.unwrap();
    lab.node(3).start().await.unwrap();
    lab.settled(&lab.all()).await;
    cli::put(lab.node(3), "from-afar", "written\n").await;
    assert_eq!(guarded(lab.node(1)).await, before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for the join's timeout"]
async fn long_a_join_that_fails_for_latency_says_so() {
    let Some((lab, _uplink)) = start(700).await else { return };
    // No link comes up above this timeout.
    let conf = cli::done(lab.node(1), &["cfg", "get", "corosync.conf"]).await;
    let version = conf.lines().find(|line| line.contains("config_version")).unwrap();
    let conf = conf.replace(version, "  config_version: 100");
    let conf = conf.replace("linknumber: 0", "linknumber: 0\n    knet_ping_timeout: 500");
    cli::put(lab.node(1), "corosync.conf", &conf).await;
    let (member, token) = (lab.node(1).address().to_string(), cli::token(lab.node(1)).await);
    let error = cli::pvecm(lab.node(3), &["add", &member, "--token", &token]).await.err;
    assert!(error.contains("latency is too high (the round trip to node 'hp"), "{error}");
    assert!(!error.contains("no packets arrive"), "{error}");
    lab.settled(&[lab.node(1), lab.node(2)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_a_slow_link_is_a_warning_until_it_is_fast_again() {
    let Some((lab, mut uplink)) = start(0).await else { return };
    let observer = lab.node(1);
    lab.join(lab.node(3)).await;
    uplink.set_round_trip(30);
    assert_eq!(is_listed(observer, "LATENCY_HIGH", "link 0").await["severity"], "warning");
    uplink.set_round_trip(0);
    clears(observer, "LATENCY_HIGH", "").await;
}
