//! migrationd: migrates guests between nodes.
//!
//! - **Owns** the migration records, the tunnel for memory and disks, and the rollback.
//! - **Calls** the local guestd (which alone starts, stops and resumes guests), configd and quorumd, and other nodes'
//!   migrationd through their gateways, with this node's certificate.
//! - **Called by** `qm migrate` through the gateway, by had, and by other nodes' migrationd.
//!
//! `migration-core` makes all decisions; this crate executes them. In the order of a migration:
//!
//! | file | contents |
//! |---|---|
//! | `grpc.rs` | the public service |
//! | `preflight.rs` | creates the record, locks the guest, checks both nodes |
//! | `source.rs`, `source/` | source side: the move of a replica that must come first, the driver of the state machine and the executor of its outputs |
//! | `peer_grpc.rs`, `receive.rs` | target side: the peer service; volume allocation and the incoming QEMU |
//! | `tunnel.rs`, `relay.rs`, `throttle.rs`, `fd_passing.rs` | data connections, their threads, bandwidth limit, handing a connection to QEMU |
//! | `incoming.rs` | target side: the journal, and the decision to resume or discard |
//! | `recovery.rs` | migrations interrupted by a daemon restart or the loss of the source |
//! | `records.rs`, `events.rs` | migration records in the config store; progress events |
//! | `findings.rs` | stuck migrations, for `pvecm doctor` |
//! | `tasks.rs` | the task of a migration |
//! | `local.rs`, `peer.rs`, `tls.rs` | clients of local daemons and of other nodes |
//! | `error.rs`, `metrics.rs` | the error type and its gRPC mapping; metrics |

mod error;
mod events;
mod fd_passing;
mod findings;
mod grpc;
mod ha;
mod incoming;
mod local;
mod metrics;
mod peer;
mod peer_grpc;
mod preflight;
mod receive;
mod records;
mod recovery;
mod relay;
mod source;
mod tasks;
mod throttle;
mod tls;
mod tunnel;

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_daemon::{Daemon, Failure, Server, Tasks};
use quorate_proto::migration::v1::{
    migration_peer_service_server::MigrationPeerServiceServer,
    migration_service_server::MigrationServiceServer,
};
use tonic::service::Routes;

/// Name of the daemon.
pub const NAME: &str = "migrationd";

/// State shared by all tasks of the daemon.
struct Node {
    name: String,
    config: quorate_daemon::NodeConfig,
    local: local::LocalClients,
    peers: peer::Peers,
    active: source::ActiveMigrations,
    incoming: incoming::Journal,
    metrics: metrics::MigrationMetrics,
    recorder: quorate_task::Recorder,
    /// Tasks of the previous run that await the recovery of their migrations.
    interrupted: Mutex<Vec<quorate_task::Task>>,
    /// The gRPC routes served on a tunnel's `volumes` channel; set before the first request.
    volumes: OnceLock<Routes>,
}

impl Node {
    /// New clients for a thread that copies volumes. A connection is carried by the thread that first uses it, and ends with that.
    fn own_clients(&self) -> local::LocalClients {
        local::LocalClients::new(self.peers.root())
    }
}

/// Entry point of the `migrationd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown.
///
/// # Errors
/// [`Failure::Run`] if the socket or the journal cannot be opened, or a task exits early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    let shutdown = daemon.shutdown.clone();
    let local = local::LocalClients::new(&daemon.root);
    let node = Arc::new(Node {
        name: daemon.node.name.to_string(),
        config: daemon.node.clone(),
        peers: peer::Peers::new(&daemon.root, local.clone()),
        active: source::ActiveMigrations::default(),
        incoming: incoming::Journal::open(&daemon.state_dir()).map_err(|error| match error {
            error::Error::Newer(_) => Failure::configuration(error),
            error => error.into(),
        })?,
        local,
        metrics: daemon.metrics.register(metrics::MigrationMetrics::register),
        recorder: quorate_task::Recorder::new(&daemon.root, daemon.node.name.as_str(), NAME),
        interrupted: Mutex::default(),
        volumes: OnceLock::new(),
    });
    let volumes = MigrationPeerServiceServer::new(peer_grpc::Service { node: node.clone() });
    let _ = node.volumes.set(Server::new(&daemon).service(volumes).into_router().into());
    let (recorder, methods) = (&node.recorder, Arc::new(tasks::LongMethods(node.clone())));
    let reported = node.clone();
    let server = Server::new(&daemon)
        .findings(move || std::future::ready(findings::report(&reported)))
        .service(
            recorder.wrap(methods.clone(), MigrationServiceServer::new(grpc::Service { node: node.clone() })),
        )
        .service(
            recorder
                .wrap(methods, MigrationPeerServiceServer::new(peer_grpc::Service { node: node.clone() })),
        )
        .bind(&daemon.socket())?;
    *node.interrupted.lock() = recorder.recover();
    let mut tasks = Tasks::new(shutdown.clone());
    tasks.spawn("grpc", server.serve(shutdown.clone()));
    tasks.spawn("recovery", recovery::reconcile_loop(node.clone(), shutdown.clone()));
    tasks.spawn("incoming", incoming::reconcile_loop(node, shutdown));
    Ok(tasks.run().await?)
}
