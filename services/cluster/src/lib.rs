//! clusterd: the cluster's life cycle, its journaled maintenance procedures, and diagnostics.
//!
//! It serves only its Unix socket. The gateway authenticates and authorizes each call and names the [caller](caller::Caller).
//! clusterd calls the node's other daemons, and other nodes through their gateways.
//!
//! The host network, health, certificates and notifications are crates of their own. `clusterd_base` has what they share with
//! the modules below, including the runner of procedures.
//!
//! | module | holds |
//! |---|---|
//! | `lifecycle/` | `ClusterService`: create, join, remove, separate, adopt, tokens, certificates |
//! | `findings/` | the health checks that need the state of these modules |
//! | `events/` | the events that become notifications |
//! | `links/`, `qdevice/`, `ssh_keys/` | `LinkService`, `QdeviceService`, `SshKeyService` |
//! | `nodes/` | `NodeService`: renames a node, or changes its addresses |
//! | `restore/`, `evacuate/` | `RestoreService` and `RecoveryService`, `EvacuationService` |
//! | `power/`, `node_options.rs` | `PowerService`: reboot, power-off, cluster shutdown; `NodeOptionsService` |
//! | `update/` | `UpdateService`: the rolling update |
//! | `floating/` | `FloatingAddressService`, and the lease on the address |
//! | `name_probe/` | detection of another cluster with the same name |
//! | `corosync.rs`, `quorum_guard.rs` | compare-and-swap updates of corosync.conf that keep the quorum |
//! | `authority.rs` | the replacement of a lost CA |
//! | `node.rs` | [`LocalNode`], the context of every operation |
//!
//! Source: pvecm(1).

mod authority;
pub mod corosync;
pub mod evacuate;
mod events;
mod findings;
pub mod floating;
pub mod lifecycle;
pub mod links;
pub mod name_probe;
pub mod node;
pub mod node_options;
pub mod nodes;
pub mod power;
pub mod qdevice;
mod quorum_guard;
pub mod restore;
pub mod ssh_keys;
pub mod update;

use std::{collections::BTreeSet, process::ExitCode, sync::Arc};

use clusterd_base::{NAME, caller, checks, copies, daemons, error, files, procedure, read_cache};
use clusterd_certificates::{Acme, FloatingHolder};
use clusterd_health::Monitor;
use clusterd_network::Network;
use quorate_daemon::{BoundServer, Daemon, Failure, Health, Server, Tasks, tasks::TaskError};
use quorate_proto::{
    cluster::v1::{
        GetFloatingAddressRequest,
        certificate_service_server::CertificateServiceServer,
        evacuation_service_server::EvacuationServiceServer,
        floating_address_service_server::{FloatingAddressService as _, FloatingAddressServiceServer},
        link_service_server::LinkServiceServer,
        network_service_server::NetworkServiceServer,
        node_options_service_server::NodeOptionsServiceServer,
        node_service_server::NodeServiceServer,
        notification_service_server::NotificationServiceServer,
        power_service_server::PowerServiceServer,
        procedure_service_server::ProcedureServiceServer,
        qdevice_service_server::QdeviceServiceServer,
        recovery_service_server::RecoveryServiceServer,
        restore_service_server::RestoreServiceServer,
        ssh_key_service_server::SshKeyServiceServer,
        update_service_server::UpdateServiceServer,
    },
    gateway::v1::{
        cluster_service_server::{self, ClusterServiceServer},
        diagnostics_service_server,
    },
};
use quorate_task::Recorder;

pub use crate::node::{LocalNode, Settings, Timeouts};

/// Entry point of the `clusterd` program.
pub fn main() -> ExitCode {
    update::job::main()
        .or_else(clusterd_network::trial::main)
        .unwrap_or_else(|| quorate_daemon::daemon_main(NAME, run))
}

/// Runs the daemon until its shutdown.
///
/// # Errors
/// If the socket or the node's identity is unusable, or a task fails.
pub async fn run(daemon: Daemon) -> Result<(), Failure> {
    Ok(Clusterd::build(&daemon, Settings::default()).await?.run().await?)
}

/// The daemon, bound to its socket but not running yet.
pub struct Clusterd {
    node: Arc<LocalNode>,
    procedures: ProcedureServices,
    recorder: Recorder,
    updates: update::Updates,
    floating: floating::Floating,
    acme: Acme,
    monitor: Monitor,
    server: BoundServer,
    health: Health,
}

impl Clusterd {
    /// Opens the node's identity and binds the socket.
    ///
    /// # Errors
    /// See [`run`].
    pub async fn build(daemon: &Daemon, settings: Settings) -> Result<Self, Failure> {
        let node = Arc::new(LocalNode::open(daemon, settings).await?);
        let procedures = ProcedureServices::open(daemon, &node)?;
        let recorder = Recorder::new(&node.root, node.name.as_str(), NAME);
        let server = procedures.add_to(services(daemon, &node, &recorder));
        let floating = floating::Floating::new(node.clone(), &daemon.metrics);
        let acme =
            Acme::new(node.access.clone(), Arc::new(floating.clone()), recorder.clone(), node.tasks.clone());
        let monitor = findings::monitor(&node, acme.clone(), &daemon.metrics);
        let server = clusterd_health::serve(server.service(acme.server()), &monitor);
        let updates = update::Updates::new(daemon, node.clone(), recorder.clone(), floating.clone());
        let server = server.service(NotificationServiceServer::new(node.notifier.clone()));
        let server = server.service(UpdateServiceServer::new(updates.clone()));
        let server = server.service(FloatingAddressServiceServer::new(floating.clone()));
        Ok(Self {
            node,
            updates,
            floating,
            acme,
            monitor,
            procedures,
            recorder,
            health: server.health(),
            server: server.bind(&daemon.socket())?,
        })
    }

    /// The context of the daemon's operations.
    #[must_use]
    pub fn node(&self) -> Arc<LocalNode> {
        self.node.clone()
    }

    /// Serves until the shutdown, then waits for running operations within the grace period.
    ///
    /// # Errors
    /// The task that failed.
    pub async fn run(self) -> Result<(), TaskError> {
        let Self { acme, node, procedures, recorder, updates, floating, monitor, server, health } = self;
        let (of_life_cycle, of_procedures): (Vec<_>, Vec<_>) =
            updates.recover(recorder.recover()).into_iter().partition(lifecycle::tasks::is_journaled);
        procedures.runner.record_tasks(recorder.clone(), of_procedures);
        // Before serving, so that a client cannot cancel a procedure that has no task yet to roll it back.
        procedures.resume();
        let mut tasks = Tasks::new(node.shutdown.clone());
        // No service has state to load: each call reports by itself what it is missing.
        for service in service_names() {
            health.set(service, true).await;
        }
        tasks.spawn("grpc", server.serve(node.shutdown.clone()));
        if !node.timeouts.probe.is_zero() {
            tasks.spawn("name-probe", name_probe::respond(node.clone(), node.shutdown.clone()));
        }
        tasks.spawn("notifications", node.notifier.clone().run(node.shutdown.clone()));
        tasks.spawn("update", updates.run());
        tasks.spawn("floating-address", floating.run());
        tasks.spawn("health", monitor.clone().run());
        tasks.spawn("events", events::run(node.clone(), monitor.clone()));
        tasks.spawn("acme", acme.run());
        tasks.spawn("catch-up", nodes::catch_up::run(node.clone()));
        tasks.spawn("maintenance", {
            let node = node.clone();
            async move {
                lifecycle::tasks::resume(&node, &recorder, of_life_cycle).await;
                lifecycle::maintenance::run(&node).await;
            }
        });
        tasks.spawn("override-end", lifecycle::override_end::log_until_shutdown(node.clone()));
        tasks.spawn("override-expiry", lifecycle::override_expiry::lift_until_shutdown(node.clone()));
        tasks.spawn("file-override", lifecycle::file_override::log_until_shutdown(node.clone()));
        tasks.spawn("operations", async move {
            node.shutdown.cancelled().await;
            node.tasks.close();
            node.tasks.wait().await;
        });
        tasks.run().await
    }
}

#[tonic::async_trait]
impl FloatingHolder for floating::Floating {
    fn is_this_node(&self) -> bool {
        self.is_held()
    }

    async fn name(&self) -> error::Result<String> {
        let request = tonic::Request::new(GetFloatingAddressRequest {});
        Ok(self.get_floating_address(request).await?.into_inner().holder)
    }
}

/// Registers the gRPC services.
fn services(daemon: &Daemon, node: &Arc<LocalNode>, recorder: &Recorder) -> Server {
    let cluster = ClusterServiceServer::new(lifecycle::Service::new(node.clone()));
    Server::new(daemon)
        .service(recorder.wrap(Arc::new(lifecycle::tasks::LongMethods), cluster))
        .service(CertificateServiceServer::new(clusterd_certificates::Service(node.access.clone())))
        .service(NodeOptionsServiceServer::new(node_options::Service(node.clone())))
}

/// The services whose operations are journaled procedures.
struct ProcedureServices {
    runner: procedure::Runner,
    links: links::Links,
    network: Network,
    nodes: nodes::Nodes,
    power: power::Power,
    qdevice: qdevice::Qdevice,
    ssh_keys: ssh_keys::SshKeys,
    restore: restore::Service,
    recovery: restore::recovery::Service,
    evacuate: evacuate::Service,
}

impl ProcedureServices {
    fn open(daemon: &Daemon, node: &Arc<LocalNode>) -> Result<Self, Failure> {
        let directory = node.state_dir().join("procedures");
        let identity = node.identity.subscribe();
        let cluster = move || identity.borrow().cluster_id().map(|id| id.to_string());
        let runner = procedure::Runner::open_in_cluster(directory.clone(), node.shutdown.clone(), cluster);
        let runner = runner.map_err(|error| {
            std::io::Error::other(format!("cannot read the journal in {}: {error}", directory.display()))
        })?;
        Ok(Self {
            links: links::Links::new(&node.root, runner.clone()),
            network: Network::new(daemon, node.access.clone(), runner.clone()),
            nodes: nodes::Nodes::new(node.clone(), runner.clone()),
            power: power::Power::new(daemon, node.clone(), runner.clone()),
            qdevice: qdevice::Qdevice::new(node.daemons.clone(), runner.clone()),
            ssh_keys: ssh_keys::SshKeys::new(&node.root, node.name.as_str(), runner.clone()),
            restore: restore::Service::new(
                node.store.clone(),
                runner.clone(),
                node.state_dir().join("uploads"),
            ),
            recovery: restore::recovery::Service::new(node.access.clone(), runner.clone()),
            evacuate: evacuate::Service::new(&node.root, node.store.clone(), runner.clone()),
            runner,
        })
    }

    fn add_to(&self, server: Server) -> Server {
        server
            .service(ProcedureServiceServer::new(procedure::Procedures(self.runner.clone())))
            .service(LinkServiceServer::new(self.links.clone()))
            .service(NetworkServiceServer::new(self.network.clone()))
            .service(NodeServiceServer::new(self.nodes.clone()))
            .service(PowerServiceServer::new(self.power.clone()))
            .service(QdeviceServiceServer::new(self.qdevice.clone()))
            .service(SshKeyServiceServer::new(self.ssh_keys.clone()))
            .service(RestoreServiceServer::new(self.restore.clone()))
            .service(RecoveryServiceServer::new(self.recovery.clone()))
            .service(EvacuationServiceServer::new(self.evacuate.clone()))
    }

    fn resume(&self) {
        self.links.resume();
        self.network.resume();
        self.nodes.resume();
        self.power.resume();
        self.qdevice.resume();
        self.ssh_keys.resume();
        self.restore.resume();
        self.recovery.resume();
        self.evacuate.resume();
    }
}

/// The names of all gRPC services.
fn service_names() -> BTreeSet<&'static str> {
    let all = quorate_proto::METHODS.iter().filter_map(|(method, _)| method.split('/').next());
    let procedures = all.filter(|service| service.starts_with("quorate.cluster."));
    procedures
        .chain([cluster_service_server::SERVICE_NAME, diagnostics_service_server::SERVICE_NAME])
        .collect()
}
