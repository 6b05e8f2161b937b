//! gatewayd: the API endpoint of a node.
//!
//! It terminates TLS, authenticates and authorizes each call, and routes it by service name to a daemon or another node. It
//! listens on one Unix socket (`run/quorate/gatewayd.sock`) and one port (`gateway_port` in node.toml). Logins and the web UI
//! are its only services.
//!
//! # Map
//!
//! | module | holds |
//! |---|---|
//! | [`proxy`] | listeners, connection limits, and the path of a call to a daemon or another node |
//! | [`access`] | the management of users, API tokens and permissions |
//! | [`auth`] | authentication, users and sessions |
//! | [`authz`] | the credentials and privileges that each method requires |
//! | `realms` | the clients of PAM, LDAP and OpenID Connect |
//! | `tasks` | the task service |
//! | [`pki`] | the certificates of the TLS port |
//! | [`web`] | the web UI's files, gRPC-Web and origin checks |
//! | [`metrics`] | one metrics page for the whole node |
//! | [`error`] | the error type and its mapping to a gRPC status |
//! | [`node`] | this node's name, identity and clients |
//!
//! Sources: pvecm(1); gRPC over HTTP/2; gRPC health checking protocol.

pub mod access;
pub mod auth;
pub mod authz;
pub mod error;
pub mod metrics;
pub mod node;
pub mod pki;
pub mod proxy;
mod realms;
mod tasks;
pub mod web;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::SystemTime,
};

use axum::Router;
use quorate_daemon::{Daemon, Failure, Tasks};
use quorate_pki::{
    ca::Subject,
    fingerprint::Fingerprint,
    identity::{self, IdentityStore},
};
use quorate_proto::gateway::v1::access_service_server::AccessServiceServer;
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

use crate::{
    auth::{login::Logins, members::Members, service::Access, sessions::Sessions},
    metrics::removed_nodes,
    node::LocalNode,
    pki::{expiry, server_tls::ServerTls},
    proxy::{
        daemons::Daemons,
        health::NodeHealth,
        limits::{self, Limits},
        ports::Ports,
        remote::Peers,
        router::Proxy,
        serve,
    },
};

/// The daemon's name, as in the names of its socket and its state directory.
pub const NAME: &str = "gatewayd";

/// A gateway whose sockets are bound, but which does not serve yet.
pub struct Gateway {
    daemon: Daemon,
    node: Arc<LocalNode>,
    logins: Arc<Logins>,
    router: Router,
    metrics: Router,
    socket: UnixListener,
    /// The ports, or the reason why they are not bound yet.
    ports: Result<Ports, String>,
    /// `gateway_listen` of node.toml, or its default.
    listen: Vec<IpAddr>,
    tls: Arc<ServerTls>,
    limits: Limits,
}

/// Entry point of the `gatewayd` program.
pub fn main() -> std::process::ExitCode {
    realms::worker::main().unwrap_or_else(|| quorate_daemon::daemon_main(NAME, run))
}

/// Builds and runs the daemon until its shutdown.
///
/// # Errors
/// If the socket cannot be bound, the key or certificate is unusable, or a task fails.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    Ok(Gateway::build(daemon).await?.run().await?)
}

impl Gateway {
    /// Loads the TLS identity and binds the socket, and the ports if it can.
    ///
    /// # Errors
    /// See [`run`].
    pub async fn build(daemon: Daemon) -> Result<Self, Failure> {
        let ports = Ports::bind(&daemon).await;
        let address = match &ports {
            Ok(ports) => ports.address,
            Err(_) => {
                let address = daemon.node.resolve_address().await.unwrap_or_else(|_| {
                    tokio::spawn(quorate_daemon::restart::when_address_resolves(daemon.clone()));
                    Ipv4Addr::LOCALHOST.into()
                });
                SocketAddr::new(address, daemon.node.gateway_port)
            }
        };
        let socket = quorate_daemon::listen::listen(&daemon.socket())?;
        let node = local_node(&daemon, address)?;
        let tls = Arc::new(ServerTls::new(node.clone())?);
        let (proxy, logins) = proxy(&daemon, &node);
        Ok(Self {
            logins,
            metrics: proxy.metrics_router(),
            router: proxy.into_router(),
            listen: quorate_daemon::gateway_listen::effective(&daemon.root, &daemon.node)?,
            tls,
            daemon,
            node,
            socket,
            ports,
            limits: Limits::for_descriptors(limits::raise_descriptor_limit()),
        })
    }

    /// The address of the TLS port.
    ///
    /// # Errors
    /// If the port is not bound yet.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.ports.as_ref().map_err(|why| std::io::Error::other(why.clone()))?.tls.local_addr()
    }

    /// Serves until the daemon's shutdown.
    ///
    /// # Errors
    /// The task that failed, and its error.
    pub async fn run(self) -> Result<(), quorate_daemon::tasks::TaskError> {
        let shutdown = self.daemon.shutdown.clone();
        let mut tasks = Tasks::new(shutdown.clone());
        tracing::info!(
            socket = %self.daemon.socket().display(),
            port = ?self.address().ok(),
            gateway_listen = ?self.listen,
            metrics = ?self.daemon.node.metrics_listen,
            fingerprint = %Fingerprint::of(&self.node.identity.current().chain[0]),
            limits = ?self.limits,
            "serving"
        );
        self.daemon.manager.ready();
        let (daemon, router, tls) = (self.daemon.clone(), self.router.clone(), self.tls.clone());
        let (ports, metrics, limits) = (self.ports, self.metrics, self.limits);
        let (store, listen) = (self.node.store.clone(), self.listen);
        tasks.spawn("tcp-ports", async move {
            let Some(ports) = Ports::wait(&daemon, ports).await else { return };
            let metrics = async {
                if let Some(port) = ports.metrics {
                    serve::metrics(metrics, port, limits.for_metrics(), daemon.shutdown.clone()).await;
                }
            };
            let (connections, accepted) = tokio::sync::mpsc::channel(1);
            let others = proxy::addresses::listen(&store, ports.address, &listen, connections);
            let calls = serve::tls_calls(router, ports.tls, accepted, tls, limits, daemon.shutdown.clone());
            tokio::join!(calls, metrics, daemon.shutdown.run_until_cancelled(others));
        });
        let local = serve::local_calls(self.router, self.socket, shutdown.clone());
        tasks.spawn("socket-calls", local);
        tasks.spawn("custom-certificates", self.tls.follow_custom_certificates(shutdown.clone()));
        let jobs = shutdown.clone().run_until_cancelled_owned(access::sync_jobs::schedule(self.logins));
        tasks.spawn("realm-sync-jobs", async move { jobs.await.unwrap_or_default() });
        tasks.spawn("prune-tasks", tasks::prune(self.daemon.clone()));
        expiry::register(&self.daemon.metrics, self.node.identity.clone());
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
    let password_join = daemon.node.password_join;
    Ok(Arc::new(LocalNode { name, address, password_join, store: daemons.store(), daemons, identity }))
}

fn proxy(daemon: &Daemon, node: &Arc<LocalNode>) -> (Proxy, Arc<Logins>) {
    let members = Members::new(daemon.root.clone(), node.store.clone());
    let sessions = Sessions::new(&daemon.root, node.store.clone());
    let health = NodeHealth::new(node.daemons.clone(), daemon.shutdown.clone());
    let peers = Peers::new(node.clone(), members.clone());
    let tasks = tasks::Tasks::new(daemon, node.clone(), members.clone(), peers.clone());
    let logins = Arc::new(Logins::new(daemon, node.clone(), members, sessions));
    let own = own_services(&logins, health, tasks);
    (Proxy::new(logins.clone(), peers, own, daemon.metrics.clone()), logins)
}

/// The services that the gateway serves itself. Reflection describes those of all daemons.
fn own_services(logins: &Arc<Logins>, health: NodeHealth, tasks: tasks::Tasks) -> Router {
    let routes = Routes::new(AccessServiceServer::new(Access(logins.clone())));
    let routes = access::add_services(routes, logins).add_service(HealthServer::new(health));
    let routes =
        routes.add_service(quorate_proto::task::v1::task_service_server::TaskServiceServer::new(tasks));
    quorate_daemon::reflection::add(routes, None).prepare().into_axum_router()
}
