//! guestd: runs this node's VMs and containers.
//!
//! - **Owns** the node's QEMU and LXC processes, their files in `run/quorate/guests/VMID/`, and the volumes on its storages.
//! - **Calls** configd: guest configurations, `storage.cfg`, leases and the cluster log are in the config store. The status of
//!   other nodes' storages comes through gatewayd.
//! - **Called by** gatewayd for `qm` and `pct`, by had, and by migrationd, which reaches QEMU only through this daemon.
//! - **Guests outlive it**: QEMU is not its child. After a restart, it reattaches by PID, verified against the command line.
//! - **One node only**: a guest starts on the node that owns its configuration, with a lease that is acquired in the same
//!   transaction that checks the configuration. Without quorum, nothing starts.
//!
//! A VM start goes through `life_cycle.rs`, `settings.rs`, `lease.rs`, `qemu/plan.rs` and `qemu/launch.rs`.
//!
//! | file | holds |
//! |---|---|
//! | `guests.rs` | [`guests::Guests`]: state shared by all requests, and per-guest locks |
//! | `life_cycle.rs`, `status.rs` | start, shutdown, stop, suspend, reset; status |
//! | `config_change.rs`, `snapshot.rs` | create, set, destroy; snapshots |
//! | `config_view.rs`, `pools.rs` | a configuration as callers see it; pool membership and ACLs of new and destroyed guests |
//! | `bulk.rs`, `ha_power.rs`, `mobility.rs` | all guests at once; start and stop through HA; what ties a guest to its node |
//! | `new_values.rs` | what create and set generate: volumes, MAC addresses, UUIDs |
//! | `cloud_init/`, `snippets.rs`, `password.rs` | the cloud-init drive; host files and password hashes for guests |
//! | `qemu/`, `container/` | QEMU and LXC processes |
//! | `migration/` | the source and target side of a migration |
//! | `backup/`, `block/` | backup, restore and clone; NBD and image fleecing |
//! | `storage/` | storages and volumes |
//! | `storage_config/`, `content/` | `pvesm`: definitions and status of storages; their files, uploads and downloads |
//! | `usage/` | usage of the node, its guests and storages; the list of all resources |
//! | `jobs/` | scheduled backups |
//! | `console.rs` | displays, serial ports and the terminals of containers |
//! | `hookscript.rs` | the script around a start and a stop |
//! | `task.rs` | operations that copy disks: progress, cancellation, rollback after a crash |
//! | `grpc/long_methods.rs` | which calls are recorded as tasks |
//! | `lease.rs`, `ha.rs` | guest leases; HA guards |
//! | `onboot.rs`, `host_shutdown.rs` | guests at the host's boot and shutdown |
//! | `settings.rs`, `firewall.rs`, `access.rs`, `capacity.rs` | checks of settings, firewall rules, web sessions and the failover capacity |
//! | `host.rs`, `process.rs`, `run_dir.rs`, `clock.rs` | host capabilities, pidfds, run directories, time |
//! | `guest_index.rs`, `vmid.rs`, `members.rs` | the node and type of each guest; the next free VMID; the nodes |
//! | `grpc/`, `error.rs`, `metrics.rs` | the services, their errors and metrics |

mod access;
mod backup;
mod block;
mod bridges;
mod bulk;
mod capacity;
mod clock;
mod cloud_init;
mod config_change;
mod config_view;
mod console;
mod container;
mod content;
mod error;
mod firewall;
mod grpc;
mod guest_index;
pub mod guests;
mod ha;
mod ha_power;
mod hookscript;
mod host;
mod host_shutdown;
mod jobs;
mod lease;
mod life_cycle;
mod members;
mod metrics;
mod migration;
mod mobility;
mod new_values;
mod onboot;
mod password;
mod pools;
mod process;
mod qemu;
mod run_dir;
mod settings;
mod snapshot;
mod snippets;
mod status;
mod storage;
mod storage_config;
mod task;
#[cfg(test)]
mod testing;
mod usage;
mod vmid;

use std::sync::Arc;

use quorate_daemon::{Daemon, Failure, Health, Server, Tasks};
use quorate_proto::guest::v1::{
    backup_job_service_server::BackupJobServiceServer, backup_service_server::BackupServiceServer,
    console_service_server::ConsoleServiceServer, container_service_server::ContainerServiceServer,
    content_service_server::ContentServiceServer, guest_service_server::GuestServiceServer,
    migration_support_service_server::MigrationSupportServiceServer,
    storage_config_service_server::StorageConfigServiceServer, storage_service_server::StorageServiceServer,
};

use quorate_proto::usage::v1::usage_service_server::UsageServiceServer;
use tokio_util::sync::CancellationToken;

use crate::guests::Guests;

/// Name of the daemon.
pub const NAME: &str = "guestd";

/// Its services, by their full names.
const SERVICES: [&str; 10] = [
    "quorate.usage.v1.UsageService",
    "quorate.guest.v1.BackupJobService",
    "quorate.guest.v1.BackupService",
    "quorate.guest.v1.ConsoleService",
    "quorate.guest.v1.ContainerService",
    "quorate.guest.v1.ContentService",
    "quorate.guest.v1.GuestService",
    "quorate.guest.v1.MigrationSupportService",
    "quorate.guest.v1.StorageConfigService",
    "quorate.guest.v1.StorageService",
];

/// Entry point of the `guestd` program.
pub fn main() -> std::process::ExitCode {
    quorate_daemon::daemon_main(NAME, run)
}

/// Runs until shutdown. Guests keep running without it; only when the host shuts down are they shut down first.
///
/// # Errors
/// [`Failure::Run`] if the socket cannot be bound or a task ends early.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    // Cancelled later than `daemon.shutdown`: the guests may have to be shut down first.
    let ended = CancellationToken::new();
    let guests = Arc::new(Guests::new(&daemon));
    qemu::reattach::check_formats(&guests).map_err(Failure::configuration)?;
    let server = Server::new(&daemon);
    let health = server.health();
    let (recorder, methods) = (&guests.recorder, Arc::new(grpc::long_methods::LongMethods(guests.clone())));
    let server = server
        .service(recorder.wrap(
            methods.clone(),
            GuestServiceServer::new(grpc::guest::Service::new(guests.clone(), ended.clone())),
        ))
        .service(
            recorder
                .wrap(methods.clone(), BackupServiceServer::new(grpc::backup::Service::new(guests.clone()))),
        )
        .service(recorder.wrap(
            methods.clone(),
            ContainerServiceServer::new(grpc::container::Service::new(guests.clone(), ended.clone())),
        ))
        .service(recorder.wrap(
            methods.clone(),
            MigrationSupportServiceServer::new(grpc::migration::Service::new(guests.clone())),
        ))
        .service(
            recorder.wrap(
                methods.clone(),
                StorageServiceServer::new(grpc::storage::Service::new(guests.clone())),
            ),
        )
        .service(recorder.wrap(
            methods.clone(),
            StorageConfigServiceServer::new(grpc::storage_config::Service::new(guests.clone())),
        ))
        .service(
            recorder.wrap(
                methods.clone(),
                ContentServiceServer::new(grpc::content::Service::new(guests.clone())),
            ),
        )
        .service(
            recorder
                .wrap(methods.clone(), BackupJobServiceServer::new(grpc::jobs::Service::new(guests.clone()))),
        )
        .service(recorder.wrap(
            methods.clone(),
            ConsoleServiceServer::new(grpc::console::Service::new(guests.clone(), ended.clone())),
        ))
        .service(UsageServiceServer::new(usage::Service::new(guests.clone(), ended.clone())))
        .bind(&daemon.socket())?;
    // No task of guestd is resumable.
    drop(recorder.recover());
    content::journal::discard_leftovers(&guests);
    // Before serving, so that a running guest is never reported as stopped.
    qemu::reattach::reattach_all(&guests).await;
    container::reattach_all(&guests).await;
    for service in SERVICES {
        health.set(service, true).await;
    }
    let mut tasks = Tasks::new(ended.clone());
    tasks.spawn("grpc", server.serve(ended.clone()));
    tasks.spawn("leases", lease::release_stale(guests.clone(), ended.clone()));
    tasks.spawn("guards", ha::supervise_guards(guests.clone(), ended.clone()));
    tasks.spawn("usage", usage::run(guests.clone(), ended.clone()));
    tasks.spawn("balloons", qemu::balloon::run(guests.clone(), ended.clone()));
    tasks.spawn("storages", storage::health::monitor(guests.clone(), ended.clone()));
    tasks.spawn("volumes", storage::activation::close_idle(guests.clone(), ended.clone()));
    tasks.spawn("clear-up", task::recover_interrupted(guests.clone(), ended.clone()));
    tasks.spawn("jobs", jobs::run(guests.clone(), daemon.shutdown.clone(), ended.clone()));
    tasks.spawn("host", from_boot_to_shutdown(daemon, guests, health, ended));
    Ok(tasks.run().await?)
}

/// Starts guests after a boot and, when this daemon is to stop, shuts them down if the host is; then cancels `ended`.
async fn from_boot_to_shutdown(
    daemon: Daemon,
    guests: Arc<Guests>,
    health: Health,
    ended: CancellationToken,
) {
    let life = async {
        onboot::run(guests.clone(), &health, daemon.shutdown.clone()).await;
        host_shutdown::run(&guests, &daemon.manager).await;
    };
    ended.run_until_cancelled(life).await;
    ended.cancel();
}
