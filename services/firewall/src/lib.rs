//! filterd: installs the firewall rules of this node and of its guests.
//!
//! - **Owns** the nftables tables `quorate-firewall` in the families `inet` and `bridge`, and touches no others.
//! - **Calls** configd for the files, and quorumd to detect rules that cost the node its quorum.
//! - **Called by** gatewayd for `pve-firewall`, and by guestd before it starts a guest that has a firewall.
//! - **The rules outlive it**, because they are in the kernel. After a boot, the saved rules are restored before the config store
//!   can be read.
//! - A node with a root other than `/` installs rules only if it has its own network namespace; see `namespace.rs`.
//!
//! | file | holds |
//! |---|---|
//! | `driver.rs` | [`driver::Driver`]: the reconciliation loop |
//! | `watch.rs` | the watches of the config store and the quorum |
//! | `files.rs`, `nics.rs`, `facts.rs` | the file cache; the NICs to filter; the cluster's members and networks |
//! | `nft.rs`, `namespace.rs` | calls of `nft`; whether this node may change the kernel's rules |
//! | `rejected.rs`, `gate.rs` | finds the rules that nft rejects; whether a guest may start |
//! | `findings.rs` | outdated rules, for `pvecm doctor` |
//! | `editor.rs` | reads and edits the files for the API |
//! | `state.rs` | persistent state |
//! | `grpc.rs`, `error.rs`, `metrics.rs` | the gRPC service, its errors, the metrics |

pub mod driver;
mod editor;
mod error;
mod facts;
mod files;
mod findings;
mod gate;
mod grpc;
mod metrics;
mod namespace;
mod nft;
mod nics;
mod rejected;
mod state;
mod watch;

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
    let service = FirewallServiceServer::new(grpc::Service::new(
        handle,
        quorate_client::ConfigStore::local(&daemon.root),
    ));
    let reported = driver.signals();
    let server = server.findings(move || std::future::ready(findings::report(&reported)));
    let server = server.service(service).bind(&daemon.socket())?;
    let signals = driver.signals();
    let mut tasks = Tasks::new(shutdown.clone());
    tasks.spawn("grpc", server.serve(shutdown.clone()));
    tasks.spawn("store-watch", watch::store(daemon.root.clone(), signals.clone(), shutdown.clone()));
    tasks.spawn("quorum", watch::quorum(daemon.root.clone(), signals, shutdown.clone()));
    tasks.spawn("driver", driver.run(shutdown));
    Ok(tasks.run().await?)
}
