//! The configuration store beside etcd: the same callers, the same nodes, the same disk, in turns. What counts is the ratio
//! of the medians: other work on the machine hits both.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use playground::Playground;
use quorate_proto::config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient};
use tonic::transport::{Channel, Endpoint};

use crate::{
    etcd,
    report::{Latencies, median},
};

/// Bytes of a value.
const SIZE: usize = 1024;
/// Keys of each caller.
const KEYS: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Write,
    Read,
}

/// What is measured: name, kind, callers.
const LOADS: [(&str, Kind, usize); 4] = [
    ("durable write of 1 KB, 1 caller", Kind::Write, 1),
    ("durable write of 1 KB, 32 callers", Kind::Write, 32),
    ("linearizable read, 1 caller", Kind::Read, 1),
    ("linearizable read, 32 callers", Kind::Read, 32),
];

/// Whom the callers call.
#[derive(Debug, Clone, Copy)]
enum Party {
    /// The socket of this daemon.
    Quorate(&'static str),
    Etcd,
}

/// Users come through the gateway; the node's other daemons call configd itself.
const PARTIES: [Party; 3] = [Party::Quorate("gatewayd"), Party::Quorate("configd"), Party::Etcd];

enum Client {
    Quorate(ConfigServiceClient<Channel>),
    Etcd(etcd::Client),
}

impl Client {
    async fn call(&mut self, kind: Kind, key: &str, value: &Bytes) -> anyhow::Result<()> {
        match (self, kind) {
            (Self::Quorate(client), Kind::Write) => {
                let put =
                    PutRequest { path: key.to_owned(), content: value.clone(), ..PutRequest::default() };
                client.put(put).await.context("a write failed").map(drop)
            }
            (Self::Quorate(client), Kind::Read) => {
                let get = GetRequest { path: key.to_owned(), linearizable: true };
                client.get(get).await.context("a read failed").map(drop)
            }
            (Self::Etcd(client), Kind::Write) => client.put(key, value.clone()).await,
            (Self::Etcd(client), Kind::Read) => client.get(key).await,
        }
    }
}

struct Parties<'a> {
    playground: &'a Playground,
    etcd: etcd::Cluster,
}

impl Parties<'_> {
    /// A connection of its own for each caller, spread over the nodes.
    async fn connect(&self, party: Party, caller: usize) -> anyhow::Result<Client> {
        let Party::Quorate(daemon) = party else {
            return Ok(Client::Etcd(self.etcd.connect(caller).await?));
        };
        let nodes = self.playground.nodes();
        // A plain client, as etcd has: without what our own channels add.
        let socket = nodes[caller % nodes.len()].root().socket(daemon);
        let channel = Endpoint::try_from(format!("unix://{}", socket.display()))?.connect().await?;
        Ok(Client::Quorate(ConfigServiceClient::new(channel)))
    }

    /// Calls a second, and the median latency in microseconds. The first caller is at another node in each round: a leader, or
    /// a ring's representative, may be faster than the others.
    async fn measure(
        &self,
        party: Party,
        round: usize,
        load: (Kind, usize),
        time: Duration,
    ) -> anyhow::Result<[f64; 2]> {
        let (kind, callers) = load;
        let mut clients = Vec::new();
        for caller in 0..callers {
            let mut client = self.connect(party, round + caller).await?;
            client.call(Kind::Write, &key(caller, 0), &value()).await?;
            clients.push(client);
        }
        let begun = Instant::now();
        let calls = clients.into_iter().enumerate().map(|(caller, mut client)| {
            tokio::spawn(async move {
                let (mut latencies, value) = (Latencies::new(), value());
                for number in 0.. {
                    let at = Instant::now();
                    if at - begun >= time {
                        break;
                    }
                    let number = if kind == Kind::Read { 0 } else { number % KEYS };
                    client.call(kind, &key(caller, number), &value).await?;
                    latencies.record(at.elapsed());
                }
                anyhow::Ok(latencies)
            })
        });
        let mut all = Latencies::new();
        for call in calls.collect::<Vec<_>>() {
            all.add(&call.await??);
        }
        Ok([all.count() as f64 / begun.elapsed().as_secs_f64(), all.median() as f64])
    }
}

fn key(caller: usize, number: usize) -> String {
    format!("bench-{caller}-{number}")
}

fn value() -> Bytes {
    Bytes::from(vec![b'x'; SIZE])
}

/// Prints a row for each load: medians of all rounds, and their ratio.
pub(crate) async fn run(playground: &Playground, rounds: usize, time: Duration) -> anyhow::Result<()> {
    let data = playground.dir().join("etcd");
    let parties = Parties { playground, etcd: etcd::Cluster::start(playground, &data).await? };
    println!("| what | etcd | through the gateway | rate | at configd | rate |");
    println!("|---|---|---|---|---|---|");
    for (name, kind, callers) in LOADS {
        let mut seen = PARTIES.map(|_| [Vec::new(), Vec::new()]);
        for round in 0..rounds {
            for (party, seen) in PARTIES.into_iter().zip(&mut seen) {
                let figures = parties.measure(party, round, (kind, callers), time).await?;
                for (all, figure) in seen.iter_mut().zip(figures) {
                    all.push(figure);
                }
            }
        }
        let [gateway, direct, etcd] = seen.map(|party| party.map(median));
        let cell = |[rate, p50]: [f64; 2]| format!("{rate:.0}/s, p50 {p50:.0} us");
        let with_ratio = |ours: [f64; 2]| format!("{} | {:.2}x", cell(ours), ours[0] / etcd[0]);
        println!("| {name} | {} | {} | {} |", cell(etcd), with_ratio(gateway), with_ratio(direct));
    }
    drop(parties);
    std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))
}
