//! The way to the daemons of one node: the sockets of its gateway and its configd, a deadline for each call, one trace per command.

use std::{
    error::Error as StdError,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use quorate_client::{ConfigStore, store_channel};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
    telemetry::Telemetry,
};
use quorate_proto::{
    config::v1::{
        config_service_client::ConfigServiceClient, history_service_client::HistoryServiceClient,
        status_service_client::StatusServiceClient,
    },
    firewall::v1::firewall_service_client::FirewallServiceClient,
    gateway::v1::{
        access_service_client::AccessServiceClient, cluster_service_client::ClusterServiceClient,
        diagnostics_service_client::DiagnosticsServiceClient,
    },
    guest::v1::{
        backup_service_client::BackupServiceClient, container_service_client::ContainerServiceClient,
        guest_service_client::GuestServiceClient,
    },
    ha::v1::ha_service_client::HaServiceClient,
    membership::v1::membership_service_client::MembershipServiceClient,
    migration::v1::migration_service_client::MigrationServiceClient,
    quorum::v1::quorum_service_client::QuorumServiceClient,
};
use tonic::{Code, Request};
use tracing::Instrument as _;

use crate::{error::Error, global::Global};

/// Time for a call when that of its command is used up: enough for an answer that is there already.
const LAST: Duration = Duration::from_millis(1);
/// Largest answer: the largest file with its attributes, or a page of a long list.
const MESSAGE_MAX: usize = 8 << 20;
/// The daemon that passes all calls on.
const GATEWAY: &str = "gatewayd";

/// Calls to the daemons of one node.
#[derive(Clone)]
pub(crate) struct Client {
    channel: DaemonChannel,
    /// For the config store: to configd itself, unless the command is for another node.
    store: DaemonChannel,
    socket: PathBuf,
    global: Global,
    /// When the first call of the command began.
    began: Arc<OnceLock<Instant>>,
}

impl Client {
    /// A client of the node below the root; nothing is connected before the first call. Needs a runtime.
    pub(crate) fn new(global: &Global) -> Self {
        let root = Root::new(&global.root);
        let socket = root.socket(GATEWAY);
        let gateway = daemon_channel(&root, GATEWAY);
        let (channel, store) = match &global.at {
            Some(node) => (gateway.clone().at(node), gateway.at(node)),
            None => (gateway, store_channel(&root)),
        };
        Self { channel, store, socket, global: global.clone(), began: Arc::default() }
    }

    /// The channel to the gateway, for services that have no accessor here.
    pub(crate) fn channel(&self) -> DaemonChannel {
        self.channel.clone()
    }

    /// Who may log in.
    pub(crate) fn access(&self) -> AccessServiceClient<DaemonChannel> {
        AccessServiceClient::new(self.channel.clone())
    }

    /// Examining the cluster.
    pub(crate) fn diagnostics(&self) -> DiagnosticsServiceClient<DaemonChannel> {
        DiagnosticsServiceClient::new(self.channel.clone())
    }

    /// Where the files of the node are.
    pub(crate) fn root(&self) -> Root {
        Root::new(&self.global.root)
    }

    /// The life cycle of the cluster.
    pub(crate) fn cluster(&self) -> ClusterServiceClient<DaemonChannel> {
        ClusterServiceClient::new(self.channel.clone())
    }

    /// The replicated tree.
    pub(crate) fn config(&self) -> ConfigServiceClient<DaemonChannel> {
        ConfigServiceClient::new(self.store.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// The typed client of the config store, for paged listings and watches.
    pub(crate) fn store(&self) -> ConfigStore {
        ConfigStore::new(self.store.clone())
    }

    /// What nodes tell each other beside the tree.
    pub(crate) fn status(&self) -> StatusServiceClient<DaemonChannel> {
        StatusServiceClient::new(self.store.clone())
    }

    /// What the replicated tree was before.
    pub(crate) fn history(&self) -> HistoryServiceClient<DaemonChannel> {
        HistoryServiceClient::new(self.store.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// The virtual machines of this node.
    pub(crate) fn guests(&self) -> GuestServiceClient<DaemonChannel> {
        GuestServiceClient::new(self.channel.clone())
    }

    /// The containers of this node.
    pub(crate) fn containers(&self) -> ContainerServiceClient<DaemonChannel> {
        ContainerServiceClient::new(self.channel.clone())
    }

    /// The firewall of this node.
    pub(crate) fn firewall(&self) -> FirewallServiceClient<DaemonChannel> {
        FirewallServiceClient::new(self.channel.clone())
    }

    /// Archives of virtual machines.
    pub(crate) fn archives(&self) -> BackupServiceClient<DaemonChannel> {
        BackupServiceClient::new(self.channel.clone())
    }

    /// Guests on their way.
    pub(crate) fn migrations(&self) -> MigrationServiceClient<DaemonChannel> {
        MigrationServiceClient::new(self.channel.clone())
    }

    /// High availability.
    pub(crate) fn ha(&self) -> HaServiceClient<DaemonChannel> {
        HaServiceClient::new(self.channel.clone())
    }

    /// The ring.
    pub(crate) fn membership(&self) -> MembershipServiceClient<DaemonChannel> {
        MembershipServiceClient::new(self.channel.clone())
    }

    /// The votes.
    pub(crate) fn quorum(&self) -> QuorumServiceClient<DaemonChannel> {
        QuorumServiceClient::new(self.channel.clone())
    }

    /// A request that must be answered within `--timeout`: all requests of a command together.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let elapsed = self.began.get_or_init(Instant::now).elapsed();
        deadline(message, self.global.timeout().saturating_sub(elapsed).max(LAST))
    }

    /// A request that reaches a storage. By default it outlasts guestd's deadlines, whose errors name the storage.
    pub(crate) fn storage_request<T>(&self, message: T) -> Request<T> {
        self.slow_request(message, Duration::from_secs(180))
    }

    /// A request with a deadline of its own: `--timeout` if that is given, and otherwise `default`.
    pub(crate) fn slow_request<T>(&self, message: T, default: Duration) -> Request<T> {
        deadline(message, self.timeout_or(default))
    }

    /// The same client, whose next request begins a new `--timeout`: for a command of many steps.
    pub(crate) fn with_new_deadline(&self) -> Self {
        Self { began: Arc::default(), ..self.clone() }
    }

    /// The same client with another default for `--timeout`.
    pub(crate) fn with_default_timeout(&self, timeout: Duration) -> Self {
        let global = Global { timeout: Some(self.timeout_or(timeout)), ..self.global.clone() };
        Self { global, ..self.clone() }
    }

    /// `--timeout`, or another time than usual if it is not given.
    pub(crate) fn timeout_or(&self, timeout: Duration) -> Duration {
        self.global.timeout.unwrap_or(timeout)
    }

    /// `--timeout`, if it is given.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.global.timeout
    }

    /// Distinguishes a gateway that is unreachable or silent from a call that has failed. [`block_on`] applies this to the
    /// error of every command, so only a command that prints an error itself needs it.
    pub(crate) fn explain(&self, error: impl Into<Error>) -> Error {
        let socket = self.socket.clone();
        match error.into() {
            // Only a status that was made on this side has a cause in this process.
            Error::Call(status) if status.code() == Code::Unavailable && status.source().is_some() => {
                Error::Gateway { socket, status }
            }
            Error::Call(status) if status.code() == Code::DeadlineExceeded && status.details().is_empty() => {
                Error::Silent { socket }
            }
            error => error,
        }
    }
}

/// Runs a command that needs the daemons, inside its trace. `name` is the program and its subcommands.
///
/// # Errors
/// The command's own, and [`Error::Start`] if the process cannot be set up.
pub(crate) fn block_on<T>(
    global: &Global,
    name: &str,
    command: impl AsyncFnOnce(&Client) -> Result<T, Error>,
) -> Result<T, Error> {
    let start = |error: Box<dyn StdError + Send + Sync>| Error::Start(error);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| start(error.into()))?;
    let result = runtime.block_on(async {
        let program = name.split(' ').next().unwrap_or(name);
        let telemetry = Telemetry::start_command(program).map_err(|error| start(error.into()))?;
        let span = tracing::info_span!("command", otel.name = name, otel.kind = "client", error.type = tracing::field::Empty, otel.status_code = tracing::field::Empty);
        let client = Client::new(global);
        let result = command(&client).instrument(span.clone()).await.map_err(|error| client.explain(error));
        if let Err(error) = &result && !matches!(error, Error::Reported(_)) {
            span.record("error.type", error.report().reason).record("otel.status_code", "error");
        }
        drop((span, client));
        telemetry.stop().await;
        result
    });
    // The name of a collector may still be looked up, which cannot be cancelled, and for which nobody is to wait.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use tonic::Status;

    use super::*;

    fn global(root: &std::path::Path) -> Global {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            global: Global,
        }
        Line::try_parse_from(["pvecm", "--root", root.to_str().unwrap()]).unwrap().global
    }

    #[tokio::test]
    async fn a_gateway_that_does_not_run_is_named_by_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let client = Client::new(&global(dir.path()));
        let request = client.request(quorate_proto::quorum::v1::GetStatusRequest {});
        let failure =
            client.quorum().get_status(request).await.map_err(|status| client.explain(status)).unwrap_err();
        let report = failure.report();
        assert_eq!(report.reason, "GATEWAY_UNREACHABLE");
        assert!(report.message.ends_with("/run/quorate/gatewayd.sock"), "{report}");
        assert!(report.details[0].contains("No such file or directory"), "{report}");
    }

    #[tokio::test]
    async fn the_config_store_needs_the_gateway_only_for_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let local = global(dir.path());
        let remote = Global { at: Some("hp2".parse().unwrap()), ..local.clone() };
        let get = async |global: &Global| {
            let client = Client::new(global);
            let get = quorate_proto::config::v1::GetRequest { path: "a".into(), linearizable: false };
            let response =
                client.config().get(client.request(get)).await.map_err(|status| client.explain(status));
            response.map(|response| response.into_inner().content).map_err(|error| error.report().reason)
        };
        assert_eq!(get(&local).await.unwrap_err(), "GATEWAY_UNREACHABLE");

        let store = quorate_client::fake::FakeStore::default();
        store.put("a", "local");
        let _configd = store.serve(&Root::new(dir.path())).drop_guard();

        assert_eq!(get(&local).await.unwrap(), "local");
        assert_eq!(get(&remote).await.unwrap_err(), "GATEWAY_UNREACHABLE");
    }

    #[test]
    fn all_requests_of_a_command_have_one_deadline() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _inside = runtime.enter();
        let client = Client::new(&global(std::path::Path::new("/nowhere")));
        let long_ago = Instant::now().checked_sub(Duration::from_secs(9)).unwrap();
        client.began.set(long_ago).unwrap();
        let request = client.request(());
        let left = request.metadata().get(quorate_daemon::timeout::GRPC_TIMEOUT).unwrap();
        let left = quorate_daemon::timeout::parse(left.to_str().unwrap()).unwrap();
        assert!(left <= Duration::from_secs(1), "{left:?}");
    }

    #[tokio::test]
    async fn a_gateway_that_hangs_is_named_and_a_daemon_that_hangs_by_the_gateway() {
        let dir = tempfile::tempdir().unwrap();
        let mut global = global(dir.path());
        global.timeout = Some(Duration::from_millis(300));
        let client = Client::new(&global);
        std::fs::create_dir_all(client.socket.parent().unwrap()).unwrap();
        let _hanging = tokio::net::UnixListener::bind(&client.socket).unwrap();
        let request = client.request(quorate_proto::quorum::v1::GetStatusRequest {});
        let failure =
            client.quorum().get_status(request).await.map_err(|status| client.explain(status)).unwrap_err();
        assert!(failure.report().message.starts_with("gatewayd on this node"), "{}", failure.report());
    }

    #[tokio::test]
    async fn a_daemon_that_is_unavailable_behind_the_gateway_is_told_in_its_own_words() {
        let client = Client::new(&global(std::path::Path::new("/nowhere")));
        let failure = client.explain(Status::unavailable("quorumd does not answer"));
        assert_eq!(failure.report().to_string(), "error[UNAVAILABLE]: quorumd does not answer");
    }
}
