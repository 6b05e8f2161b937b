//! Clients of other nodes' migrationd, reached through their gateways with this node's certificate.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, traced},
};
use quorate_pki::{nodes, validity};
use quorate_proto::migration::v1::{
    migration_peer_service_client::MigrationPeerServiceClient,
    migration_service_client::MigrationServiceClient,
};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::Uri;

use crate::{
    error::{Error, Result},
    local::LocalClients,
    tls,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval and timeout of HTTP/2 keepalive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A cached channel expires after this time, so that address and certificates are looked up again.
const CHANNEL_TTL: Duration = Duration::from_secs(30);

/// Connections to the other nodes.
pub(crate) struct Peers {
    root: Root,
    local: LocalClients,
    /// Cached channels with their creation time, by node.
    channels: Mutex<BTreeMap<String, (Instant, DaemonChannel)>>,
}

impl Peers {
    pub(crate) fn new(root: &Root, local: LocalClients) -> Self {
        Self { root: root.clone(), local, channels: Mutex::default() }
    }

    /// This node's root directory.
    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    /// Fails unless the node is in corosync.conf. Read from the store, so that a paused guest never waits for clusterd.
    pub(crate) async fn require_member(&self, node: &str) -> Result<()> {
        let members = nodes::cluster_conf(&self.local.store, &self.root)
            .await
            .map(|conf| conf.nodes)
            .unwrap_or_default();
        if members.iter().any(|member| member.name.as_str() == node) {
            return Ok(());
        }
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        Err(Error::peer(node, &format!("no such node in the cluster (nodes: {})", names.join(", "))))
    }

    /// Where the gateway of a member listens.
    async fn gateway(&self, node: &str) -> Result<String> {
        self.require_member(node).await?;
        let address = nodes::gateway_address(&self.local.store, node).await;
        address.ok_or_else(|| Error::peer(node, "its gateway address is not published yet"))
    }

    /// The channel to a node. It is cached so that a paused guest never waits for a TLS handshake.
    async fn channel(&self, node: &str) -> Result<DaemonChannel> {
        let channels = || self.channels.lock();
        channels().retain(|_, (since, _)| since.elapsed() < CHANNEL_TTL);
        if let Some((_, channel)) = channels().get(node) {
            return Ok(channel.clone());
        }
        let channel = self.connect(node).await?;
        channels().insert(node.to_owned(), (Instant::now(), channel.clone()));
        Ok(channel)
    }

    async fn connect(&self, node: &str) -> Result<DaemonChannel> {
        let address = self.gateway(node).await?;
        let name = ServerName::try_from(node.to_owned());
        let name = name.map_err(|_| Error::peer(node, "its name is not a valid TLS server name"))?;
        let config = tls::client(&self.root, &[b"h2"]);
        let config = config.map_err(|error| Error::peer(node, &error.message()))?;
        let connect = tower::service_fn(move |_: Uri| {
            let (address, name, config) = (address.clone(), name.clone(), config.clone());
            async move {
                let connected = dial(address, name, TlsConnector::from(config));
                tokio::time::timeout(CONNECT_TIMEOUT, connected).await?.map(TokioIo::new)
            }
        });
        let channel = quorate_daemon::transport::endpoint("http://member")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .connect_with_connector_lazy(connect);
        Ok(traced(channel))
    }

    /// The error of a call to `node`, with a wrong clock as its cause if that broke the connection.
    pub(crate) async fn diagnose(&self, node: &str, failed: tonic::Status) -> Error {
        let fault = async {
            let (name, config) =
                (ServerName::try_from(node.to_owned()).ok()?, tls::client(&self.root, &[b"h2"]).ok()?);
            validity::diagnose(&self.gateway(node).await.ok()?, name, config).await
        };
        // Only a status that was created in this process has a source.
        let is_local = std::error::Error::source(&failed).is_some();
        match if is_local { fault.await } else { None } {
            Some(fault) => Error::peer(node, &fault.to_string()),
            None => failed.into(),
        }
    }

    /// The node's peer service.
    pub(crate) async fn migration(&self, node: &str) -> Result<MigrationPeerServiceClient<DaemonChannel>> {
        Ok(MigrationPeerServiceClient::new(self.channel(node).await?))
    }

    /// The node's public service.
    pub(crate) async fn service(&self, node: &str) -> Result<MigrationServiceClient<DaemonChannel>> {
        Ok(MigrationServiceClient::new(self.channel(node).await?))
    }
}

async fn dial(
    address: String,
    name: ServerName<'static>,
    connector: TlsConnector,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = quorate_daemon::scoped::connect(&address).await?;
    stream.set_nodelay(true)?;
    connector.connect(name, stream).await
}
