//! gatewayd: the API endpoint of a node.
//!
//! It terminates TLS, authenticates and authorizes each call, and routes it by service name to a daemon or another node. It
//! listens on one Unix socket (`run/quorate/gatewayd.sock`) and one port (`gateway_port` in node.toml). Logins and the web UI
//! are its only services.
//!
//! # Map
//!
//! | file | holds |
//! |---|---|
//! | `door.rs` | the way of a call: rule, caller, destination; `/metrics` |
//! | `auth.rs`, `caller.rs`, `roster.rs` | who may call what; proving who calls; who is a node |
//! | `route.rs`, `client.rs` | passing calls on; the channels to the other daemons |
//! | `remote.rs`, `elsewhere.rs` | calls for another node; which calls about a guest are such |
//! | `web/` | the page, and people who log in |
//! | `health.rs`, `metrics.rs` | one health, one page of metrics for the whole node |
//! | `listen.rs`, `serve.rs`, `server_tls.rs` | port, handshake, serving |
//! | `limits.rs`, `connections.rs`, `anonymous.rs` | limits of the ports; connection pools; requests before login |
//! | `abort.rs`, `framing.rs` | ending calls whose credentials were revoked; frames and messages of forwarded bodies |
//! | `node.rs`, `tree.rs`, `batch.rs`, `refusal.rs` | this node; the config store; context for errors |
//! | `certificate.rs`, `removed_nodes.rs` | the gateway's own metrics |
//!
//! Sources: pvecm(1); gRPC over HTTP/2; gRPC health checking protocol.

pub mod abort;
pub mod anonymous;
pub mod auth;
pub mod batch;
pub mod caller;
pub mod certificate;
pub mod client;
pub mod connections;
pub mod door;
pub mod elsewhere;
pub mod framing;
pub mod health;
pub mod limits;
pub mod listen;
pub mod metrics;
pub mod node;
pub mod refusal;
pub mod remote;
pub mod removed_nodes;
pub mod roster;
pub mod route;
pub mod serve;
pub mod server_tls;
pub mod tree;
pub mod web;

use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use axum::Router;
use quorate_daemon::{Daemon, Failure, Tasks};
use quorate_pki::{
    ca::Subject,
    fingerprint::Fingerprint,
    identity::{self, IdentityStore},
};
use quorate_proto::gateway::v1::access_service_server::AccessServiceServer;
use tokio::net::{TcpListener, UnixListener};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use crate::{
    caller::Identifier,
    client::Daemons,
    door::Door,
    health::NodeHealth,
    limits::Limits,
    listen::Port,
    node::LocalNode,
    remote::Nodes,
    roster::Roster,
    server_tls::ServerTls,
    tree::Tree,
    web::{grpc::Access, login::Logins, sessions::Sessions},
};

/// The daemon's name, as in the names of its socket and its state directory.
pub const NAME: &str = "gatewayd";

/// Everything built and bound, nothing running yet.
pub struct Gateway {
    daemon: Daemon,
    node: Arc<LocalNode>,
    router: Router,
    metrics: Router,
    socket: UnixListener,
    port: TcpListener,
    metrics_port: Option<TcpListener>,
    tls: Arc<ServerTls>,
    limits: Limits,
}

/// Entry point of the `gatewayd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Builds and runs the daemon until its shutdown.
///
/// # Errors
/// [`Failure`]: a port or socket that cannot be had, a key or certificate that cannot be used, or a task
/// that ended.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    Ok(Gateway::build(daemon).await?.run().await?)
}

impl Gateway {
    /// Opens the identity, takes the socket and the ports.
    ///
    /// # Errors
    /// See [`run`].
    pub async fn build(daemon: Daemon) -> Result<Self, Failure> {
        let address = daemon.node.resolve_address().await?;
        let node_toml = daemon.root.node_toml();
        let port = SocketAddr::new(address, daemon.node.gateway_port);
        let port = listen::bind(port, Port::Gateway, &node_toml).await?;
        let metrics_port = match daemon.node.metrics_listen {
            Some(address) => Some(listen::bind(address, Port::Metrics, &node_toml).await?),
            None => None,
        };
        let socket = quorate_daemon::listen::listen(&daemon.socket())?;
        let node = local_node(&daemon, port.local_addr()?)?;
        let tls = Arc::new(ServerTls::new(node.clone())?);
        let door = door(&daemon, &node);
        Ok(Self {
            metrics: door.metrics_router(),
            router: door.into_router(),
            tls,
            daemon,
            node,
            socket,
            port,
            metrics_port,
            limits: Limits::for_descriptors(limits::raise_descriptor_limit()),
        })
    }

    /// Where the TLS port is.
    ///
    /// # Errors
    /// If the operating system does not say.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.port.local_addr()
    }

    /// Serves until the daemon's shutdown.
    ///
    /// # Errors
    /// The task that ended, and why.
    pub async fn run(self) -> Result<(), quorate_daemon::tasks::TaskError> {
        let shutdown = self.daemon.shutdown.clone();
        let mut tasks = Tasks::new(shutdown.clone());
        tracing::info!(
            socket = %self.daemon.socket().display(),
            port = ?self.port.local_addr().ok(),
            metrics = ?self.daemon.node.metrics_listen,
            fingerprint = %Fingerprint::of(&self.node.identity.current().chain[0]),
            limits = ?self.limits,
            "serving"
        );
        self.daemon.manager.ready();
        let (router, tls) = (self.router.clone(), self.tls.clone());
        let remote = serve::tls_calls(router, self.port, tls, self.limits, shutdown.clone());
        tasks.spawn("tls-calls", remote);
        let local = serve::local_calls(self.router, self.socket, shutdown.clone());
        tasks.spawn("socket-calls", local);
        if let Some(port) = self.metrics_port {
            tasks.spawn(
                "metrics",
                serve::metrics(self.metrics, port, self.limits.for_metrics(), shutdown.clone()),
            );
        }
        tasks.spawn("browser-certificate", self.tls.follow_browser_certificate(shutdown.clone()));
        certificate::register(&self.daemon.metrics, self.node.identity.clone());
        tasks.spawn(
            "removed-nodes",
            removed_nodes::watch(self.node.daemons.clone(), self.daemon.metrics.clone(), shutdown),
        );
        tasks.run().await
    }
}

fn local_node(daemon: &Daemon, address: SocketAddr) -> Result<Arc<LocalNode>, Failure> {
    let name = daemon.node.name.clone();
    let subject = Subject { name: name.clone(), addresses: vec![address.ip()] };
    let identity =
        Arc::new(IdentityStore::open(identity::directory(&daemon.root), &subject, SystemTime::now())?);
    let daemons = Daemons::new(&daemon.root);
    Ok(Arc::new(LocalNode { name, address, tree: Tree::new(&daemons), daemons, identity }))
}

fn door(daemon: &Daemon, node: &Arc<LocalNode>) -> Door {
    let roster = Roster::new(daemon.root.clone(), node.tree.clone());
    let owner = nix::unistd::geteuid().as_raw();
    let sessions = Sessions::new(node.tree.clone());
    let identifier = Identifier::new(owner, roster.clone(), node.tree.clone(), sessions.clone());
    let health = NodeHealth::new(node.daemons.clone(), daemon.shutdown.clone());
    let nodes = Nodes::new(node.clone(), roster.clone());
    let access = Access::new(Logins::new(node.clone(), roster, sessions));
    Door::new(identifier, nodes, node.daemons.clone(), own_services(access, health), daemon.metrics.clone())
}

/// The services that the gateway serves itself. Reflection describes those of all daemons.
fn own_services(access: Access, health: NodeHealth) -> Router {
    let routes = Routes::new(AccessServiceServer::new(access)).add_service(HealthServer::new(health));
    quorate_daemon::reflection::add(routes, None).prepare().into_axum_router()
}
