//! The config store against etcd, with the same callers, nodes and disk. They alternate, so other load on the host affects both.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use playground::Playground;
use quorate_daemon::client::{DaemonChannel, deadline};
use quorate_pki::{
    identity::{self, Identity},
    peer, tls,
};
use quorate_proto::config::v1::{GetRequest, PutRequest, config_service_client::ConfigServiceClient};
use tokio_rustls::rustls::ClientConfig;
use tonic::{Request, metadata::AsciiMetadataValue};

use crate::{
    counters::Counters,
    etcd,
    idle::DAEMONS,
    report::{Latencies, median},
    rest::pvesh,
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

/// Name, operation and number of callers.
const LOADS: [(&str, Kind, usize); 4] = [
    ("durable write of 1 KB, 1 caller", Kind::Write, 1),
    ("durable write of 1 KB, 32 callers", Kind::Write, 32),
    ("linearizable read, 1 caller", Kind::Read, 1),
    ("linearizable read, 32 callers", Kind::Read, 32),
];

/// A server, and the way to reach it.
#[derive(Debug, Clone, Copy)]
enum Target {
    Etcd,
    EtcdTls,
    /// A program on the node, with the channel that the CLI uses.
    Local,
    /// The gateway's TLS port, with a member's certificate.
    Certificate,
    /// The same port, with an administrator's API token.
    Token,
}

const TARGETS: [(Target, &str); 5] = [
    (Target::Etcd, "etcd"),
    (Target::EtcdTls, "etcd with TLS"),
    (Target::Local, "local client"),
    (Target::Certificate, "TLS with a certificate"),
    (Target::Token, "TLS with an API token"),
];

enum Client {
    /// With the `authorization` header, if any.
    Quorate(ConfigServiceClient<DaemonChannel>, Option<AsciiMetadataValue>),
    Etcd(etcd::Client),
}

fn request<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = deadline(message, TIMEOUT);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token);
    }
    request
}

impl Client {
    async fn call(&mut self, kind: Kind, key: &str, value: &Bytes) -> anyhow::Result<()> {
        match (self, kind) {
            (Self::Quorate(client, token), Kind::Write) => {
                let put =
                    PutRequest { path: key.to_owned(), content: value.clone(), ..PutRequest::default() };
                client.put(request(put, token.clone())).await.context("a write failed").map(drop)
            }
            (Self::Quorate(client, token), Kind::Read) => {
                let get = GetRequest { path: key.to_owned(), linearizable: true };
                client.get(request(get, token.clone())).await.context("a read failed").map(drop)
            }
            (Self::Etcd(client), Kind::Write) => client.put(key, value.clone()).await,
            (Self::Etcd(client), Kind::Read) => client.get(key).await,
        }
    }
}

/// The rounds of one load on one target.
#[derive(Default)]
struct Results {
    /// Calls per second.
    rates: Vec<f64>,
    /// Median latencies, in microseconds.
    latencies: Vec<f64>,
    operations: f64,
    counters: Counters,
}

struct Servers<'a> {
    playground: &'a Playground,
    etcd: etcd::Cluster,
    etcd_tls: etcd::Cluster,
    with_certificate: Arc<ClientConfig>,
    without_certificate: Arc<ClientConfig>,
    token: AsciiMetadataValue,
}

impl Servers<'_> {
    /// Each caller has its own connection, and callers are spread over the nodes.
    async fn connect(&self, target: Target, caller: usize) -> anyhow::Result<Client> {
        let nodes = self.playground.nodes();
        let node = &nodes[caller % nodes.len()];
        let address = peer::with_port(&node.address().to_string());
        let (channel, token) = match target {
            Target::Etcd => return Ok(Client::Etcd(self.etcd.connect(caller).await?)),
            Target::EtcdTls => return Ok(Client::Etcd(self.etcd_tls.connect(caller).await?)),
            Target::Local => (quorate_client::store_channel(node.root()), None),
            Target::Certificate => {
                (peer::connect(&address, self.with_certificate.clone(), TIMEOUT).await?, None)
            }
            Target::Token => (
                peer::connect(&address, self.without_certificate.clone(), TIMEOUT).await?,
                Some(self.token.clone()),
            ),
        };
        Ok(Client::Quorate(ConfigServiceClient::new(channel), token))
    }

    fn counters(&self, target: Target) -> anyhow::Result<Counters> {
        let daemons = self.playground.nodes().iter().flat_map(|node| DAEMONS.map(|daemon| node.pid(daemon)));
        let pids = match target {
            Target::Etcd => self.etcd.pids(),
            Target::EtcdTls => self.etcd_tls.pids(),
            _ => daemons.flatten().collect(),
        };
        Counters::read(&pids)
    }

    /// Adds a round. Its first caller uses another node each time: a leader or a ring's representative may be faster.
    async fn measure(
        &self,
        target: Target,
        load: (Kind, usize),
        time: Duration,
        results: &mut Results,
    ) -> anyhow::Result<()> {
        let (kind, callers) = load;
        let mut clients = Vec::new();
        for caller in 0..callers {
            let mut client = self.connect(target, results.rates.len() + caller).await?;
            client.call(Kind::Write, &key(caller, 0), &value()).await?;
            clients.push(client);
        }
        let (before, begun) = (self.counters(target)?, Instant::now());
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
        results.rates.push(all.count() as f64 / begun.elapsed().as_secs_f64());
        results.latencies.push(all.median() as f64);
        results.operations += all.count() as f64;
        results.counters.add(&before, self.counters(target)?);
        Ok(())
    }
}

fn key(caller: usize, number: usize) -> String {
    // An API token may write only to some directories.
    format!("notes/bench-{caller}-{number}")
}

fn value() -> Bytes {
    Bytes::from(vec![b'x'; SIZE])
}

/// Prints the medians of all rounds with their ratios, and then the servers' average cost of an operation.
pub(crate) async fn run(playground: &Playground, rounds: usize, time: Duration) -> anyhow::Result<()> {
    let (data, first) = (playground.dir().join("etcd"), &playground.nodes()[0]);
    let identity = Identity::load(&identity::directory(first.root()))?;
    let ca = identity.ca_fingerprint().context("the nodes are not in a cluster")?;
    let with_certificate = tls::client_config(ca, Some(&identity))?;
    let user = format!("bench{}@pve", std::process::id());
    pvesh(first, &format!("create /access/users --userid {user}")).await?;
    pvesh(first, &format!("set /access/acl --path / --roles Administrator --users {user}")).await?;
    let token = pvesh(first, &format!("create /access/users/{user}/token/t --privsep 0")).await?;
    // This creates the directory.
    quorate_client::ConfigStore::new(first.gateway()).put(&key(0, 0), value(), None).await?;
    let servers = Servers {
        playground,
        etcd: etcd::Cluster::start(playground, &data, None).await?,
        etcd_tls: etcd::Cluster::start(playground, &data, Some(with_certificate.clone())).await?,
        with_certificate,
        without_certificate: tls::client_config(ca, None)?,
        token: format!("PVEAPIToken={user}!t={}", token["value"].as_str().context("no secret")?).parse()?,
    };
    println!("ratios are to etcd without and with TLS");
    println!("| what | {} |\n|---|---|---|---|---|---|", TARGETS.map(|(_, title)| title).join(" | "));
    let mut costs = Vec::new();
    for (name, kind, callers) in LOADS {
        let mut all = TARGETS.map(|_| Results::default());
        for _ in 0..rounds {
            for ((target, title), results) in TARGETS.into_iter().zip(&mut all) {
                servers.measure(target, (kind, callers), time, results).await.context(title)?;
            }
        }
        let [plain, secure] = [0, 1].map(|etcd| median(all[etcd].rates.clone()));
        print!("| {name} |");
        for ((target, title), results) in TARGETS.into_iter().zip(all) {
            let rate = median(results.rates);
            print!(" {rate:.0}/s, p50 {:.0} us", median(results.latencies));
            match target {
                Target::Etcd | Target::EtcdTls => print!(" |"),
                _ => print!("; {:.2}x, {:.2}x |", rate / plain, rate / secure),
            }
            costs.push(format!(
                "| {name} | {title} | {} |",
                results.counters.per_operation(results.operations)
            ));
        }
        println!();
    }
    println!("\n| per operation, on all nodes | through | {} |", Counters::COLUMNS);
    println!("|---|---|---|---|---|---|---|\n{}", costs.join("\n"));
    drop(servers);
    pvesh(first, &format!("delete /access/users/{user}")).await?;
    std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))
}
