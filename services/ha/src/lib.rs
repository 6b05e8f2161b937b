//! had: guests of a dead node start again on another one, and never run twice.
//!
//! - **Owns** the node's lease: the file `run/quorate/ha-lease`, by which guards know until when guests may run.
//! - **Calls** configd, where all state is; quorumd and membershipd, to know who is there and how long the ring may need to heal; guestd and
//!   migrationd, which start, stop and move guests.
//! - **Called by** gatewayd for `ha-manager`. Any node answers: what is asked for is written to the tree.
//! - **Nothing depends on it for safety**: when it hangs or is gone, the lease ends, and guards end the guests.
//!
//! All decisions are made in `ha-core`; the files here carry them out:
//!
//! | file | holds |
//! |---|---|
//! | `driver.rs` | the task that has the manager and the agent; all that they want is done here |
//! | `snapshot.rs`, `tree.rs` | what the node sees: files, members, how fast the ring is; edits of files |
//! | `mistakes.rs` | files that make no sense: what they said before stays in force |
//! | `unsupported.rs` | entries that are not applied: containers, affinity rules |
//! | `processes.rs`, `hands.rs` | guests' processes, as guestd tells them; starting, stopping, moving |
//! | `lease_file.rs`, `watchdog.rs` | what guards read; the hardware that resets the node if all else fails |
//! | `leaving.rs` | what is to become of the guests when this daemon is to stop |
//! | `grpc.rs`, `edit.rs`, `status.rs` | the service: files changed and shown |
//! | `metrics.rs` | the numbers |

mod driver;
mod edit;
mod grpc;
mod hands;
mod lease_file;
mod leaving;
mod metrics;
mod mistakes;
mod processes;
mod snapshot;
mod status;
mod tree;
mod unsupported;
mod watchdog;

use std::sync::Arc;

use quorate_daemon::{Daemon, Failure, Server, Tasks};
use quorate_proto::ha::v1::ha_service_server::HaServiceServer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Name of the daemon.
pub const NAME: &str = "had";

/// Its service, by its full name.
const SERVICE: &str = "quorate.ha.v1.HaService";

/// Entry point of the `had` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown, and until this node's guests are taken care of.
///
/// # Errors
/// [`Failure::Run`] if the socket cannot be bound, the watchdog cannot be opened, or a task ends early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    // The tasks go on for a while when the daemon is to stop: guests come first.
    let ended = CancellationToken::new();
    let tree = tree::Tree::new(&daemon.root);
    let (seen, snapshots) = watch::channel(Arc::default());
    let (told, processes) = watch::channel(None);
    let (shown, views) = watch::channel(status::View::default());
    let server = Server::new(&daemon);
    let health = server.health();
    let service = grpc::Service::new(tree.clone(), views);
    let server = server.service(HaServiceServer::new(service)).bind(&daemon.socket())?;
    health.set(SERVICE, true).await;
    let driver = driver::Driver::new(&daemon, tree.clone(), snapshots, processes, shown)?;
    let mut tasks = Tasks::new(ended.clone());
    tasks.spawn("grpc", server.serve(ended.clone()));
    tasks.spawn("snapshots", snapshot::keep_looking(daemon.root.clone(), tree, seen, ended.clone()));
    tasks.spawn("processes", processes::keep_watching(daemon.root.clone(), told, ended.clone()));
    tasks.spawn("driver", driver.run(daemon.shutdown.clone(), ended));
    Ok(tasks.run().await?)
}
