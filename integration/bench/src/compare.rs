//! The configuration store beside etcd: the same callers, the same nodes, the same disk, in turns. What counts is the ratio
//! of the medians: other work on the machine hits both.

use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use bytes::Bytes;
use playground::{Node, Playground};
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_pki::{
    ca::Subject,
    identity::{self, IdentityStore},
    peer,
};
use quorate_proto::config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient};

use crate::{
    etcd,
    report::{Latencies, median},
};

/// Bytes of a value.
const SIZE: usize = 1024;
/// Keys of each caller.
const KEYS: usize = 100;
/// Deadline of a call to Quorate: the CLI's default.
const TIMEOUT: Duration = Duration::from_secs(10);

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
    /// A program on the node, with the channel that the CLI uses.
    Local,
    /// The gateway's TLS port, with a member's certificate.
    Tls,
    Etcd,
}

const PARTIES: [Party; 3] = [Party::Local, Party::Tls, Party::Etcd];

enum Client {
    Quorate(ConfigServiceClient<DaemonChannel>),
    Etcd(etcd::Client),
}

impl Client {
    async fn call(&mut self, kind: Kind, key: &str, value: &Bytes) -> anyhow::Result<()> {
        match (self, kind) {
            (Self::Quorate(client), Kind::Write) => {
                let put =
                    PutRequest { path: key.to_owned(), content: value.clone(), ..PutRequest::default() };
                client.put(deadline(put, TIMEOUT)).await.context("a write failed").map(drop)
            }
            (Self::Quorate(client), Kind::Read) => {
                let get = GetRequest { path: key.to_owned(), linearizable: true };
                client.get(deadline(get, TIMEOUT)).await.context("a read failed").map(drop)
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
        let nodes = self.playground.nodes();
        let node = &nodes[caller % nodes.len()];
        let channel = match party {
            Party::Local => quorate_client::store_channel(node.root()),
            Party::Tls => tls_channel(&nodes[0], node).await?,
            Party::Etcd => return Ok(Client::Etcd(self.etcd.connect(caller).await?)),
        };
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

/// A connection to the TLS port of `to` with the certificate of `from`.
async fn tls_channel(from: &Node, to: &Node) -> anyhow::Result<DaemonChannel> {
    let subject = Subject { name: from.name().parse()?, addresses: Vec::new() };
    let identity =
        IdentityStore::open(identity::directory(from.root()), &subject, SystemTime::now())?.current();
    let address = to.address().to_string();
    peer::connect_to_member(&identity, None, Some(&address), TIMEOUT).await.map_err(anyhow::Error::msg)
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
    println!("| what | etcd | local client | ratio | TLS through the gateway | ratio |");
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
        let [local, tls, etcd] = seen.map(|party| party.map(median));
        let cell = |[rate, p50]: [f64; 2]| format!("{rate:.0}/s, p50 {p50:.0} us");
        let with_ratio = |ours: [f64; 2]| format!("{} | {:.2}x", cell(ours), ours[0] / etcd[0]);
        println!("| {name} | {} | {} | {} |", cell(etcd), with_ratio(local), with_ratio(tls));
    }
    drop(parties);
    std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))
}
