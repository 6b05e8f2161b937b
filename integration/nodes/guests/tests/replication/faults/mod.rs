//! A replicated VM under HA writes numbered blocks through kills, partitions and migrations. It reports each acknowledgement in
//! one file for all nodes, and continues after a boot with the first block that its disk lacks.
//!
//! A lost write shows as a repeated number or as a hole in a copy, and a second instance as a break in the sequence.

mod plan;

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    time::{Duration, Instant},
};

use cluster_tests::{Lab, cli, wait};
use guest_tests::{
    done, ha,
    moves::{
        guest::Console,
        lab,
        plan::{Fault, Side},
        strike::{DATA, Way},
    },
    process::can_run,
    run, run_ok,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use playground::{Mode, Node, Setup, counter};
use quorate_formats::replication::sync::{Record, State};
use serde_json::Value;
use tokio::time::sleep;

use self::plan::{Destination, Failure, Round};
use super::fixture;

const VMID: &str = "100";
const RECORD: &str = "priv/quorate/replication/sync/100.json";
/// The first sector of the blocks.
const FIRST: u32 = 128;
const SECTOR: usize = 512;
/// The limit of each wait. It covers a takeover and a resync with its backoff on a loaded host.
const PATIENCE: Duration = Duration::from_secs(180);

struct Run<'a> {
    lab: &'a Lab,
    console: Console,
    /// The blocks that the disk has room for.
    capacity: u32,
}

impl<'a> Run<'a> {
    /// `capacity` is a power of two. The guest writes nine blocks per second.
    async fn start(lab: &'a Lab, capacity: u32) -> Self {
        let (node, serial) = (lab.node(1), lab.playground().dir().join("serial.log"));
        cli::put(node, "datacenter.cfg", &format!("replication: network={}/24\n", node.address_in(DATA)))
            .await;
        let args = format!("-chardev file,id=t,path={},append=on -serial chardev:t", serial.display());
        let disk = format!("local:{:.3}", f64::from(capacity + 8192) / f64::from(2 << 20));
        let machine = ["--memory", "16", "--vga", "none", "--kvm", "0", "--virtio0", &disk, "--args", &args];
        done(node, &[&["create", VMID][..], &machine].concat()).await;
        counter::install(node, VMID).expect("the disk exists");
        // From `p_dlba` to `p_resume` of data/guest.S.
        let parameters = [FIRST, capacity, 1, 100, 2, capacity / 2].map(u32::to_le_bytes).concat();
        let disk = OpenOptions::new().write(true).open(fixture::disk(node, VMID)).expect("the disk exists");
        disk.write_all_at(&parameters, 16).expect("the disk is writable");
        run_ok(node, "pvesr", &["create-local-job", "100-0", lab.node(2).name(), "--mode", "sync"]).await;
        ha(node, &["add", "vm:100"]).await;
        Self { lab, console: Console::new(serial), capacity }
    }

    fn node(&self, name: &str) -> &'a Node {
        self.lab.all().into_iter().find(|node| node.name() == name).expect("a node of the cluster")
    }

    fn third(&self, record: &Record) -> &'a Node {
        let is_idle = |node: &&Node| node.name() != record.primary && node.name() != record.replica;
        self.lab.all().into_iter().find(is_idle).expect("three nodes")
    }

    /// Checks what the guest has printed since the last call, and returns the number of new lines.
    fn read(&mut self) -> u32 {
        let lines = self.console.read().expect("the serial log is readable");
        let Console { printed, repeated, highest, .. } = &self.console;
        assert_eq!(
            *repeated, None,
            "an acknowledged block is written again: it was lost, or the guest runs twice"
        );
        assert!(printed.gap.is_none() && !printed.errors, "a second instance, or an I/O error: {printed:?}");
        assert!(*highest < self.capacity, "the run has outlasted the guest's disk");
        lines
    }

    async fn writes(&mut self, observer: &Node) {
        self.read();
        let mut lines = 0;
        wait::within("the guest writes", PATIENCE, async || {
            lines += self.read();
            if lines >= 5 { Ok(()) } else { Err(service(observer).await.to_string()) }
        })
        .await;
    }

    /// Waits until all nodes agree that the guest is at rest, and returns its record.
    async fn settle(&mut self, is_protected: bool) -> Record {
        let record = wait::within("the guest is at rest", PATIENCE, async || {
            self.read();
            let record = record(self.lab.node(1)).await?;
            for node in self.lab.all() {
                let service = service(node).await;
                let is_ready = service["state"] == "started" && service["node"] == *record.primary;
                if !is_ready || (is_protected && service["replicas"][0] != *record.replica) {
                    return Err(format!("{}: {service}; {record:?}", node.name()));
                }
            }
            let config = run(self.node(&record.primary), "qm", &["config", VMID]).await;
            let hosts: Vec<_> =
                self.lab.all().into_iter().filter(|node| can_run(node, VMID)).map(Node::name).collect();
            let is_alone = config.ok && !config.out.contains("lock:") && hosts == [record.primary.as_str()];
            if is_alone { Ok(record) } else { Err(format!("QEMU on {hosts:?}; {config:?}")) }
        })
        .await;
        self.writes(self.third(&record)).await;
        record
    }

    /// Checks the primary's copy and, while it stays current, the replica's.
    async fn examine(&mut self, before: &Record) {
        self.read();
        let acknowledged = self.console.highest;
        let hole = |name: &str| {
            let disk = fs::read(fixture::disk(self.node(name), VMID)).expect("the node has a copy");
            (1..=acknowledged).find(|number| {
                let at = (FIRST + number) as usize * SECTOR;
                disk[at..at + 12] != [*number, !number, 100].map(u32::to_le_bytes).concat()
            })
        };
        let holes = (
            hole(&before.primary),
            (before.state == State::Current).then(|| hole(&before.replica)).flatten(),
        );
        // A failover may still be under way after a fault, and a copy that is no longer current proves nothing.
        if record(self.third(before)).await.as_ref() == Ok(before) {
            assert_eq!(holes, (None, None), "of {acknowledged} blocks, the primary or the replica lacks one");
        }
    }

    /// Returns whether the guest has booted on another node.
    async fn play(&mut self, round: &Round) -> bool {
        let before = self.settle(round.is_protected).await;
        self.examine(&before).await;
        self.console.forget();
        let (source, replica, third) =
            (self.node(&before.primary), self.node(&before.replica), self.third(&before));
        let target = if round.migration == Some(Destination::ThirdNode) { third } else { replica };
        if round.migration.is_some() {
            ha(third, &["crm-command", "migrate", "vm:100", target.name()]).await;
        }
        sleep(round.delay).await;
        let way = Way { playground: self.lab.playground(), source, target, vmid: 100 };
        match &round.failure {
            Failure::Nothing => {
                wait::within("the guest has migrated", PATIENCE, async || {
                    let service = service(third).await;
                    if service["node"] == target.name() { Ok(()) } else { Err(service.to_string()) }
                })
                .await;
            }
            Failure::Export => {
                let pid = fixture::export_pid(replica, VMID);
                let is_killed = pid.is_some_and(|pid| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok());
                assert!(is_killed || !round.is_protected || round.migration.is_some(), "there is no export");
            }
            Failure::Other(fault) => {
                way.strike(fault).await.expect("the fault strikes");
                self.endure(round, fault, &before).await;
                way.mend(fault).await.expect("the fault ends");
            }
        }
        let after = self.settle(false).await;
        let is_rebooted = self.console.printed.boots > 0;
        let may_reboot = match &round.failure {
            Failure::Nothing | Failure::Export | Failure::Other(Fault::CutData) => false,
            Failure::Other(Fault::KillNode(Side::Target) | Fault::CutOff(Side::Target)) => {
                round.migration.is_some()
            }
            Failure::Other(Fault::KillDaemon(..)) => round.migration.is_some(),
            Failure::Other(_) => true,
        };
        assert!(may_reboot || !is_rebooted, "a healthy guest was restarted");
        is_rebooted && after.primary != before.primary
    }

    async fn endure(&mut self, round: &Round, fault: &Fault, before: &Record) {
        if let Some(duration) = round.duration {
            return sleep(duration).await;
        }
        let (third, mut overlaps) = (self.third(before), 0);
        if matches!(fault, Fault::KillNode(Side::Source) | Fault::CutOff(Side::Source)) {
            // The former primary may write for as long as it reaches the replica.
            wait::within("the replica's node has started the guest", PATIENCE, async || {
                let runs = [&before.replica, &before.primary].map(|name| can_run(self.node(name), VMID));
                overlaps += u32::from(runs == [true; 2]);
                if runs[0] { Ok(()) } else { Err(service(third).await.to_string()) }
            })
            .await;
        }
        assert_eq!(overlaps, 0, "the guest can run on both nodes");
        self.writes(third).await;
    }
}

/// The guest's entry in `ha-manager status`; the error if there is none.
async fn service(node: &Node) -> Value {
    let said = run(node, "ha-manager", &["status", "-o", "json"]).await;
    let status = serde_json::from_str::<Value>(&said.out).ok().filter(|status| status["quorate"] == true);
    status.map_or_else(|| Value::String(format!("{said:?}")), |status| status["services"][0].clone())
}

async fn record(node: &Node) -> Result<Record, String> {
    let said = run(node, "pvecm", &["cfg", "get", RECORD]).await;
    Record::parse(RECORD, said.out.as_bytes()).map_err(|_| format!("{said:?}"))
}

/// Returns the number of takeovers.
async fn survives(rounds: impl Iterator<Item = Round>, capacity: u32) -> Option<usize> {
    if let Some(why) = lab::missing() {
        test_support::skip::not_tested(why);
        return None;
    }
    let lab = Lab::up(Setup { nodes: 3, mode: Mode::Netns, ..Setup::default() }).await;
    lab.form().await;
    let (mut run, began, mut takeovers) = (Run::start(&lab, capacity).await, Instant::now(), 0);
    for (number, round) in rounds.enumerate() {
        println!(
            "{:>5} s, {} blocks, round {number}: {round:?}",
            began.elapsed().as_secs(),
            run.console.highest
        );
        takeovers += usize::from(run.play(&round).await);
    }
    let last = run.settle(true).await;
    run.examine(&last).await;
    run_ok(lab.node(1), "pvesr", &["verify", "100-0"]).await;
    println!("{} blocks, {takeovers} takeovers", run.console.highest);
    Some(takeovers)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_block_is_lost_and_the_guest_never_runs_twice() {
    let takeovers = survives(plan::short().into_iter(), 1 << 13).await;
    assert!(takeovers.is_none_or(|count| count == 2), "{takeovers:?}");
}

/// `QUORATE_SEED` and `QUORATE_ROUNDS` select another run.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about an hour"]
async fn long_no_acknowledged_block_is_lost_in_200_random_faults() {
    let setting =
        |name, default| std::env::var(name).map_or(default, |text| text.parse::<u32>().expect("a number"));
    let (seed, rounds) = (setting("QUORATE_SEED", 1), setting("QUORATE_ROUNDS", 200));
    survives(plan::random(seed.into()).take(rounds as usize), (rounds * 300).max(8192).next_power_of_two())
        .await;
}
