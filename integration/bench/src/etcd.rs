//! etcd as a peer to measure beside: a cluster of its own where the playground's nodes are, and the two calls of its API
//! that are compared. Field numbers: etcd's public API, version 3.

use std::{
    net::IpAddr,
    path::Path,
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use interop_tests::until;
use playground::Playground;
use tonic::{
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// Where members listen for clients and for each other.
const PORTS: [u16; 2] = [2379, 2380];
/// How long the members may take to elect a leader.
const READY: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// Linearizable, as `serializable` (7) is not set.
#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// A cluster with a member on each of the playground's nodes. Ends with this value.
#[derive(Debug)]
pub(crate) struct Cluster {
    members: Vec<Child>,
    addresses: Vec<IpAddr>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // One that has ended already is no worry.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

impl Cluster {
    /// Starts it on the disk that the playground uses, and waits until it takes a write.
    pub(crate) async fn start(playground: &Playground, data: &Path) -> anyhow::Result<Self> {
        let url = |address: IpAddr, port| format!("http://{}", std::net::SocketAddr::new(address, port));
        let peers: Vec<_> = playground.nodes().iter().map(|node| (node.name(), node.address())).collect();
        let all: Vec<String> =
            peers.iter().map(|(name, address)| format!("{name}={}", url(*address, PORTS[1]))).collect();
        let mut cluster =
            Self { members: Vec::new(), addresses: peers.iter().map(|(_, address)| *address).collect() };
        for node in playground.nodes() {
            let [clients, others] = PORTS.map(|port| url(node.address(), port));
            let mut command = node.command("etcd");
            command.args(["--name", node.name(), "--log-level", "error", "--initial-cluster-state", "new"]);
            command.arg("--data-dir").arg(data.join(node.name()));
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &others, "--initial-advertise-peer-urls", &others]);
            command.args(["--initial-cluster", &all.join(",")]);
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let member = command.spawn().context("cannot start etcd: install etcd-server")?;
            cluster.members.push(member);
        }
        let write = || async {
            let mut client = cluster.connect(0).await.map_err(|error| format!("{error:#}"))?;
            client.put("ready", Bytes::new()).await.map_err(|error| format!("{error:#}"))
        };
        until(&format!("etcd to accept a write (its ports {PORTS:?} must be free)"), READY, write).await?;
        Ok(cluster)
    }

    /// A connection of its own to one member; callers are spread over all.
    pub(crate) async fn connect(&self, caller: usize) -> anyhow::Result<Client> {
        let address = std::net::SocketAddr::new(self.addresses[caller % self.addresses.len()], PORTS[0]);
        let channel = Endpoint::try_from(format!("http://{address}"))?.tcp_nodelay(true).connect().await?;
        Ok(Client(Grpc::new(channel)))
    }
}

/// One caller of etcd.
pub(crate) struct Client(Grpc<Channel>);

impl Client {
    pub(crate) async fn put(&mut self, key: &str, value: Bytes) -> anyhow::Result<()> {
        let request = PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value };
        self.call::<_, PutResponse>("/etcdserverpb.KV/Put", request).await.map(drop)
    }

    /// Reads the newest value.
    pub(crate) async fn get(&mut self, key: &str) -> anyhow::Result<()> {
        let request = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()) };
        let found: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        anyhow::ensure!(found.count == 1, "etcd has no '{key}'");
        Ok(())
    }

    async fn call<Q, A>(&mut self, method: &'static str, request: Q) -> anyhow::Result<A>
    where
        Q: prost::Message + Default + 'static,
        A: prost::Message + Default + 'static,
    {
        self.0.ready().await.context("etcd is gone")?;
        let path = PathAndQuery::from_static(method);
        let codec = ProstCodec::<Q, A>::default();
        Ok(self.0.unary(tonic::Request::new(request), path, codec).await?.into_inner())
    }
}
