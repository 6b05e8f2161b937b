//! An etcd cluster on the playground's nodes, and the two calls that are compared. Source of the field numbers: etcd's API v3.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    process::{Child, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use interop_tests::until;
use playground::Playground;
use quorate_daemon::client::{DaemonChannel, traced};
use quorate_pki::{identity, peer};
use tokio_rustls::rustls::ClientConfig;
use tonic::{client::Grpc, codegen::http::uri::PathAndQuery, transport::Endpoint};
use tonic_prost::ProstCodec;

/// The client port and the peer port, without and with TLS.
const PLAIN_PORTS: [u16; 2] = [2379, 2380];
const TLS_PORTS: [u16; 2] = [2381, 2382];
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

/// A cluster with a member on each of the playground's nodes. Dropping it kills them.
#[derive(Debug)]
pub(crate) struct Cluster {
    members: Vec<Child>,
    addresses: Vec<SocketAddr>,
    tls: Option<Arc<ClientConfig>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            // It may have exited already.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

impl Cluster {
    /// Starts the members, and waits until they accept a write. With `tls`, clients and peers use mutual TLS with the nodes'
    /// certificates.
    pub(crate) async fn start(
        playground: &Playground,
        data: &Path,
        tls: Option<Arc<ClientConfig>>,
    ) -> anyhow::Result<Self> {
        let (scheme, ports) = if tls.is_some() { ("https", TLS_PORTS) } else { ("http", PLAIN_PORTS) };
        let url = |address: IpAddr, port| format!("{scheme}://{}", SocketAddr::new(address, port));
        let peers: Vec<_> = playground.nodes().iter().map(|node| (node.name(), node.address())).collect();
        let all: Vec<String> =
            peers.iter().map(|(name, address)| format!("{name}={}", url(*address, ports[1]))).collect();
        let mut cluster = Self {
            members: Vec::new(),
            addresses: peers.iter().map(|(_, address)| SocketAddr::new(*address, ports[0])).collect(),
            tls,
        };
        for node in playground.nodes() {
            let [clients, others] = ports.map(|port| url(node.address(), port));
            let mut command = node.command("etcd");
            command.args(["--name", node.name(), "--log-level", "error", "--initial-cluster-state", "new"]);
            command.arg("--data-dir").arg(data.join(scheme).join(node.name()));
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &others, "--initial-advertise-peer-urls", &others]);
            command.args(["--initial-cluster", &all.join(",")]);
            if cluster.tls.is_some() {
                // The certificate file ends with the CA's certificate.
                let [chain, key] =
                    ["node.pem", "node.key"].map(|name| identity::directory(node.root()).join(name));
                for prefix in ["--", "--peer-"] {
                    command.arg(format!("{prefix}client-cert-auth"));
                    for (option, file) in [("cert", &chain), ("key", &key), ("trusted-ca", &chain)] {
                        command.arg(format!("{prefix}{option}-file")).arg(file);
                    }
                }
            }
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let member = command.spawn().context("cannot start etcd: install etcd-server")?;
            cluster.members.push(member);
        }
        let write = || async {
            let mut client = cluster.connect(0).await.map_err(|error| format!("{error:#}"))?;
            client.put("ready", Bytes::new()).await.map_err(|error| format!("{error:#}"))
        };
        until(&format!("etcd to accept a write (its ports {ports:?} must be free)"), READY, write).await?;
        Ok(cluster)
    }

    pub(crate) fn pids(&self) -> Vec<i32> {
        self.members.iter().map(|member| member.id() as i32).collect()
    }

    /// A new connection to one member; callers are spread over all.
    pub(crate) async fn connect(&self, caller: usize) -> anyhow::Result<Client> {
        let address = self.addresses[caller % self.addresses.len()];
        let channel = match &self.tls {
            Some(tls) => peer::connect(&address.to_string(), tls.clone(), READY).await?,
            None => {
                traced(Endpoint::try_from(format!("http://{address}"))?.tcp_nodelay(true).connect().await?)
            }
        };
        Ok(Client(Grpc::new(channel)))
    }
}

/// One caller of etcd.
pub(crate) struct Client(Grpc<DaemonChannel>);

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
        self.0.ready().await.map_err(tonic::Status::from_error)?;
        let path = PathAndQuery::from_static(method);
        let codec = ProstCodec::<Q, A>::default();
        Ok(self.0.unary(tonic::Request::new(request), path, codec).await?.into_inner())
    }
}
