//! Channels to the other daemons of this node, and the table that maps services to them.
//!
//! Each daemon has one channel, which connects on the first call and reconnects after a restart. Forwarded calls and the
//! gateway's own calls share it. Unary calls to configd bypass HTTP/2.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use hyper_util::rt::TokioIo;
use quorate_client::{ConfigStore, unavailable};
use quorate_daemon::local_stream::LocalStream;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, STORE, Transport},
    coalesce::{Coalesced, Writes},
    transport,
};
use quorate_pki::peer::STREAM_WINDOW;
use quorate_proto::membership::v1::membership_service_client::MembershipServiceClient;
use tonic::transport::{Channel, Uri};

/// The daemons that a healthy node needs, in dependency order.
pub const CORE_DAEMONS: [&str; 4] = ["membershipd", "quorumd", "configd", "clusterd"];
/// Daemons that calls are routed to, but that the node's health does not depend on.
pub const OPTIONAL_DAEMONS: [&str; 4] = ["guestd", "migrationd", "had", "filterd"];

/// Timeout for connecting to a daemon's socket.
const CONNECT: Duration = Duration::from_secs(5);

/// Channels to all daemons of this node.
#[derive(Clone)]
pub struct Daemons {
    root: Root,
    channels: BTreeMap<&'static str, Transport>,
}

impl Daemons {
    /// Creates the channels to the daemons below `root`, without connecting.
    #[must_use]
    pub fn new(root: &Root) -> Self {
        let daemons = CORE_DAEMONS.into_iter().chain(OPTIONAL_DAEMONS);
        let channels = daemons.map(|daemon| (daemon, connect(root, daemon))).collect();
        Self { root: root.clone(), channels }
    }

    /// The channel to a daemon of [`CORE_DAEMONS`] or [`OPTIONAL_DAEMONS`].
    ///
    /// # Panics
    /// For any other name.
    #[must_use]
    pub fn channel(&self, daemon: &str) -> DaemonChannel {
        self.untraced(daemon).traced()
    }

    /// The same channel without tracing, for scraping metrics.
    ///
    /// # Panics
    /// For an unknown daemon.
    #[must_use]
    pub fn untraced(&self, daemon: &str) -> Transport {
        self.channels.get(daemon).expect("one of CORE_DAEMONS or OPTIONAL_DAEMONS").clone()
    }

    /// The root of this node's files.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// A client of the config store, whose errors explain why configd is unreachable.
    #[must_use]
    pub fn store(&self) -> ConfigStore {
        let root = self.root.clone();
        ConfigStore::new(self.channel("configd"))
            .with_error_hook(move |status| unavailable::explained(&root, "configd", status))
    }

    /// A client of membershipd.
    #[must_use]
    pub fn membership(&self) -> MembershipServiceClient<DaemonChannel> {
        MembershipServiceClient::new(self.channel("membershipd"))
    }
}

/// The daemon that serves this service; `None` for the gateway's own services and unknown ones.
#[must_use]
pub fn daemon_of(service: &str) -> Option<&'static str> {
    match service {
        "quorate.membership.v1.MembershipService" => Some("membershipd"),
        "quorate.quorum.v1.QuorumService" => Some("quorumd"),
        "quorate.config.v1.ConfigService"
        | "quorate.config.v1.HistoryService"
        | "quorate.config.v1.ReplicationService"
        | "quorate.config.v1.StatusService" => Some("configd"),
        "quorate.migration.v1.MigrationService" | "quorate.migration.v1.MigrationPeerService" => {
            Some("migrationd")
        }
        "quorate.firewall.v1.FirewallService" => Some("filterd"),
        "quorate.guest.v1.GuestService"
        | "quorate.guest.v1.ArchiveService"
        | "quorate.guest.v1.BackupService"
        | "quorate.guest.v1.BackupJobService"
        | "quorate.guest.v1.ConsoleService"
        | "quorate.guest.v1.ContainerService"
        | "quorate.guest.v1.CatalogService"
        | "quorate.guest.v1.ContentService"
        | "quorate.guest.v1.HoldService"
        | "quorate.guest.v1.PullService"
        | "quorate.guest.v1.ReplicaMigrationService"
        | "quorate.guest.v1.ReplicationJobService"
        | "quorate.guest.v1.ScheduledReplicaService"
        | "quorate.guest.v1.SyncReplicaService"
        | "quorate.system.v1.SystemService"
        | "quorate.usage.v1.UsageService"
        | "quorate.guest.v1.StorageConfigService"
        | "quorate.guest.v1.MigrationSupportService"
        | "quorate.guest.v1.StorageService" => Some("guestd"),
        "quorate.ha.v1.HaService"
        | "quorate.ha.v1.MaintenanceService"
        | "quorate.ha.v1.MoverService"
        | "quorate.ha.v1.PlacementService" => Some("had"),
        "quorate.gateway.v1.ClusterService"
        | "quorate.gateway.v1.DiagnosticsService"
        | "quorate.gateway.v1.FindingService" => Some("clusterd"),
        _ if service.starts_with("quorate.cluster.v1.") => Some("clusterd"),
        _ => None,
    }
}

fn connect(root: &Root, daemon: &str) -> Transport {
    let (http2, unary) = (Transport::from(channel(root.socket(daemon))), root.socket(STORE));
    if daemon == "configd" { http2.with_unary(move || LocalStream::try_connect(&unary).ok()) } else { http2 }
}

fn channel(socket: PathBuf) -> Channel {
    let connect = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move {
            let stream = LocalStream::connect(socket).await;
            stream.map(|stream| TokioIo::new(Coalesced::new(stream, Writes::Coalesced)))
        }
    });
    transport::endpoint("http://localhost")
        .connect_timeout(CONNECT)
        .initial_stream_window_size(STREAM_WINDOW)
        .connect_with_connector_lazy(connect)
}
