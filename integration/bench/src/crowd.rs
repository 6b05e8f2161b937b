//! A large cluster for the web UI's benchmark, served by the real daemons of one node.
//!
//! The guests' configurations are in the real config store. The other nodes are simulated: proxies in front of `quorumd` and
//! `configd` tell `guestd` that they are members, and return a new usage report for each of them every 10 seconds.

use std::{
    fs, io,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use interop_tests::until;
use playground::{Node, Playground};
use prost::Message;
use quorate_client::{ConfigStore, Transaction};
use quorate_daemon::client::{DaemonChannel, STORE, socket_channel};
use quorate_proto::{
    config::v1::{self as config, status_service_client::StatusServiceClient},
    quorum::v1::{self as quorum, quorum_node, quorum_service_client::QuorumServiceClient},
    usage::v1::{self as usage, usage_service_client::UsageServiceClient},
};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status, Streaming, body::Body, codegen::http};
use tower::{BoxError, ServiceExt as _, service_fn};

use crate::{report::median, resources};

const FIRST: u32 = 1000;
const PAGE_GUESTS: usize = 256;
/// How long `guestd` may take to restart, and a change to arrive.
const PATIENCE: Duration = Duration::from_secs(60);

/// The size of the cluster. Node 1 is the real one, `hp1`; the others are `sim2` and on.
#[derive(Clone, Copy)]
pub(crate) struct Crowd {
    pub(crate) guests: u32,
    pub(crate) nodes: u32,
}

fn name(node: u32) -> String {
    if node == 1 { "hp1".to_owned() } else { format!("sim{node}") }
}

impl Crowd {
    fn node_of(self, vmid: u32) -> u32 {
        vmid % self.nodes + 1
    }

    fn path(self, vmid: u32) -> String {
        format!("nodes/{}/qemu-server/{vmid}.conf", name(self.node_of(vmid)))
    }

    /// The number of a node's current report. The nodes report at different times.
    fn round(self, node: u32) -> u64 {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        (now + u64::from(node * 10_000 / self.nodes)) / 10_000
    }

    /// The page `usage/N` of a simulated node. Four of five guests run.
    fn report(self, node: u32, page: usize) -> usage::Report {
        let round = self.round(node);
        let load = |seed: u32| ((round + u64::from(seed)) * 37 % 100) as f64 / 100.0;
        let running =
            (FIRST..FIRST + self.guests).filter(|vmid| self.node_of(*vmid) == node && vmid % 5 != 0);
        let running: Vec<u32> = running.collect();
        let mut pages = running.chunks(PAGE_GUESTS);
        if page > 0 {
            let guest = |&vmid: &u32| usage::GuestResource {
                vmid,
                state: usage::guest_resource::State::Running.into(),
                usage: Some(usage::GuestUsage { cpu: load(vmid), ..resources::usage() }),
                ..Default::default()
            };
            let guests = pages.nth(page - 1).unwrap_or_default().iter().map(guest).collect();
            return usage::Report { guests, ..Default::default() };
        }
        let host = usage::NodeUsage {
            cpus: 64,
            cpu: load(node),
            memory_bytes: 1 << 40,
            memory_used_bytes: 1 << 39,
            uptime_seconds: 1 << 22,
            ..Default::default()
        };
        let state = usage::node_resource::State::Online.into();
        let local = usage::StorageResource {
            name: "local".to_owned(),
            state: usage::storage_resource::State::Available.into(),
            total_bytes: 1 << 43,
            used_bytes: 1 << 42,
            ..Default::default()
        };
        usage::Report {
            host: None,
            time: Some(SystemTime::now().into()),
            guest_pages: pages.len() as u32,
            node: Some(usage::NodeResource { state, usage: Some(host), ..Default::default() }),
            storages: vec![local],
            guests: Vec::new(),
        }
    }

    async fn fetch(
        self,
        real: DaemonChannel,
        request: config::FetchRequest,
    ) -> Result<config::FetchResponse, Status> {
        let node = request.node.strip_prefix("sim").and_then(|node| node.parse().ok());
        match node.zip(request.key.strip_prefix("usage/").and_then(|page| page.parse().ok())) {
            Some((node, page)) => {
                Ok(config::FetchResponse { value: self.report(node, page).encode_to_vec().into() })
            }
            None => Ok(StatusServiceClient::new(real).fetch(request).await?.into_inner()),
        }
    }

    async fn generated(
        self,
        real: DaemonChannel,
        request: config::GetGeneratedRequest,
    ) -> Result<config::GetGeneratedResponse, Status> {
        let is_version = request.name == ".version";
        let mut file = StatusServiceClient::new(real).get_generated(request).await?.into_inner();
        if is_version && let Ok(mut counters) = serde_json::from_slice::<Value>(&file.content) {
            for node in 2..=self.nodes {
                counters["kvstore"][name(node)] = json!({ "usage/0": self.round(node) });
            }
            file.content = counters.to_string().into();
        }
        Ok(file)
    }

    async fn members(
        self,
        real: DaemonChannel,
        request: quorum::GetStatusRequest,
    ) -> Result<quorum::GetStatusResponse, Status> {
        let mut response = QuorumServiceClient::new(real).get_status(request).await?.into_inner();
        response.status.get_or_insert_default().nodes.extend((2..=self.nodes).map(|node| {
            quorum::QuorumNode {
                node_id: 1000 + node,
                name: name(node),
                state: quorum_node::State::Member.into(),
                ..Default::default()
            }
        }));
        Ok(response)
    }

    async fn serve(
        self,
        real: DaemonChannel,
        call: http::Request<Body>,
    ) -> Result<http::Response<Body>, BoxError> {
        Ok(match call.uri().path() {
            "/quorate.config.v1.StatusService/Fetch" => {
                unary(call, move |one| self.fetch(real.clone(), one)).await
            }
            "/quorate.config.v1.StatusService/GetGenerated" => {
                unary(call, move |one| self.generated(real.clone(), one)).await
            }
            "/quorate.quorum.v1.QuorumService/GetStatus" => {
                unary(call, move |one| self.members(real.clone(), one)).await
            }
            _ => real.oneshot(call).await?,
        })
    }
}

/// Serves one unary call.
async fn unary<A, B, F>(call: http::Request<Body>, handle: impl Fn(A) -> F + Send) -> http::Response<Body>
where
    A: Message + Default + 'static,
    B: Message + 'static,
    F: Future<Output = Result<B, Status>> + Send,
{
    let service = service_fn(move |request: Request<A>| {
        let response = handle(request.into_inner());
        async move { response.await.map(Response::new) }
    });
    tonic::server::Grpc::new(tonic_prost::ProstCodec::<B, A>::default()).unary(service, call).await
}

/// A daemon's socket under another name. Dropping it restores the name.
struct MovedSocket {
    socket: PathBuf,
    moved: PathBuf,
}

impl MovedSocket {
    fn new(node: &Node, name: &str) -> anyhow::Result<Self> {
        let socket = node.root().socket(name);
        let moved = socket.with_extension("real");
        fs::rename(&socket, &moved).with_context(|| format!("cannot rename {}", socket.display()))?;
        Ok(Self { socket, moved })
    }

    /// Serves a proxy under the socket's name.
    fn behind_proxy(self, crowd: Crowd) -> anyhow::Result<Self> {
        let (real, listener) = (socket_channel(self.moved.clone()), UnixListener::bind(&self.socket)?);
        let service = service_fn(move |call: http::Request<Body>| crowd.serve(real.clone(), call));
        let server = tonic::transport::Server::builder();
        tokio::spawn(server.serve_with_incoming(service, UnixListenerStream::new(listener)));
        Ok(self)
    }
}

impl Drop for MovedSocket {
    fn drop(&mut self) {
        drop(fs::rename(&self.moved, &self.socket));
    }
}

/// Opens a watch, and reads its snapshot. Returns the watch and the number of running guests.
async fn snapshot(node: &Node) -> anyhow::Result<(Streaming<usage::WatchResourcesResponse>, usize)> {
    let mut client = UsageServiceClient::new(node.gateway());
    let (mut watch, mut running) =
        (client.watch_resources(usage::WatchResourcesRequest {}).await?.into_inner(), 0);
    loop {
        let message = watch.message().await?.context("the watch has ended")?;
        running += message.guests.iter().filter(|guest| guest.usage.is_some()).count();
        if message.snapshot_end {
            return Ok((watch, running));
        }
    }
}

/// Builds the cluster and measures `WatchResources`. With `hold`, it then serves until the standard input is closed.
pub(crate) async fn run(
    playground: &Playground,
    crowd: Crowd,
    rounds: u32,
    hold: bool,
) -> anyhow::Result<()> {
    let node = playground.node("hp1")?;
    let store = ConfigStore::new(node.gateway());
    for number in 1..=crowd.nodes {
        store.create_dir_all(&format!("nodes/{}/qemu-server", name(number))).await?;
    }
    for batch in (FIRST..FIRST + crowd.guests).collect::<Vec<_>>().chunks(250) {
        let mut transaction = Transaction::default();
        for vmid in batch {
            transaction.put(crowd.path(*vmid), resources::config(*vmid), None);
        }
        store.transact(transaction).await?;
    }
    let _sockets = [
        MovedSocket::new(node, "configd")?.behind_proxy(crowd)?,
        MovedSocket::new(node, "quorumd")?.behind_proxy(crowd)?,
        // Reads on it would bypass the proxy.
        MovedSocket::new(node, STORE)?,
    ];
    // Its supervisor restarts it, and then it connects to the proxies.
    node.kill(Some("guestd")).await?;
    let serves = || async { snapshot(node).await.map(drop).map_err(|error| format!("{error:#}")) };
    until("guestd to serve WatchResources", PATIENCE, serves).await?;

    let (mut snapshots, mut changes) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        // Long enough for guestd to notice that nobody watches.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let begun = Instant::now();
        let (mut watch, running) = snapshot(node).await?;
        snapshots.push(begun.elapsed().as_secs_f64() * 1000.0);
        anyhow::ensure!(running > 0, "guestd does not list the simulated nodes");
        let (new_name, mut change) = (format!("renamed-{round}"), Transaction::default());
        let renamed = resources::config(FIRST).replace(&format!("guest-{FIRST}"), &new_name);
        change.put(crowd.path(FIRST), renamed, None);
        let begun = Instant::now();
        store.transact(change).await?;
        while !watch
            .message()
            .await?
            .context("the watch has ended")?
            .guests
            .iter()
            .any(|one| one.name == new_name)
        {
            anyhow::ensure!(begun.elapsed() < PATIENCE, "the change does not arrive");
        }
        changes.push(begun.elapsed().as_secs_f64() * 1000.0);
    }
    println!("{} guests on {} nodes; medians of {rounds}", crowd.guests, crowd.nodes);
    println!("WatchResources: snapshot {:.0} ms, change {:.0} ms", median(snapshots), median(changes));
    if hold {
        println!("ready");
        tokio::task::spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await??;
    }
    Ok(())
}
