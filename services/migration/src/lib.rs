//! migrationd: moves guests between nodes.
//!
//! - **Owns** the plan of a move, the connections that carry memory and disks, and its undoing.
//! - **Calls** guestd of its node, which alone starts, stops and lets go on; configd; quorumd; and other nodes' migrationd
//!   through their gateways, with this node's certificate.
//! - **Called by** `qm migrate` through the gateway, and by other nodes' migrationd.
//!
//! All decisions are made in `migration-core`; the files here carry them out:
//!
//! | file | holds |
//! |---|---|
//! | `source.rs`, `source/` | the driver of one migration at the source: outputs carried out, answers fed back |
//! | `left_behind.rs` | migrations whose daemon was killed, or whose source is gone |
//! | `begin.rs` | checks and the lock, before a migration has its driver |
//! | `incoming.rs`, `receive.rs` | the target: what waits here, and whose word lets it go on or ends it |
//! | `tunnel.rs`, `throttle.rs`, `lend.rs` | the connections between the nodes, both ends; how much may go through them; one that QEMU has to itself |
//! | `tls.rs`, `peer.rs` | certificates of the cluster; the way to another node's migrationd |
//! | `local.rs`, `records.rs` | this node's daemons; the records in the tree |
//! | `told.rs` | what is told to who follows a migration |
//! | `grpc.rs`, `peer_grpc.rs`, `error.rs`, `metrics.rs` | the services, their errors, the numbers |

mod begin;
mod error;
mod grpc;
mod incoming;
mod left_behind;
mod lend;
mod local;
mod metrics;
mod peer;
mod peer_grpc;
mod receive;
mod records;
mod source;
mod throttle;
mod tls;
mod told;
mod tunnel;

use std::sync::{Arc, OnceLock};

use quorate_daemon::{Daemon, Failure, Server, Tasks};
use quorate_proto::migration::v1::{
    migration_peer_service_server::MigrationPeerServiceServer,
    migration_service_server::MigrationServiceServer,
};
use tonic::service::Routes;

/// Name of the daemon.
pub const NAME: &str = "migrationd";

/// What every part of the daemon needs.
struct Node {
    name: String,
    config: quorate_daemon::NodeConfig,
    local: local::Local,
    peers: peer::Peers,
    running: source::Running,
    incoming: incoming::Incoming,
    metrics: metrics::MigrationMetrics,
    /// What is served on the connections of a migration, for the bytes of volumes; set before the first call.
    volumes: OnceLock<Routes>,
}

/// Entry point of the `migrationd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown.
///
/// # Errors
/// [`Failure::Run`] if the socket or the journal cannot be had, or a task ends early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    let shutdown = daemon.shutdown.clone();
    let local = local::Local::new(&daemon.root);
    let node = Arc::new(Node {
        name: daemon.node.name.to_string(),
        config: daemon.node.clone(),
        peers: peer::Peers::new(&daemon.root, local.clone()),
        running: source::Running::default(),
        incoming: incoming::Incoming::open(&daemon.state_dir()).map_err(|error| match error {
            error::Error::Newer(_) => Failure::configuration(error),
            error => error.into(),
        })?,
        local,
        metrics: daemon.metrics.register(metrics::MigrationMetrics::register),
        volumes: OnceLock::new(),
    });
    let volumes = MigrationPeerServiceServer::new(peer_grpc::Service::new(node.clone()));
    let _ = node.volumes.set(Server::new(&daemon).service(volumes).into_router().into());
    let server = Server::new(&daemon)
        .service(MigrationServiceServer::new(grpc::Service::new(node.clone())))
        .service(MigrationPeerServiceServer::new(peer_grpc::Service::new(node.clone())))
        .bind(&daemon.socket())?;
    let mut tasks = Tasks::new(shutdown.clone());
    tasks.spawn("grpc", server.serve(shutdown.clone()));
    tasks.spawn("left-behind", left_behind::look_after(node.clone(), shutdown.clone()));
    tasks.spawn("incoming", incoming::look_after(node, shutdown));
    Ok(tasks.run().await?)
}
