//! A cluster of the largest size, with HA on every node: its idle cost, simultaneous failures, doctor, and a rolling update.
//!
//! `QUORATE_SCALE_NODES` (32), `QUORATE_SCALE_GUESTS` (5000 in all) and `QUORATE_SCALE_RUNNING` (3 per node) set the size, and
//! `QUORATE_SCALE_SECONDS` (60) the idle period. The limits on CPU and memory assume a release build.

mod usage;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{count_slowly, counts_in, create, done, ha, has_qemu, process::can_run};
use playground::Node;
use quorate_client::{ConfigStore, Transaction};
use quorate_formats::ha::local_lease::LocalLease;
use rustix::process::{Pid, setpriority_process};
use serde_json::Value;
use test_support::host::Reservation;
use tokio::{task::JoinSet, time::sleep};

use self::usage::Idle;

const CPU_PERCENT_MAX: f64 = 2.0;
const MEMORY_MIB_MAX: f64 = 150.0;
const RECOVERY_MAX: Duration = Duration::from_secs(30);
const FAILURES: usize = 5;
const RING_NICE: i32 = -15;
const SCREEN_ROWS: usize = 24;
const SCREEN_COLUMNS: usize = 80;
/// Deadline of a step. All nodes share one host.
const STEP: Duration = Duration::from_secs(600);

fn setting(name: &str, default: usize, min: usize) -> usize {
    let name = format!("QUORATE_SCALE_{name}");
    let value = std::env::var(&name).map_or(Some(default), |text| text.parse().ok());
    value
        .filter(|value| *value >= min)
        .unwrap_or_else(|| panic!("invalid {name}: expected a number from {min}"))
}

fn file(node: &Node, name: &str) -> PathBuf {
    node.root().as_path().join(name)
}

/// Raises the priority of a node's ring thread, if permitted. At normal priority, the other nodes' bursts of work would delay the
/// token, and the resulting probes would take another core.
fn prioritize_ring(node: &Node) {
    let pid = node.pid("membershipd").expect("membershipd runs");
    for thread in fs::read_dir(format!("/proc/{pid}/task")).expect("its threads").flatten() {
        if fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.trim_end() == "ring") {
            let id = thread.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
            let _ = setpriority_process(Some(id.expect("a thread ID")), RING_NICE);
        }
    }
}

/// The epoch of each node's HA lease, which must be valid. A renewal after an expiry begins a new epoch.
fn lease_epochs(nodes: &[&Node]) -> BTreeMap<String, u64> {
    let epoch = |node: &&Node| {
        let text = fs::read_to_string(node.root().run_dir().join(LocalLease::FILE)).expect("a lease");
        let lease = LocalLease::parse(&text);
        assert!(!lease.left(quorate_daemon::clock::since_boot()).is_zero(), "{} has no lease", node.name());
        (node.name().to_owned(), lease.epoch)
    };
    nodes.iter().map(epoch).collect()
}

struct Cluster {
    lab: Lab,
    /// The running HA guests.
    vmids: Vec<String>,
}

impl Cluster {
    async fn start(nodes: usize) -> Self {
        let lab = Lab::crowd(nodes.try_into().expect("at most 32 nodes")).await;
        lab.all().into_iter().for_each(prioritize_ring);
        lab.form().await;
        let (first, shared) = (lab.node(1), lab.playground().dir().join("shared"));
        fs::create_dir(&shared).expect("a directory");
        for node in lab.all() {
            let _ = fs::remove_dir(file(node, "var/lib/vz"));
            symlink(&shared, file(node, "var/lib/vz")).expect("no disks yet");
        }
        cli::put(first, "storage.cfg", "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\tshared 1\n")
            .await;
        lab.settled(&lab.all()).await;
        let running = nodes * setting("RUNNING", 3, 1);
        let vmids: Vec<String> = (100..100 + running).map(|vmid| vmid.to_string()).collect();
        for (vmid, node) in vmids.iter().zip(lab.all().into_iter().cycle()) {
            create(node, vmid, &[]).await;
            count_slowly(node, vmid);
            let log = lab.playground().dir().join(vmid);
            let serial = format!("-chardev file,id=t,path={},append=on -serial chardev:t", log.display());
            done(node, &["set", vmid, "--args", &serial]).await;
            done(node, &["start", vmid]).await;
        }
        let (store, mut configs) = (ConfigStore::new(first.gateway()), Transaction::default());
        for (index, node) in (running..setting("GUESTS", 5000, running)).zip(lab.all().into_iter().cycle()) {
            let [.., a, b, c] = index.to_be_bytes();
            let nic = format!("virtio=BC:24:11:{a:02X}:{b:02X}:{c:02X},bridge=vmbr0,firewall=1");
            let config = format!("cores: 2\nmemory: 2048\nname: guest{index}\nnet0: {nic}\nostype: l26\n");
            configs.put(format!("nodes/{}/qemu-server/{}.conf", node.name(), 100 + index), config, Some(0));
        }
        while !configs.is_empty() {
            store.transact(configs.take(Transaction::MAX_OPERATIONS)).await.expect("a transaction");
            Self::caught_up(&lab).await;
        }
        let resources: Vec<String> = vmids.iter().map(|vmid| format!("vm: {vmid}\n")).collect();
        cli::put(first, "ha/resources.cfg", &resources.join("\n")).await;
        let cluster = Self { lab, vmids };
        cluster.all_started().await;
        cluster
    }

    /// Waits until the daemons of all nodes have read the guest configs.
    async fn caught_up(lab: &Lab) {
        for node in lab.all() {
            wait::within("filterd to catch up", STEP, async || {
                let output = guest_tests::run(node, "pve-firewall", &["status"]).await;
                output.ok.then_some(()).ok_or(output.err)
            })
            .await;
        }
    }

    async fn all_started(&self) {
        wait::within("HA on every node", STEP, async || {
            sleep(Duration::from_secs(1)).await;
            let status = ha(self.lab.node(1), &["status"]).await;
            (status.matches(", started)").count() == self.vmids.len()).then_some(()).ok_or(status)
        })
        .await;
        self.all_count(&self.vmids).await;
    }

    fn log(&self, vmid: &str) -> PathBuf {
        self.lab.playground().dir().join(vmid)
    }

    /// Waits until each of these guests prints more, and runs on exactly one node.
    async fn all_count(&self, vmids: &[String]) {
        let size = |vmid: &String| fs::metadata(self.log(vmid)).map_or(0, |log| log.len());
        let before: Vec<u64> = vmids.iter().map(size).collect();
        for (vmid, before) in vmids.iter().zip(before) {
            wait::within("a guest's output", STEP, async || (size(vmid) > before).then_some(()).ok_or(vmid))
                .await;
            assert_eq!(self.lab.all().iter().filter(|node| can_run(node, vmid)).count(), 1, "VM {vmid}");
        }
    }

    fn assert_no_restarts(&self) {
        for vmid in &self.vmids {
            let counts = counts_in(&String::from_utf8_lossy(&fs::read(self.log(vmid)).expect("a log")));
            assert!(!counts.is_empty(), "VM {vmid} never counted");
            assert_eq!(counts.windows(2).find(|pair| pair[1] != pair[0] + 1), None, "VM {vmid} lost count");
        }
    }

    /// The log lines about guests that an expired lease has suspended or killed.
    fn fencings(&self) -> Vec<String> {
        let log = |node: &Node| fs::read_to_string(node.root().log("had")).expect("a log");
        let logs: String = self.lab.all().into_iter().map(log).collect();
        logs.lines().filter(|line| line.contains("the HA lease expired")).map(str::to_owned).collect()
    }

    async fn idle(&self) -> Idle {
        let (nodes, time) = (self.lab.all(), Duration::from_secs(setting("SECONDS", 60, 10) as u64));
        // Periodic checks read the new guests once.
        sleep(time).await;
        let epochs = lease_epochs(&nodes);
        let idle = Idle::measure(&nodes, time).await;
        println!("an idle node of {}: {idle}", nodes.len());
        assert_eq!(lease_epochs(&nodes), epochs, "a lease expired");
        idle
    }

    /// Kills the HA master and further nodes at once, and restarts them. Returns the time until their guests ran again.
    async fn fail_nodes(&self) -> Duration {
        let (mut nodes, status) = (self.lab.all(), ha(self.lab.node(1), &["status"]).await);
        let master = nodes.iter().position(|node| status.contains(&format!("master {} ", node.name())));
        nodes.rotate_left(master.expect(&status));
        let (victims, survivors) = nodes.split_at(FAILURES.min((nodes.len() - 1) / 2));
        let mut lost = self.vmids.clone();
        lost.retain(|vmid| victims.iter().any(|node| can_run(node, vmid)));
        assert!(lost.len() >= victims.len(), "{status}");
        let (epochs, began, mut kills) = (lease_epochs(survivors), Instant::now(), JoinSet::new());
        for victim in victims {
            let victim = Node::clone(victim);
            kills.spawn(async move { victim.kill(None).await.expect("the node dies") });
        }
        kills.join_all().await;
        lost.iter().for_each(|vmid| fs::remove_file(self.log(vmid)).expect("a log"));
        self.all_count(&lost).await;
        let recovery = began.elapsed();
        println!("{} guests of {} nodes recovered in {recovery:.1?}", lost.len(), victims.len());
        assert_eq!(lease_epochs(survivors), epochs, "a survivor's lease expired");

        let report = cli::pvecm(survivors[0], &["doctor"]).await.out;
        println!("{report}");
        assert!(report.contains(victims[0].name()), "doctor misses the failure");
        let rows = report.lines().map(|line| line.chars().count().div_ceil(SCREEN_COLUMNS).max(1));
        // Doctor lists every finding of a small cluster.
        assert!(nodes.len() <= 8 || rows.sum::<usize>() <= SCREEN_ROWS);

        for victim in victims {
            victim.start().await.expect("the node starts");
            prioritize_ring(victim);
        }
        wait::quorate_with(&nodes, &(1..).take(nodes.len()).collect::<Vec<u32>>()).await;
        self.all_started().await;
        recovery
    }

    /// Each node is drained and restarted. Its reboot command only signals the test.
    async fn rolling_update(&self) {
        let (nodes, commands) = (
            self.lab.all(),
            "update_command = 'touch run/reboot-required'\nreboot_command = 'touch reboot'\n",
        );
        for path in nodes.iter().map(|node| node.root().node_toml()) {
            fs::write(&path, fs::read_to_string(&path).expect("node.toml") + commands).expect("node.toml");
        }
        wait::within("a plan without obstacles", STEP, async || {
            sleep(Duration::from_secs(5)).await;
            let plan = cli::pvecm(nodes[0], &["rolling-update", "start", "--dry-run"]).await;
            (plan.code == Some(0)).then_some(()).ok_or(plan.out + &plan.err)
        })
        .await;
        cli::done(nodes[0], &["rolling-update", "start", "--detach"]).await;
        let (began, mut last_reboot, mut reboots) = (Instant::now(), Instant::now(), 0);
        loop {
            sleep(Duration::from_secs(1)).await;
            for node in nodes.iter().filter(|node| file(node, "reboot").exists()) {
                node.stop().await.expect("the node stops");
                node.kill(None).await.expect("the node is off");
                for name in ["reboot", "run/reboot-required"] {
                    fs::remove_file(file(node, name)).expect("a marker");
                }
                node.start().await.expect("the node starts");
                prioritize_ring(node);
                (last_reboot, reboots) = (Instant::now(), reboots + 1);
                println!("{} rebooted after {:.0?}", node.name(), began.elapsed());
            }
            let status = cli::pvecm(nodes[0], &["rolling-update", "status", "-o", "json"]).await.out;
            let status: Value = serde_json::from_str(&status).unwrap_or_default();
            if status["state"] == "succeeded" {
                break;
            }
            assert!(status["state"] != "failed" && last_reboot.elapsed() < STEP, "{status:#}");
        }
        assert_eq!(reboots, nodes.len());
        println!("the rolling update took {:.0?}", began.elapsed());
        self.all_started().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs 32 nodes and 96 VMs"]
async fn long_the_largest_cluster_idles_recovers_and_updates() {
    if !has_qemu() {
        return;
    }
    let (_host, nodes) = (Reservation::exclusive(), setting("NODES", 32, 3));
    if nodes > 3 {
        // For comparison.
        Cluster::start(3).await.idle().await;
    }
    let cluster = Cluster::start(nodes).await;
    let idle = cluster.idle().await;
    let recovery = cluster.fail_nodes().await;
    cluster.rolling_update().await;
    cluster.assert_no_restarts();

    // Last, so that a slow host still runs every step.
    assert_eq!(cluster.fencings(), [""; 0]);
    assert!(recovery <= RECOVERY_MAX, "recovery took {recovery:?}");
    assert!(idle.cpu_percent() < CPU_PERCENT_MAX && idle.memory_mib < MEMORY_MIB_MAX, "an idle node: {idle}");
}
