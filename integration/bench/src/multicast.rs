//! Group messages through membershipd: latencies of the sender's own messages.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use interop_tests::group::quorate::{join, members, multicast, senders};
use playground::Playground;
use quorate_daemon::client::{DaemonChannel, daemon_channel};
use quorate_proto::membership::v1::{GroupRequest, GroupResponse};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::report::Latencies;

const GROUP: &str = "bench";
/// Ids for members that no process has: Linux gives out at most 4,194,304.
static PIDS: AtomicU32 = AtomicU32::new(5_000_000);
const JOIN_DEADLINE: Duration = Duration::from_secs(10);

/// How many messages of which size, how many of them at a time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) count: usize,
    pub(crate) window: usize,
    pub(crate) size: usize,
    /// Waited before each message.
    pub(crate) pause: Duration,
}

/// A process of a group.
pub(crate) struct Member {
    pid: u32,
    requests: mpsc::Sender<GroupRequest>,
    responses: Streaming<GroupResponse>,
}

impl Member {
    /// Joins and waits until the group has this many processes.
    pub(crate) async fn join(membershipd: DaemonChannel, group: &str, count: usize) -> anyhow::Result<Self> {
        let pid = PIDS.fetch_add(1, Ordering::Relaxed);
        let (requests, mut responses) = join(membershipd, group, pid, true).await?;
        let joined = async {
            loop {
                let response = responses.message().await?.context("the stream ended before the join")?;
                if members(&response).is_some_and(|present| present >= count) {
                    return anyhow::Ok(());
                }
            }
        };
        tokio::time::timeout(JOIN_DEADLINE, joined).await.context("joining took too long")??;
        Ok(Self { pid, requests, responses })
    }

    /// Takes messages until `count` of them have come.
    pub(crate) async fn receive(&mut self, count: usize) -> anyhow::Result<()> {
        let mut received = 0;
        while received < count {
            let Some(response) = self.responses.message().await? else { bail!("a receiver lost its stream") };
            received += senders(&response).count();
        }
        Ok(())
    }

    /// Sends `rate` messages a second, for ever.
    pub(crate) async fn pace(&mut self, size: usize, rate: u32) -> anyhow::Result<()> {
        let payload = Bytes::from(vec![b'x'; size]);
        let (begun, mut sent) = (Instant::now(), 0);
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        loop {
            let due = (begun.elapsed().as_secs_f64() * f64::from(rate)) as usize;
            if due > sent {
                self.requests.send(multicast(vec![payload.clone(); due - sent])).await?;
                sent = due;
            }
            tokio::select! {
                response = self.responses.message() => { response?.context("a sender lost its stream")?; }
                _ = ticks.tick() => {}
            }
        }
    }

    /// Sends a load and waits until all of it has come back.
    pub(crate) async fn send(&mut self, load: Load) -> anyhow::Result<Latencies> {
        let payload = Bytes::from(vec![b'x'; load.size]);
        let mut under_way = VecDeque::new();
        let mut latencies = Latencies::new();
        let (mut sent, mut received) = (0, 0);
        while received < load.count {
            let room = (load.window - under_way.len()).min(load.count - sent);
            if room > 0 {
                if !load.pause.is_zero() {
                    tokio::time::sleep(load.pause).await;
                }
                under_way.extend(std::iter::repeat_n(Instant::now(), room));
                sent += room;
                self.requests.send(multicast(vec![payload.clone(); room])).await?;
            }
            let response = self.responses.message().await?.context("the sender lost its stream")?;
            for _ in senders(&response).filter(|sender| *sender == self.pid) {
                received += 1;
                if let Some(begun) = under_way.pop_front() {
                    latencies.record(begun.elapsed());
                }
            }
        }
        Ok(latencies)
    }
}

/// One sender, a receiver on every other node.
pub(crate) async fn run(playground: &Playground, node: &str, load: Load) -> anyhow::Result<()> {
    let sender = playground.node(node)?;
    let mut receivers = Vec::new();
    for other in playground.nodes().iter().filter(|other| other.name() != node) {
        let mut member =
            Member::join(daemon_channel(other.root(), quorate_daemon::client::GROUPS), GROUP, 1).await?;
        receivers.push(tokio::spawn(async move { member.receive(load.count).await }));
    }
    let mut member =
        Member::join(daemon_channel(sender.root(), quorate_daemon::client::GROUPS), GROUP, 1).await?;
    let begun = Instant::now();
    let latencies = member.send(load).await?;
    latencies.print(&format!("multicast of {} bytes, {} under way", load.size, load.window), begun.elapsed());
    for receiver in receivers {
        receiver.await??;
    }
    println!(
        "delivered on all {} nodes after {:.2} s",
        playground.nodes().len(),
        begun.elapsed().as_secs_f64()
    );
    Ok(())
}
