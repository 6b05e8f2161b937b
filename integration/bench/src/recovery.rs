//! What a tree of some size costs: bytes to disk, memory, latency, and the time until all is well after the loss of a node
//! or of its disk.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use playground::{Node, Playground};
use quorate_daemon::client::{DaemonChannel, daemon_channel, deadline};
use quorate_proto::config::v1::{
    GetRequest, GetStatusRequest, GetStatusResponse, PutRequest, config_service_client::ConfigServiceClient,
    get_status_response::State,
};
use test_support::wait::poll_often;
use tokio::task::JoinSet;

use crate::{
    idle::usage,
    report::{Latencies, median},
};

type Client = ConfigServiceClient<DaemonChannel>;

/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(300);
/// Between two looks at a node that is being waited for: what the times are good for.
const LOOK: Duration = Duration::from_millis(5);
/// Callers that fill the tree.
const CALLERS: usize = 32;
/// Files that change while a node is away.
const CHANGED: usize = 100;
/// Calls of which a latency is the median, in each round.
const CALLS: usize = 200;

/// How large the tree is, and how often each time is measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) files: usize,
    pub(crate) size: usize,
    pub(crate) rounds: usize,
}

pub(crate) async fn run(playground: &Playground, load: Load) -> anyhow::Result<()> {
    let [first, _, .., last] = playground.nodes() else { anyhow::bail!("three nodes are needed") };
    let nodes = playground.nodes().len();
    let Load { files, size, rounds } = load;
    let mut client = Client::new(first.gateway());
    let limits = format!("total: {}M\nentries: {}\n", ((files * size) >> 20) + 128, files + 262_144);
    put(&mut client, "limits.cfg".into(), limits.into()).await?;
    latencies(&mut client, "an empty tree", rounds).await?;

    let (begun, before) = (Instant::now(), written(first)?);
    fill(first, files, size, 0).await?;
    let rate = files as f64 / begun.elapsed().as_secs_f64();
    let each = (written(first)? - before) / files.max(1);
    println!("{files} files of {size} bytes in one directory: {rate:.0}/s, {each} bytes to disk for each");
    println!("memory of configd: {:.0} MiB", usage(configd(first)?)?.resident_mib);
    latencies(&mut client, "this tree", rounds).await?;

    for (wiped, what) in [(false, format!("{CHANGED} files behind")), (true, "with an empty disk".into())] {
        let mut seen = [const { Vec::new() }; 3];
        for round in 1..=rounds {
            last.stop().await?;
            fill(first, CHANGED.min(files), size, round + usize::from(wiped) * rounds).await?;
            if wiped {
                fs::remove_dir_all(last.root().state_dir("configd"))?;
            }
            seen.iter_mut().zip(catch_up(last, first, nodes).await?).for_each(|(all, one)| all.push(one));
        }
        let [started, joined, received] = seen.map(median);
        println!(
            "a node {what} has everything {started:.0} ms after its start, {joined:.0} ms after it has met the others; \
             it received {received:.1} MiB"
        );
    }
    for victim in playground.nodes() {
        let other = if victim.name() == first.name() { last } else { first };
        let mut pauses = Vec::new();
        for _ in 0..rounds {
            pauses.push(pause(victim, other).await?);
            catch_up(victim, other, nodes).await?;
        }
        println!("writes go on {:.0} ms after {} is killed", median(pauses), victim.name());
    }
    Ok(())
}

async fn put(client: &mut Client, path: String, content: Bytes) -> anyhow::Result<()> {
    let put = PutRequest { path, content, make_parents: true, ..PutRequest::default() };
    client.put(deadline(put, PATIENCE)).await.context("a write failed").map(drop)
}

/// Writes files that differ from each other, and from those of any other `edition`.
async fn fill(node: &Node, files: usize, size: usize, edition: usize) -> anyhow::Result<()> {
    let mut callers = JoinSet::new();
    for caller in 0..CALLERS {
        let mut client = Client::new(node.gateway());
        callers.spawn(async move {
            for number in (caller..files).step_by(CALLERS) {
                let mut content = format!("{edition} {number}").into_bytes();
                content.resize(size, b'x');
                put(&mut client, format!("filled/{number}"), content.into()).await?;
            }
            anyhow::Ok(())
        });
    }
    callers.join_all().await.into_iter().collect()
}

async fn latencies(client: &mut Client, tree: &str, rounds: usize) -> anyhow::Result<()> {
    let path = "filled/probe";
    let (mut writes, mut reads) = (Latencies::new(), Latencies::new());
    for _ in 0..CALLS * rounds {
        let begun = Instant::now();
        put(client, path.into(), Bytes::from_static(&[b'x'; 1024])).await?;
        writes.record(begun.elapsed());
        let begun = Instant::now();
        client.get(deadline(GetRequest { path: path.into(), linearizable: true }, PATIENCE)).await?;
        reads.record(begun.elapsed());
    }
    for (what, seen) in [("durable write", writes), ("linearizable read", reads)] {
        println!("{what} of 1 KB in {tree}: p50 {} us, p99 {} us", seen.median(), seen.at(0.99));
    }
    Ok(())
}

/// Starts a node. Milliseconds until it has on its disk what `other` has, from its start and from the moment at which `other`
/// saw it in the group; and the MiB that came over its network.
async fn catch_up(node: &Node, other: &Node, nodes: usize) -> anyhow::Result<[f64; 3]> {
    let [mut own, mut others] = [node, other].map(|node| Client::new(daemon_channel(node.root(), "configd")));
    // Writes go on before the group has dropped the stopped node.
    let wanted = until(&mut others, |seen| seen.members.len() < nodes).await?;
    let begun = Instant::now();
    let met = async { until(&mut others, |seen| seen.members.len() == nodes).await.map(|_| Instant::now()) };
    let complete = async {
        let has_all = |seen: &GetStatusResponse| {
            seen.state() == State::Synchronised && seen.durable_version >= wanted.version
        };
        until(&mut own, has_all).await.map(|_| Instant::now())
    };
    let before = received(node)?;
    let (started, met, complete) = tokio::join!(node.start(), met, complete);
    let ((), met, complete) = (started?, met?, complete?);
    Ok([millis(complete - begun), millis(complete - met), (received(node)? - before) / f64::from(1 << 20)])
}

async fn until(
    client: &mut Client,
    holds: impl Fn(&GetStatusResponse) -> bool,
) -> anyhow::Result<GetStatusResponse> {
    let probe = async || match client.get_status(deadline(GetStatusRequest {}, PATIENCE)).await {
        Ok(seen) if holds(seen.get_ref()) => Ok(seen.into_inner()),
        seen => Err(format!("{seen:?}")),
    };
    Ok(poll_often("a node to catch up", PATIENCE, LOOK, probe).await?)
}

/// Milliseconds from the end of a node until another one has acknowledged a write that was asked for after it.
async fn pause(victim: &Node, other: &Node) -> anyhow::Result<f64> {
    let mut client = Client::new(other.gateway());
    put(&mut client, "filled/probe".into(), Bytes::new()).await?;
    let begun = Instant::now();
    victim.kill(None).await?;
    put(&mut client, "filled/probe".into(), Bytes::new()).await?;
    Ok(millis(begun.elapsed()))
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn configd(node: &Node) -> anyhow::Result<i32> {
    node.pid("configd").with_context(|| format!("{} has no configd", node.name()))
}

/// Bytes that a node's configd has sent to its disk. Source: proc(5).
fn written(node: &Node) -> anyhow::Result<usize> {
    let io = fs::read_to_string(format!("/proc/{}/io", configd(node)?))?;
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(bytes.context("this kernel does not count what is written")?.parse()?)
}

/// Bytes that have arrived at all interfaces where a node is: its own alone only in a network namespace.
fn received(node: &Node) -> anyhow::Result<f64> {
    let table = String::from_utf8(node.command("cat").arg("/proc/net/dev").output()?.stdout)?;
    let first = |line: &str| line.split_once(':')?.1.split_whitespace().next()?.parse::<f64>().ok();
    Ok(table.lines().filter_map(first).sum())
}
