//! The ring beside corosync's: the same network, the same corosync.conf, the same loads, in turns. What counts are the
//! ratios of the medians: other work on the machine hits both.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use interop_tests::{
    Kind::{Corosync, Quorate},
    Node, Ring, Setup, Timers, Wire,
};
use quorate_daemon::client::{DaemonChannel, GROUPS};
use tokio::{process::Command, sync::watch, task::JoinSet};

use crate::{
    idle::{Usage, usage},
    multicast::{Load, Member},
    report::median,
};

const NODES: usize = 3;
/// For how long the daemons are left alone in each round.
const IDLE: Duration = Duration::from_secs(8);
/// What `pvecm create` writes comes to this at three nodes: `token: 1000`, `token_coefficient: 125`.
const CREATED: Timers = Timers { token: 1125, ..Timers::PATIENT };

/// How packets travel.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Transport {
    Knet,
    KnetPlain,
    Udpu,
    Udp,
}

impl From<Transport> for Wire {
    fn from(transport: Transport) -> Self {
        match transport {
            Transport::Knet => Self::Knet,
            Transport::KnetPlain => Self::KnetPlain,
            Transport::Udpu => Self::Udpu,
            Transport::Udp => Self::Udp,
        }
    }
}

/// What is sent at the same time.
#[derive(Debug, Clone, Copy)]
struct Traffic {
    /// What each sender sends.
    load: Load,
    /// How many nodes do so; the others only receive, or send what [`Traffic::others`] says.
    senders: usize,
    /// Messages of 1 KB that the other nodes send a second, together.
    others: u32,
}

const fn load(size: usize, window: usize, count: usize) -> Load {
    Load { count, window, size, pause: Duration::ZERO }
}

const THROUGHPUT: [(&str, Load); 4] = [
    ("64 B", load(64, 512, 150_000)),
    ("1 KB", load(1024, 512, 75_000)),
    ("8 KB", load(8192, 64, 9000)),
    ("64 KB", load(65_536, 16, 600)),
];

/// `half_load`: half of the messages of 1 KB that corosync's ring carries in a second on this machine.
fn round_trips(half_load: u32) -> [(&'static str, Traffic); 4] {
    [
        ("64 B", Traffic { load: load(64, 1, 2000), senders: 1, others: 0 }),
        ("1 KB", Traffic { load: load(1024, 1, 2000), senders: 1, others: 0 }),
        (
            "1 KB at half of corosync's full load",
            Traffic { load: load(1024, 1, 1000), senders: 1, others: half_load },
        ),
        (
            "1 KB on a ring that was idle for 250 ms",
            Traffic {
                load: Load { count: 20, window: 1, size: 1024, pause: Duration::from_millis(250) },
                senders: 1,
                others: 0,
            },
        ),
    ]
}

/// What one sender saw.
#[derive(Debug, Clone, Copy)]
struct Seen {
    seconds: f64,
    p50: f64,
    p99: f64,
}

struct Parties {
    rings: [Ring; 2],
    /// Traffic up to now: each has a group of its own.
    measured: usize,
}

impl Parties {
    /// Medians of all rounds, of Quorate's ring and of corosync's.
    async fn measure<const N: usize>(
        &mut self,
        rounds: usize,
        traffic: Traffic,
        figures: impl Fn(&[Seen]) -> [f64; N],
    ) -> anyhow::Result<[[f64; N]; 2]> {
        let mut all = [const { [const { Vec::new() }; N] }; 2];
        for _ in 0..rounds {
            for (ring, all) in self.rings.iter().zip(&mut all) {
                self.measured += 1;
                let group = format!("bench-{}", self.measured);
                let seen = match ring[1].kind() {
                    Quorate => quorate(ring, traffic, &group).await?,
                    Corosync => corosync(ring, traffic, &group).await?,
                };
                for (all, figure) in all.iter_mut().zip(figures(&seen)) {
                    all.push(figure);
                }
            }
        }
        Ok(all.map(|party| party.map(median)))
    }
}

/// Runs a client of a node on one thread of its own, as each of corosync's has.
fn client<T: Send + 'static>(
    node: &Node,
    clients: &mut JoinSet<anyhow::Result<T>>,
    work: impl AsyncFnOnce(DaemonChannel) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let channel = {
        let _in_it = runtime.enter();
        node.channel(GROUPS)
    };
    clients.spawn_blocking(move || runtime.block_on(work(channel)));
    Ok(())
}

async fn quorate(ring: &Ring, traffic: Traffic, group: &str) -> anyhow::Result<Vec<Seen>> {
    let (senders, others) = ring.nodes().split_at(traffic.senders);
    let (measuring, _) = watch::channel(());
    let mut receivers = JoinSet::new();
    for node in others {
        let (group, mut measuring) = (group.to_owned(), measuring.subscribe());
        let rate = traffic.others / u32::try_from(others.len())?;
        client(node, &mut receivers, async move |channel| {
            let mut member = Member::join(channel, &group, 1).await?;
            let work = async {
                if rate > 0 { member.pace(1024, rate).await } else { member.receive(usize::MAX).await }
            };
            tokio::select! {
                ended = work => ended,
                _ = measuring.changed() => Ok(()),
            }
        })?;
    }
    let mut tasks = JoinSet::new();
    for node in senders {
        let group = group.to_owned();
        client(node, &mut tasks, async move |channel| {
            let mut member = Member::join(channel, &group, NODES).await?;
            let begun = Instant::now();
            let latencies = member.send(traffic.load).await?;
            let seconds = begun.elapsed().as_secs_f64();
            anyhow::Ok(Seen { seconds, p50: latencies.at(0.5) as f64, p99: latencies.at(0.99) as f64 })
        })?;
    }
    let mut seen = Vec::new();
    while let Some(sender) = tasks.join_next().await {
        seen.push(sender??);
    }
    ensure!(receivers.try_join_next().is_none(), "a receiver has ended");
    Ok(seen)
}

async fn corosync(ring: &Ring, traffic: Traffic, group: &str) -> anyhow::Result<Vec<Seen>> {
    let client = |node: &Node, mode: &str, numbers: &[usize]| {
        let mut command = Command::from(node.cpg_client()?);
        command.args([mode, group]).args(numbers.iter().map(usize::to_string));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        command.spawn().context("cannot run the client of libcpg")
    };
    let (senders, others) = ring.nodes().split_at(traffic.senders);
    let mut receivers = Vec::new();
    for node in others {
        let rate = traffic.others as usize / others.len();
        let receiver =
            if rate > 0 { client(node, "pace", &[1024, rate]) } else { client(node, "drain", &[]) };
        receivers.push(receiver?);
    }
    let Load { count, window, size, pause } = traffic.load;
    let pause = usize::try_from(pause.as_micros())?;
    let running = senders.iter().map(|node| client(node, "round-trip", &[NODES, count, window, size, pause]));
    let mut seen = Vec::new();
    for sender in running.collect::<anyhow::Result<Vec<_>>>()? {
        let output = sender.wait_with_output().await?;
        let line = String::from_utf8_lossy(&output.stdout);
        let figures: Vec<f64> = line.split_whitespace().filter_map(|figure| figure.parse().ok()).collect();
        let [seconds, p50, p99] = figures[..] else {
            anyhow::bail!("a client of libcpg ended with {}: '{line}'", output.status)
        };
        seen.push(Seen { seconds, p50, p99 });
    }
    for receiver in &mut receivers {
        ensure!(receiver.try_wait()?.is_none(), "a receiver has ended");
    }
    Ok(seen)
}

/// Medians of [`idle_once`].
async fn idle(rings: &[Ring; 2], rounds: usize) -> anyhow::Result<[[f64; 2]; 2]> {
    let mut all = Vec::new();
    for _ in 0..rounds {
        all.push(idle_once(rings).await?);
    }
    Ok([0, 1]
        .map(|party| [0, 1].map(|figure| median(all.iter().map(|round| round[party][figure]).collect()))))
}

/// CPU time in percent of a core and resident memory in MiB, per node, while nobody calls.
async fn idle_once(rings: &[Ring; 2]) -> anyhow::Result<[[f64; 2]; 2]> {
    let used = |ring: &Ring| {
        let programs = ring.nodes().iter().flat_map(Node::pids);
        programs.map(|(_, pid)| usage(i32::try_from(pid)?)).collect::<anyhow::Result<Vec<Usage>>>()
    };
    let before = [used(&rings[0])?, used(&rings[1])?];
    tokio::time::sleep(IDLE).await;
    let after = [used(&rings[0])?, used(&rings[1])?];
    let cpu = |usage: &[Usage]| usage.iter().map(|usage| usage.cpu).sum::<Duration>();
    let figures = |party: usize| {
        let busy = (cpu(&after[party]) - cpu(&before[party])).div_duration_f64(IDLE) * 100.0;
        let resident: f64 = after[party].iter().map(|usage| usage.resident_mib).sum();
        [busy / NODES as f64, resident / NODES as f64]
    };
    Ok([figures(0), figures(1)])
}

fn row(what: &str, unit: &str, [ours, theirs]: [f64; 2]) {
    let digits = usize::from(ours.min(theirs) < 10.0) * 2;
    println!("| {what} | {ours:.digits$} {unit} | {theirs:.digits$} {unit} | {:.2}x |", ours / theirs);
}

/// A ring of Quorate's and one of corosync's.
async fn rings(setup: Setup) -> anyhow::Result<[Ring; 2]> {
    let (ours, theirs) =
        (Ring::formed(&[Quorate; NODES], setup).await?, Ring::formed(&[Corosync; NODES], setup).await?);
    let [ours, theirs] = [ours, theirs].map(|it| it.context("this needs root and the packages of the tests"));
    Ok([ours?, theirs?])
}

/// Prints a row for each load: medians of all rounds, and their ratio. `only`: what a row's name must contain.
pub(crate) async fn run(rounds: usize, transport: Transport, only: &str) -> anyhow::Result<()> {
    let is_wanted = |name: &str| name.contains(only);
    println!("| what | Quorate | corosync | ratio |");
    println!("|---|---|---|---|");
    let name = "CPU of an idle node with the timers of `pvecm create`";
    if is_wanted(name) {
        let [[cpu, _], [their_cpu, _]] = idle(&rings(CREATED.over(transport.into())).await?, rounds).await?;
        row(name, "%", [cpu, their_cpu]);
    }
    let mut parties = Parties { rings: rings(Timers::PATIENT.over(transport.into())).await?, measured: 0 };
    let names = ["CPU of an idle node", "memory of an idle node"];
    if names.into_iter().any(is_wanted) {
        let [[cpu, memory], [their_cpu, their_memory]] = idle(&parties.rings, rounds).await?;
        row(names[0], "%", [cpu, their_cpu]);
        row(names[1], "MiB", [memory, their_memory]);
    }
    let trip = |name: &str| format!("round trip of {name}");
    let needs_half_load = round_trips(1).iter().any(|(name, it)| it.others > 0 && is_wanted(&trip(name)));
    let mut half_load = 0;
    for senders in [1, NODES] {
        for (size, mut load) in THROUGHPUT {
            let name = format!("messages of {size}, {senders} sending");
            let is_full_load = (senders, load.size) == (NODES, 1024);
            if !(is_wanted(&name) || is_full_load && needs_half_load) {
                continue;
            }
            load.count /= senders;
            let rate = |seen: &[Seen]| {
                let seconds = seen.iter().map(|seen| seen.seconds).fold(0.0, f64::max);
                [(load.count * senders) as f64 / seconds]
            };
            let traffic = Traffic { load, senders, others: 0 };
            let [[ours], [theirs]] = parties.measure(rounds, traffic, rate).await?;
            row(&name, "/s", [ours, theirs]);
            if is_full_load {
                half_load = (theirs / 2.0) as u32;
            }
        }
    }
    for (name, traffic) in round_trips(half_load).map(|(name, traffic)| (trip(name), traffic)) {
        if is_wanted(&name) {
            let times = |seen: &[Seen]| [seen[0].p50, seen[0].p99];
            let [[p50, p99], [their_p50, their_p99]] = parties.measure(rounds, traffic, times).await?;
            row(&format!("{name}, p50"), "us", [p50, their_p50]);
            row(&format!("{name}, p99"), "us", [p99, their_p99]);
        }
    }
    let name = "memory of a node after all of it";
    if is_wanted(name) {
        let [[_, memory], [_, their_memory]] = idle_once(&parties.rings).await?;
        row(name, "MiB", [memory, their_memory]);
    }
    Ok(())
}
