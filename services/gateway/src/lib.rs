//! gatewayd: the one door of a node.
//!
//! It owns the TLS port, the proof of who calls, and the life cycle of the cluster: create, join, remove.
//! All services of the node are reached through it, by their names, on one Unix socket
//! (`run/quorate/gatewayd.sock`) and one port (`gateway_port` of node.toml).
//!
//! It never does: keep state of its own (but the node's key and certificate), read what passes through
//! it, decide anything about ring, votes or tree.
//!
//! It calls membershipd, quorumd and configd; the CLI, browsers and other nodes' gateways call it.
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
//! | `absent.rs` | what is told when a daemon does not answer |
//! | `listen.rs`, `serve.rs`, `tls.rs` | port, handshake, serving |
//! | `limits.rs`, `connections.rs`, `anonymous.rs` | limits of the ports; connection pools; requests before login |
//! | `abort.rs`, `framing.rs` | ending calls whose credentials were revoked; frames and messages of forwarded bodies |
//! | `identity.rs`, `ca.rs`, `fingerprint.rs`, `files.rs` | key and certificates |
//! | `token.rs` | join tokens |
//! | `grpc.rs`, `life_cycle/` | ClusterService and what it does |
//! | `diagnosis/` | DiagnosticsService: what is wrong with the nodes |
//! | `member.rs`, `tree.rs`, `batch.rs` | another node's gateway; the replicated tree; changes of it that go together |
//! | `certificate.rs` | how long this node's certificate is good |
//! | `namesake/` | two clusters of one name on one network |
//! | `upkeep.rs` | what a member keeps true by itself |
//! | `refusal.rs` | how failed checks become one status |
//!
//! Sources: pvecm(1); gRPC over HTTP/2; gRPC health checking protocol.

pub mod abort;
pub mod absent;
pub mod anonymous;
pub mod auth;
pub mod batch;
pub mod ca;
pub mod caller;
pub mod certificate;
pub mod client;
pub mod connections;
pub mod diagnosis;
pub mod door;
pub mod elsewhere;
pub mod files;
pub mod fingerprint;
pub mod framing;
pub mod grpc;
pub mod health;
pub mod identity;
pub mod life_cycle;
pub mod limits;
pub mod listen;
pub mod member;
pub mod metrics;
pub mod namesake;
pub mod refusal;
pub mod remote;
pub mod roster;
pub mod route;
pub mod serve;
pub mod tls;
pub mod token;
pub mod tree;
pub mod upkeep;
pub mod web;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use axum::Router;
use quorate_daemon::{Daemon, Failure, Tasks, telemetry::chain};
use quorate_proto::gateway::v1::{
    access_service_server::AccessServiceServer, cluster_service_server::ClusterServiceServer,
    diagnostics_service_server::DiagnosticsServiceServer,
};
use rustls::{ServerConfig, sign::CertifiedKey};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use crate::{
    caller::Identifier,
    diagnosis::Diagnostics,
    door::Door,
    grpc::Cluster,
    health::NodeHealth,
    identity::{Identity, IdentityStore},
    life_cycle::{
        Settings, ThisNode,
        join::pending,
        removed::{self, Transmitting},
        separate,
    },
    limits::Limits,
    listen::Port,
    remote::Nodes,
    roster::Roster,
    web::{grpc::Access, login::Logins, sessions::Sessions},
};

/// The daemon's name, as in the names of its socket and its state directory.
pub const NAME: &str = "gatewayd";

/// Everything built and bound, nothing running yet.
pub struct Gateway {
    daemon: Daemon,
    node: Arc<ThisNode>,
    router: Router,
    metrics: Router,
    socket: UnixListener,
    port: TcpListener,
    metrics_port: Option<TcpListener>,
    tls: watch::Sender<Arc<ServerConfig>>,
    limits: Limits,
    running: TaskTracker,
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
    Ok(Gateway::build(daemon, Settings::default()).await?.run().await?)
}

impl Gateway {
    /// Opens the identity, takes the socket and the ports.
    ///
    /// # Errors
    /// See [`run`].
    pub async fn build(daemon: Daemon, settings: Settings) -> Result<Self, Failure> {
        let address = daemon.node.resolve_address().await?;
        let node_toml = daemon.root.node_toml();
        let port = SocketAddr::new(address, daemon.node.gateway_port);
        let port = listen::bind(port, Port::Gateway, &node_toml).await?;
        let metrics_port = match daemon.node.metrics_listen {
            Some(address) => Some(listen::bind(address, Port::Metrics, &node_toml).await?),
            None => None,
        };
        let socket = quorate_daemon::listen::listen(&daemon.socket())?;
        let node = this_node(&daemon, port.local_addr()?, settings)?;
        let tls = tls::server_config(&node.identity.current())?;
        let running = TaskTracker::new();
        let door = door(&daemon, &node, running.clone());
        Ok(Self {
            metrics: door.metrics_router(),
            router: door.into_router(),
            tls: watch::Sender::new(tls),
            daemon,
            node,
            socket,
            port,
            metrics_port,
            limits: Limits::for_descriptors(limits::raise_descriptor_limit()),
            running,
        })
    }

    /// Where the TLS port is.
    ///
    /// # Errors
    /// If the operating system does not say.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.port.local_addr()
    }

    /// This node, for what is done on its behalf.
    #[must_use]
    pub fn node(&self) -> Arc<ThisNode> {
        self.node.clone()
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
            fingerprint = %fingerprint::Fingerprint::of(&self.node.identity.current().chain[0]),
            limits = ?self.limits,
            "serving"
        );
        self.daemon.manager.ready();
        let (router, tls) = (self.router.clone(), self.tls.subscribe());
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
        tasks.spawn("identity", follow_identity(self.node.clone(), self.tls, shutdown.clone()));
        certificate::register(&self.daemon.metrics, self.node.identity.subscribe());
        let transmitting = Transmitting::register(&self.daemon.metrics);
        tasks.spawn("removed-nodes", removed::watch(self.node.clone(), transmitting, shutdown.clone()));
        if !self.node.patience.packet.is_zero() {
            tasks.spawn("namesakes", namesake::answer(self.node.clone(), shutdown.clone()));
        }
        tasks.spawn("upkeep", look_after(self.node, shutdown.clone()));
        tasks.spawn("operations", operations(self.running, shutdown));
        tasks.run().await
    }
}

fn this_node(daemon: &Daemon, gateway: SocketAddr, settings: Settings) -> Result<Arc<ThisNode>, Failure> {
    let name = daemon.node.name.clone();
    let subject = ca::Subject { name: name.clone(), addresses: vec![gateway.ip()] };
    let identity = IdentityStore::open(daemon.state_dir(), &subject, SystemTime::now())?;
    Ok(Arc::new(ThisNode::new(daemon.root.clone(), name, gateway, Arc::new(identity), settings)))
}

fn door(daemon: &Daemon, node: &Arc<ThisNode>, running: TaskTracker) -> Door {
    let roster = Roster::new(daemon.root.clone(), node.tree.clone());
    let owner = nix::unistd::geteuid().as_raw();
    let sessions = Sessions::new(node.tree.clone());
    let identifier = Identifier::new(owner, roster.clone(), node.tree.clone(), sessions.clone());
    let health = NodeHealth::new(node.daemons.clone(), daemon.shutdown.clone());
    let diagnostics = Diagnostics::new(node.clone(), roster.clone(), health.clone());
    let nodes = Nodes::new(node.clone(), roster.clone());
    let access = Access::new(Logins::new(node.clone(), roster.clone(), sessions));
    let cluster = Cluster::new(node.clone(), roster, health.clone(), running);
    Door::new(
        identifier,
        nodes,
        node.daemons.clone(),
        own_services(cluster, diagnostics, access, health),
        daemon.metrics.clone(),
    )
}

/// The services that the gateway serves itself. Reflection describes those of all daemons.
fn own_services(cluster: Cluster, diagnostics: Diagnostics, access: Access, health: NodeHealth) -> Router {
    let routes = Routes::new(ClusterServiceServer::new(cluster))
        .add_service(DiagnosticsServiceServer::new(diagnostics))
        .add_service(AccessServiceServer::new(access))
        .add_service(HealthServer::new(health));
    quorate_daemon::reflection::add(routes, None).prepare().into_axum_router()
}

/// Gives every new identity, and every new certificate for browsers, to the handshakes that follow.
async fn follow_identity(
    node: Arc<ThisNode>,
    tls: watch::Sender<Arc<ServerConfig>>,
    shutdown: CancellationToken,
) {
    let mut identity = node.identity.subscribe();
    let (mut own, mut complaint) = (None, String::new());
    let serve = |identity: &Identity, own: &Option<Arc<CertifiedKey>>| match tls::server_config(identity) {
        Ok(config) => drop(tls.send_replace(match own {
            Some(own) => web::certificate::with(&config, own.clone()),
            None => config,
        })),
        Err(error) => tracing::error!(error = chain(&error), "the new certificate is not used for TLS"),
    };
    loop {
        let now = identity.borrow_and_update().clone();
        serve(&now, &own);
        let found = certificate_for_browsers(&node, &mut complaint).await;
        if found.is_some() || own.is_some() {
            own = found;
            serve(&now, &own);
        }
        tokio::select! {
            changed = identity.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(web::certificate::LOOK) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// What the operator brought; what is wrong with it is said once.
async fn certificate_for_browsers(node: &ThisNode, complaint: &mut String) -> Option<Arc<CertifiedKey>> {
    let found = web::certificate::find(&node.tree, node.name.as_str()).await;
    let (own, wrong) = match found {
        Ok(own) => (own, String::new()),
        Err(wrong) => (None, wrong),
    };
    if !wrong.is_empty() && wrong != *complaint {
        tracing::warn!(reason = wrong, "browsers get the cluster's certificate");
    }
    *complaint = wrong;
    own
}

/// First what an earlier run left, then the routine.
async fn look_after(node: Arc<ThisNode>, shutdown: CancellationToken) {
    separate::pending::resume(&node, shutdown.clone()).await;
    pending::resume(&node, shutdown.clone()).await;
    upkeep::run(node, shutdown).await;
}

/// Lets operations under way end when the daemon stops; it waits for them within its grace period.
async fn operations(running: TaskTracker, shutdown: CancellationToken) {
    shutdown.cancelled().await;
    running.close();
    running.wait().await;
}
