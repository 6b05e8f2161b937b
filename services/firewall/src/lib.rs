//! filterd: keeps the firewall's rules in force on this node and for its guests.
//!
//! - **Owns** the tables `quorate-firewall` of nftables in the families `inet` and `bridge`, and touches no other.
//! - **Calls** configd, whose tree has the files, and quorumd, to notice rules that cost the node its quorum.
//! - **Called by** gatewayd for `pve-firewall`, and guestd before it starts a guest that has a firewall.
//! - **The rules outlive it**: they are the kernel's. A stop, a crash or a restart of this process changes nothing; after a boot the last
//!   rules are in force before the tree can be read.
//! - **Only where it may**: a node below another root than `/` shares the machine with others. It filters nothing unless it has a
//!   network namespace of its own, see `namespace.rs`.
//!
//! | file | holds |
//! |---|---|
//! | `driver.rs` | [`driver::Driver`]: one loop that reads, decides and acts |
//! | `tree.rs`, `nics.rs`, `facts.rs` | the files; the NICs to filter; what the rules need to know of the cluster |
//! | `nft.rs`, `namespace.rs` | the kernel; whether its rules are ours to change |
//! | `rejected.rs`, `gate.rs` | whose rules nft rejects; whether a guest may start |
//! | `state.rs` | what is found again after a restart |
//! | `grpc.rs`, `error.rs`, `metrics.rs` | the service, its errors, the numbers |

pub mod driver;
mod error;
mod facts;
mod gate;
mod grpc;
mod metrics;
mod namespace;
mod nft;
mod nics;
mod rejected;
mod state;
mod tree;

use quorate_daemon::{Daemon, Failure, Server, Tasks};
use quorate_proto::firewall::v1::firewall_service_server::FirewallServiceServer;

/// Name of the daemon.
pub const NAME: &str = "filterd";

/// Its service, by its full name.
const SERVICE: &str = "quorate.firewall.v1.FirewallService";

/// Entry point of the `filterd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown. The rules stay.
///
/// # Errors
/// [`Failure::Run`] if the socket cannot be bound or a task ends early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    let shutdown = daemon.shutdown.clone();
    let server = Server::new(&daemon);
    let health = server.health();
    let (driver, handle) = driver::Driver::new(&daemon, health).await;
    // After the driver has restored the last rules: a node whose filterd cannot start is still filtered.
    state::State::new(&daemon).check_format().map_err(Failure::configuration)?;
    let service = FirewallServiceServer::new(grpc::Service::new(handle));
    let server = server.service(service).bind(&daemon.socket())?;
    let signals = driver.signals();
    let mut tasks = Tasks::new(shutdown.clone());
    tasks.spawn("grpc", server.serve(shutdown.clone()));
    tasks.spawn("tree", tree::watch(daemon.root.clone(), signals.clone(), shutdown.clone()));
    tasks.spawn("quorum", tree::watch_quorum(daemon.root.clone(), signals, shutdown.clone()));
    tasks.spawn("driver", driver.run(shutdown));
    Ok(tasks.run().await?)
}
