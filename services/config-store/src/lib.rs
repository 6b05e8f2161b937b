//! configd: the replicated tree of configuration files.
//!
//! It owns this node's replica ([`config_store_core`]) and the RocksDB that stores it. It decides neither
//! membership nor quorum: it joins a process group of membershipd and watches quorumd. gatewayd calls it.
//! When the tree's corosync.conf changes, it installs the new one on this node and has membershipd and quorumd
//! read it.
//!
//! # Map
//!
//! | file | holds |
//! |---|---|
//! | `driver.rs` | the one task that owns the replica |
//! | `view.rs` | the tree as readers see it |
//! | `digests.rs` | the digests by which the gateway notices a changed account |
//! | `rocks.rs`, `store_thread.rs`, `opening.rs` | RocksDB, the thread that writes to it, and how it is opened |
//! | `rocks/format.rs` | the pinned file format, and how an unsupported one is recognized |
//! | `scrub.rs` | corruption checks of an open store |
//! | `group.rs`, `group_events.rs` | the process groups of all replicas and of all status stores |
//! | `quorum.rs`, `votes.rs`, `local_override.rs` | the votes; quorum overrides in the local corosync.conf |
//! | `identity.rs` | node and cluster identity |
//! | `lock.rs`, `local_mode.rs` | the process lock; local mode, as `pmxcfs -l` |
//! | `conf_guard.rs`, `conf_change.rs`, `local_conf.rs`, `lost_conf.rs` | validation of corosync.conf; its cluster-wide activation; the local copy; its replacement at startup |
//! | `mount/` | the tree as a file system, `/etc/pve` |
//! | `commit.rs` | the write path |
//! | `grpc.rs`, `handle.rs`, `read.rs`, `transact.rs`, `watchers.rs`, `convert.rs` | `ConfigService` |
//! | `history_grpc.rs` | `HistoryService` |
//! | `conflicts.rs`, `discarded_renewal.rs` | conflict copies; the HA renewal in them |
//! | `replication.rs` | a learner's calls to other nodes, and `ReplicationService` |
//! | `access.rs` | access restrictions for browser sessions |
//! | `generated.rs`, `generated/` | virtual files, generated on read |
//! | `status/` | status that nodes exchange outside the tree, and `StatusService` |
//! | `guests.rs`, `token_file.rs` | guest configuration queries and API token checks for local programs |
//! | `rejection.rs`, `error.rs` | errors for rejected writes |
//! | `metrics.rs` | Prometheus metrics |

mod access;
mod archive;
mod capacity;
mod commit;
mod conf_change;
mod conf_guard;
mod conflicts;
mod convert;
mod digests;
mod discarded_renewal;
mod driver;
mod error;
mod generated;
mod group;
mod group_events;
mod grpc;
mod guests;
mod handle;
mod history_grpc;
mod identity;
mod local_conf;
mod local_mode;
mod local_override;
mod lock;
mod lost_conf;
mod metrics;
mod mount;
mod opening;
pub mod pmxcfs;
mod quorum;
mod read;
mod rejection;
mod replication;
pub mod rocks;
mod scrub;
mod status;
mod store_thread;
mod token_file;
mod transact;
mod view;
mod votes;
mod watchers;

use std::sync::Arc;

use config_store_core::Tree;
use quorate_daemon::{
    Daemon, Failure, Server, Tasks,
    client::{STORE, daemon_channel},
};
use quorate_proto::config::v1::{
    config_service_server::{ConfigServiceServer, SERVICE_NAME},
    history_service_server::{HistoryServiceServer, SERVICE_NAME as HISTORY_SERVICE},
    replication_service_server::{self, ReplicationServiceServer},
    status_service_server::{self, StatusServiceServer},
};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;

use commit::Committer;
use conf_change::{ConfMetrics, ConfNotes};
use driver::{Driver, Parts};
use handle::{COMMANDS_MAX, ReplicaHandle};
use identity::IdentitySource;
use local_conf::Readers;
use lock::{Lock, Program};
use metrics::StoreMetrics;
use mount::{Links, Mounted};
use status::Status;
use view::View;

/// The service whose health this daemon reports.
pub(crate) const SERVICE: &str = SERVICE_NAME;
/// The service that responds from memory, with or without quorum.
const STATUS_SERVICE: &str = status_service_server::SERVICE_NAME;
/// Largest gRPC message: the largest file and its attributes, or a page of a long list.
const MESSAGE_MAX: usize = 8 << 20;
/// Largest response of the status service: properties of all guests.
const LIST_MAX: usize = 64 << 20;
/// Capacity of the driver's group and quorum input queues.
const INPUTS_MAX: usize = 256;

/// Flags of configd, besides those of all daemons.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Flags {
    /// Run in local mode, as 'pmxcfs -l' does: ignore corosync.conf and keep the config store writable without quorum
    #[arg(long)]
    pub local: bool,
}

/// Entry point of the `configd` program.
pub fn main() -> std::process::ExitCode {
    mount::stuck::main().unwrap_or_else(|| quorate_daemon::daemon_main_with("configd", run))
}

/// Runs the daemon until shutdown.
///
/// # Errors
/// Another process that has the tree open, a configuration or store that cannot be used, a socket that cannot be bound, or
/// a task that failed.
pub async fn run(daemon: Daemon, flags: Flags) -> Result<(), Failure> {
    if flags.local {
        local_mode::set_process_name();
    }
    let _lock =
        Lock::take(&daemon.root, if flags.local { Program::Pmxcfs } else { Program::Configd }).await?;
    let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
    let view = View::new(Tree::new());
    view.set_digest_file(digests::DigestFile::new(&daemon.root));
    let replica = ReplicaHandle { commands };
    let identities = IdentitySource::new(&daemon, flags.local);
    let membership = daemon_channel(&daemon.root, "membershipd");
    let committer = Committer::new(replica.clone(), view.clone(), membership.clone());
    let history = history_grpc::HistoryGrpc::new(
        committer.clone(),
        replica.clone(),
        view.clone(),
        daemon.node.name.clone(),
        identities.clone(),
    );
    let history = HistoryServiceServer::new(history).max_encoding_message_size(MESSAGE_MAX);
    let replication = ReplicationServiceServer::new(replication::ReplicationGrpc(replica.clone()));
    let mounted = Mounted::default();
    let notes = ConfNotes::default();
    let links = Links(daemon.node.name.clone());
    let grpc = grpc::Grpc::new(
        replica.clone(),
        view.clone(),
        committer.clone(),
        mounted.clone(),
        notes.clone(),
        links,
    );
    let service = ConfigServiceServer::new(grpc)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let status = Status::new(view.clone(), identities.clone());
    let status_service = StatusServiceServer::new(status::Grpc::new(status.clone(), view.clone()))
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(LIST_MAX);
    let server =
        Server::new(&daemon).service(service).service(history).service(status_service).service(replication);
    let health = server.health();
    // The history is readable in every state.
    health.set(HISTORY_SERVICE, true).await;
    health.set(replication_service_server::SERVICE_NAME, true).await;
    let server = server.bind(&daemon.socket())?.with_unary_socket(&daemon.root.socket(STORE))?;

    let (group_inputs, group) = mpsc::channel(INPUTS_MAX);
    let (quorum_inputs, quorum) = mpsc::channel(INPUTS_MAX);
    let (conf, conf_changes) = watch::channel(None);
    let rejoin = Arc::new(Notify::new());
    let (wants_group, is_wanted) = watch::channel(true);
    let store_path = daemon.state_dir().join("tree");
    let was_lost = lost_conf::restore(&identities, &store_path, &status);
    // The write path shuts down only after the mount has flushed its pending writes.
    let flushed = CancellationToken::new();
    let parts = Parts {
        store_path,
        identities: identities.clone(),
        view: view.clone(),
        status: status.clone(),
        commands: command_queue,
        group,
        quorum,
        rejoin: Arc::clone(&rejoin),
        wants_group,
        conf,
        discarded_renewal: discarded_renewal::DiscardedRenewal::restore(&identities, status.clone())?,
        health: health.clone(),
        metrics: StoreMetrics::register(&daemon.metrics),
        shutdown: flushed.clone(),
    };
    let driver = Driver::open(parts).map_err(|error| match error {
        error::Error::Conf { .. } => Failure::corosync_conf(error),
        error if driver::is_permanent_error(&error) => Failure::configuration(error),
        error => error.into(),
    })?;
    let was_lost = lost_conf::activate_local_mode_edit(&identities, &view.tree(), &status) || was_lost;

    let shutdown = || daemon.shutdown.clone();
    let mut tasks = Tasks::new(shutdown());
    tasks.spawn("replica", driver.run());
    let (status_inputs, status_group) = mpsc::channel(INPUTS_MAX);
    let status_rejoin = Arc::new(Notify::new());
    let generated = Arc::new(status.clone());
    let (conf_sender, conf_inputs) = mpsc::unbounded_channel();
    let in_group = status::keep_running(
        status.clone(),
        identities,
        status_group,
        Arc::clone(&status_rejoin),
        conf_sender,
        shutdown(),
    );
    tasks.spawn("status", in_group);
    if flags.local {
        let unused = (group_inputs, status_inputs, quorum_inputs, conf_inputs);
        tasks.spawn("local-mode", local_mode::run(unused, mounted.clone(), view.clone(), flushed.clone()));
    } else {
        let ring = daemon.root.socket(quorate_daemon::client::RING);
        let join = |name, inputs, rejoin, is_wanted| {
            group::keep_joined(name, ring.clone(), inputs, rejoin, is_wanted, flushed.clone())
        };
        tasks.spawn("group", join(group::CONFIG_GROUP, group_inputs, rejoin, is_wanted));
        let (_, always) = watch::channel(true);
        tasks.spawn("status-group", join(group::STATUS_GROUP, status_inputs, status_rejoin, always));
        let votes = daemon_channel(&daemon.root, "quorumd");
        tasks.spawn("votes", quorum::keep_watching(votes.clone(), quorum_inputs, flushed.clone()));
        if was_lost {
            // Both daemons started without corosync.conf.
            let readers = Readers { membership: membership.clone(), quorum: votes.clone() };
            let shutdown = shutdown();
            tokio::spawn(async move { readers.reload(&shutdown).await });
        }
        let change = conf_change::Parts {
            root: daemon.root.clone(),
            name: daemon.node.name.clone(),
            status,
            view: view.clone(),
            committer: committer.clone(),
            readers: Readers { membership: membership.clone(), quorum: votes },
            notes,
            metrics: ConfMetrics::register(&daemon.metrics),
            shutdown: shutdown(),
        };
        tasks.spawn("conf-change", conf_change::follow_store(change, conf_changes, conf_inputs));
    }
    health.set(STATUS_SERVICE, true).await;
    let mount = mount::Settings::new(&daemon, mounted, view, committer, generated);
    tasks.spawn("mount", mount::keep_mounted(mount, shutdown(), flushed.drop_guard()));
    tasks.spawn("grpc", server.serve(shutdown()));
    Ok(tasks.run().await?)
}
