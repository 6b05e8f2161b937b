//! guestd: runs this node's virtual machines and containers.
//!
//! - **Owns** the QEMU processes of this node, their control sockets below `run/quorate/guests/VMID/`, and the volumes
//!   on directory storages.
//! - **Calls** configd: configurations, `storage.cfg`, leases and the cluster log live in the tree.
//! - **Called by** gatewayd for `qm`, and by migrationd, which never touches QEMU but through here.
//! - **A guest outlives it**: QEMU is no child of this process. After a restart it is found again by its process id,
//!   whose command line must name this guest's control socket, and by that socket.
//! - **One node only**: a guest starts where its configuration lies, with a lease that is written in the same step in which
//!   the configuration is looked at (`guest_core::lease`). Without quorum that cannot be done, and nothing starts.
//!
//! | file | holds |
//! |---|---|
//! | `guests.rs` | [`guests::Guests`]: all that the calls share; locks, states, the end of a process |
//! | `launch.rs`, `process.rs`, `machine.rs`, `qmp.rs` | starting QEMU; its process; its control sockets |
//! | `found.rs` | processes that an earlier guestd has started |
//! | `life_cycle.rs`, `config_change.rs`, `status.rs` | what `qm` asks for |
//! | `container/` | containers: the same rules, with LXC in place of QEMU |
//! | `guard.rs` | guests under high availability: their guards, and who may start them |
//! | `lease.rs` | leases in the tree |
//! | `cold_start.rs`, `host_shutdown.rs` | what starts by itself after a boot; what is shut down before the host is |
//! | `storage/`, `transfer.rs` | storages and volumes; their bytes |
//! | `migration.rs`, `owner.rs`, `borrowed.rs` | what a migration needs of a node; who owns a guest; a connection for QEMU |
//! | `task.rs` | what works on a guest for long: watched, taken back, undone after a crash |
//! | `archive/` | archives of guests, guests from archives, copies of guests |
//! | `disks/` | the bytes of disks, also while their guest changes them |
//! | `snapshot.rs`, `resize.rs` | snapshots; larger disks, guests that stand still |
//! | `firewall.rs` | no start without the firewall rules of the guest |
//! | `settings.rs` | no start with a rejected setting; warnings about ignored ones |
//! | `host.rs` | what this node can run |
//! | `tree.rs` | the replicated tree |
//! | `grpc/`, `error.rs`, `metrics.rs` | the services, their errors, the numbers |

mod access;
mod archive;
mod borrowed;
mod cold_start;
mod config_change;
mod container;
mod disks;
mod error;
mod firewall;
mod found;
mod grpc;
mod guard;
pub mod guests;
mod host;
mod host_shutdown;
mod launch;
mod lease;
mod life_cycle;
mod machine;
mod metrics;
mod migration;
mod owner;
mod process;
mod qmp;
mod resize;
mod settings;
mod snapshot;
mod status;
mod storage;
mod task;
#[cfg(test)]
mod testing;
mod transfer;
mod tree;

use std::sync::Arc;

use quorate_daemon::{Daemon, Failure, Server, Tasks};
use quorate_proto::guest::v1::{
    backup_service_server::BackupServiceServer, guest_service_server::GuestServiceServer,
    migration_support_service_server::MigrationSupportServiceServer,
    storage_service_server::StorageServiceServer,
};

use tokio_util::sync::CancellationToken;

use crate::guests::Guests;

/// Name of the daemon.
pub const NAME: &str = "guestd";

/// Its services, by their full names.
const SERVICES: [&str; 4] = [
    "quorate.guest.v1.BackupService",
    "quorate.guest.v1.GuestService",
    "quorate.guest.v1.MigrationSupportService",
    "quorate.guest.v1.StorageService",
];

/// Entry point of the `guestd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown. Guests go on without it, unless the whole machine goes down: then they are shut down first.
///
/// # Errors
/// [`Failure::Run`] if the socket cannot be bound or a task ends early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    // The tasks go on for a while when the daemon is to stop: guests may come first.
    let ended = CancellationToken::new();
    let guests = Arc::new(Guests::new(&daemon));
    found::check_formats(&guests).map_err(Failure::configuration)?;
    let server = Server::new(&daemon);
    let health = server.health();
    let server = server
        .service(GuestServiceServer::new(grpc::guest::Service::new(guests.clone(), ended.clone())))
        .service(BackupServiceServer::new(grpc::backup::Service::new(guests.clone())))
        .service(MigrationSupportServiceServer::new(grpc::migration::Service::new(guests.clone())))
        .service(StorageServiceServer::new(grpc::storage::Service::new(guests.clone())))
        .bind(&daemon.socket())?;
    // Before the first call: whoever asks must not be told that a guest that runs is stopped.
    found::find_again(&guests).await;
    container::find_again(&guests).await;
    for service in SERVICES {
        health.set(service, true).await;
    }
    let mut tasks = Tasks::new(ended.clone());
    tasks.spawn("grpc", server.serve(ended.clone()));
    tasks.spawn("leases", lease::keep_clean(guests.clone(), ended.clone()));
    tasks.spawn("guards", guard::keep(guests.clone(), ended.clone()));
    tasks.spawn("clear-up", task::clear_up(guests.clone(), ended.clone()));
    tasks.spawn("host", from_boot_to_shutdown(daemon, guests, ended));
    Ok(tasks.run().await?)
}

/// Starts guests after a boot and, when this daemon is to stop, shuts them down if the host is; then cancels `ended`.
async fn from_boot_to_shutdown(daemon: Daemon, guests: Arc<Guests>, ended: CancellationToken) {
    let life = async {
        cold_start::run(guests.clone(), daemon.shutdown.clone()).await;
        host_shutdown::run(&guests, &daemon.manager).await;
    };
    ended.run_until_cancelled(life).await;
    ended.cancel();
}
