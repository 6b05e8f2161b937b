//! membershipd: ring membership, totally ordered message delivery, and process groups on top of them.
//!
//! It owns the Totem single ring protocol ([`membership_core`]), the UDP socket and the ring id file. It does not count
//! votes or read the config store. It calls no other daemon; quorumd, configd and gatewayd call it.
//!
//! The ring runs on a dedicated thread ([`driver`]), so that nothing delays the token. The rest of the daemon reaches
//! it through the bounded queues of [`handle::RingHandle`]. That thread serves one call itself, `Group`, on two further
//! sockets: with gRPC, and for configd without HTTP/2.
//!
//! # Map
//!
//! | file | holds |
//! |---|---|
//! | `config.rs` | corosync.conf and node.toml, parsed and validated |
//! | `driver.rs` | the ring's thread: wait, feed the stack, execute its outputs |
//! | `alarm.rs` | that thread's timer |
//! | `active.rs` | a running ring: stack, socket, ring id file, per-node state |
//! | `clients.rs` | group members and attached engines, one batch of events per turn each |
//! | `transport/` | sockets: knet, udpu, udp |
//! | `reload.rs` | reloads corosync.conf at a member's request |
//! | `startup.rs` | starts the ring, and retries while corosync.conf is unusable |
//! | `ring_id_file.rs` | the reserved ring sequences, on disk |
//! | `handle.rs`, `view.rs` | requests to the thread, and its published state |
//! | `grpc/` | `MembershipService` |
//! | `metrics.rs`, `error.rs` | metrics and error types |
//!
//! Sources: the Totem paper (Amir et al., 1995); corosync 3.1.7; corosync.conf(5).

mod active;
mod alarm;
mod clients;
pub mod config;
mod counters;
pub mod driver;
pub mod error;
pub mod grpc;
pub mod handle;
mod metrics;
mod reload;
pub mod ring_id_file;
mod startup;
pub mod transport;
pub mod view;

use config::ConfigSource;
use error::Error;
use handle::RingHandle;
use quorate_daemon::{
    Daemon, Failure, Health, Server, Tasks,
    client::{GROUPS, RING},
    server::BoundServer,
};
use quorate_proto::membership::v1::membership_service_server::{MembershipServiceServer, SERVICE_NAME};
use tokio_util::sync::CancellationToken;

/// Maximum size of a received gRPC message: a batch of group messages of 1 MiB each and their frame.
const MESSAGE_MAX: usize = 64 << 20;
/// A hung process leaves its groups after this time. The other members may need its votes, and their HA leases last 10 s.
/// On `ring.sock`, it starts once the ring has accepted what that process sent; no leave could be delivered earlier.
const HUNG_CLIENT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(4);

/// Entry point of the `membershipd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main("membershipd", run)
}

/// Runs the daemon until shutdown.
///
/// # Errors
/// A socket that cannot be bound, or a task that failed.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    let source = ConfigSource::new(&daemon);
    let config = source.load();
    let state_dir = daemon.state_dir();
    std::fs::create_dir_all(&state_dir)
        .map_err(|source| Error::StateDir { path: state_dir.clone(), source })?;
    let service = |ring| {
        MembershipServiceServer::new(grpc::Grpc::new(ring, source.clone()))
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    };
    let (socket, group) = (daemon.root.socket(GROUPS), format!("/{SERVICE_NAME}/Group"));
    let (ring, thread) = driver::start(state_dir, |ring| {
        BoundServer::of_method(&daemon, &socket, &group, service(ring.clone()))?
            .dropping_hung_clients(HUNG_CLIENT_TIMEOUT)
            .with_stream_socket(&daemon.root.socket(RING), move |stream| {
                Box::pin(grpc::group::serve_connection(ring.clone(), stream))
            })
    })?;

    let server = Server::new(&daemon).service(service(ring.clone()));
    let health = server.health();
    let server = server.bind(&daemon.socket())?;
    metrics::register(&daemon.metrics, &ring);

    let mut tasks = Tasks::new(daemon.shutdown.clone());
    if let Err(failure) = startup::start_ring(&ring, config).await? {
        startup::report(&ring, &failure).await;
        let retry = startup::retry(ring.clone(), source.clone(), failure, daemon.shutdown.clone());
        tasks.spawn("mended-conf", retry);
    }
    tasks.spawn("grpc", server.serve(daemon.shutdown.clone()));
    tasks.spawn("health", report_health(ring.clone(), health, daemon.shutdown.clone()));
    tasks.spawn("reload", reload::follow(ring.clone(), source, daemon.shutdown.clone()));
    tasks.spawn("good-bye", leave_on_shutdown(ring, daemon.shutdown.clone()));
    let outcome = tasks.run().await;
    // Joined on a blocking thread: the leave message is on the wire before the process ends.
    let _ = tokio::task::spawn_blocking(move || thread.join()).await;
    Ok(outcome?)
}

/// Serving means: there is a ring, and its synchronisation is complete.
async fn report_health(ring: RingHandle, health: Health, shutdown: CancellationToken) -> Result<(), Error> {
    let mut view = ring.view();
    loop {
        let serving = {
            let view = view.borrow_and_update();
            view.up && view.synchronised
        };
        health.set(SERVICE_NAME, serving).await;
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            changed = view.changed() => changed.map_err(|_| Error::Stopped)?,
        }
    }
}

/// Leaves the ring as soon as shutdown begins. That ends all streams, so clients learn immediately that there is no
/// ring, and the shutdown does not wait for calls that would never end.
async fn leave_on_shutdown(ring: RingHandle, shutdown: CancellationToken) {
    shutdown.cancelled().await;
    ring.stop().await;
}
