//! A cluster in one process: each node has a real gatewayd and clusterd, and fakes of the other daemons.
//!
//! Each node has its own directory, Unix sockets and loopback address. The first node's store becomes the cluster's, and a node
//! uses that one while it has a corosync.conf. Such a node is in the ring unless the test cuts it off.

mod daemons;
mod history;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use clusterd::{Clusterd, LocalNode, Settings, Timeouts};
use corosync_conf::ClusterConf;
use gatewayd::Gateway;
use quorate_client::fake::FakeStore;
use quorate_daemon::{Daemon, NodeConfig, Root, client::DaemonChannel};
use quorate_pki::{fingerprint::Fingerprint, identity::Identity, peer, tls};
use quorate_proto::gateway::v1::{
    CreateClusterRequest, CreateTokenRequest, JoinClusterRequest, JoinClusterResponse,
    cluster_service_client::ClusterServiceClient,
};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

/// Short enough for tests that wait in vain, long enough for a busy machine.
pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    ring: Duration::from_secs(20),
    sync: Duration::from_secs(20),
    dial: Duration::from_secs(20),
    member: Duration::from_secs(20),
    confirm: Duration::from_secs(20),
    restart: Duration::from_secs(20),
    pause: Duration::from_millis(5),
    // All tests share the loopback interface and its ports.
    probe: Duration::ZERO,
};

/// For tests in which something never comes about.
pub(crate) fn hasty() -> Timeouts {
    let brief = Duration::from_millis(300);
    Timeouts { ring: brief, sync: brief, confirm: brief, restart: brief, ..TIMEOUTS }
}

/// What all nodes share.
pub(crate) struct World {
    pub(crate) cluster_store: FakeStore,
    /// Names of the nodes in the ring.
    pub(crate) ring: Mutex<BTreeSet<String>>,
    /// Names of nodes that no packet reaches.
    pub(crate) cut_off: Mutex<BTreeSet<String>>,
    /// Changes with every change of the ring or of the configuration.
    pub(crate) changed: watch::Sender<u64>,
}

impl World {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            cluster_store: FakeStore::default(),
            ring: Mutex::default(),
            cut_off: Mutex::default(),
            changed: watch::Sender::new(0),
        })
    }

    pub(crate) fn cut_off(&self, name: &str) {
        lock(&self.cut_off).insert(name.to_owned());
        lock(&self.ring).remove(name);
        self.changed.send_modify(|count| *count += 1);
    }

    pub(crate) fn conf(&self) -> ClusterConf {
        ClusterConf::parse(&self.cluster_store.text("corosync.conf").unwrap()).unwrap()
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        self.cluster_store.paths()
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

/// A node: a real gatewayd and clusterd, and fake daemons.
pub(crate) struct TestNode {
    pub(crate) name: &'static str,
    pub(crate) root: Root,
    pub(crate) address: SocketAddr,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) own_store: FakeStore,
    pub(crate) daemons: CancellationToken,
    _running: DropGuard,
    _directory: tempfile::TempDir,
}

impl TestNode {
    /// Starts a node in no cluster. The first node's tree is the one that the cluster will have.
    pub(crate) async fn start(world: &Arc<World>, name: &'static str, first: bool) -> Self {
        Self::start_with(world, name, first, TIMEOUTS).await
    }

    pub(crate) async fn start_with(
        world: &Arc<World>,
        name: &'static str,
        first: bool,
        timeouts: Timeouts,
    ) -> Self {
        Self::start_as(world, name, first, Settings { timeouts, ..Settings::default() }).await
    }

    pub(crate) async fn start_as(
        world: &Arc<World>,
        name: &'static str,
        first: bool,
        settings: Settings,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let own_store = if first { world.cluster_store.clone() } else { FakeStore::default() };
        let shutdown = CancellationToken::new();
        let daemons = shutdown.child_token();
        daemons::start(world, name, &root, &own_store, &daemons);
        let mut config = NodeConfig::named(name.parse().unwrap());
        let last: u8 = name.trim_start_matches('n').parse().unwrap();
        config.address = Some([127, 0, 0, last].into());
        config.gateway_port = 0;
        let daemon =
            |name, config| Daemon { shutdown: shutdown.clone(), ..Daemon::new(name, root.clone(), config) };
        let gateway = Gateway::build(daemon("gatewayd", config.clone())).await.unwrap();
        let address = gateway.address().unwrap();
        config.gateway_port = address.port();
        let clusterd = Daemon { shutdown: shutdown.child_token(), ..daemon("clusterd", config) };
        let clusterd = Clusterd::build(&clusterd, settings).await.unwrap();
        let node = clusterd.node();
        tokio::spawn(gateway.run());
        tokio::spawn(clusterd.run());
        Self {
            name,
            root,
            address,
            node,
            own_store,
            daemons,
            _running: shutdown.drop_guard(),
            _directory: directory,
        }
    }

    /// The operator's channel.
    pub(crate) fn local(&self) -> DaemonChannel {
        quorate_daemon::client::socket_channel(self.root.socket("gatewayd"))
    }

    /// The operator's client.
    pub(crate) fn operator(&self) -> ClusterServiceClient<DaemonChannel> {
        ClusterServiceClient::new(self.local())
    }

    pub(crate) fn identity(&self) -> Arc<Identity> {
        self.node.identity.current()
    }

    /// A channel through the TLS port, with somebody's certificate or none.
    pub(crate) async fn remote(&self, shown: Option<&Identity>) -> DaemonChannel {
        let fingerprint = Fingerprint::of(&self.identity().chain[0]);
        let config = tls::client_config(fingerprint, shown).unwrap();
        peer::connect(&self.address.to_string(), config, TIMEOUTS.dial).await.unwrap()
    }

    pub(crate) async fn create(&self) -> Result<(), Status> {
        let request = CreateClusterRequest { cluster_name: "demo".into(), ..CreateClusterRequest::default() };
        self.operator().create_cluster(request).await.map(drop)
    }

    pub(crate) async fn token(&self) -> String {
        let answer = self.operator().create_token(CreateTokenRequest::default()).await;
        answer.unwrap().into_inner().token
    }

    /// Joins and gives the last message.
    pub(crate) async fn join(&self, request: JoinClusterRequest) -> Result<JoinClusterResponse, Status> {
        let mut steps = self.operator().join_cluster(request).await?.into_inner();
        loop {
            let step = steps.message().await?.expect("the last message says so");
            if step.done {
                return Ok(step);
            }
        }
    }

    pub(crate) async fn join_with(&self, token: &str) -> Result<JoinClusterResponse, Status> {
        self.join(JoinClusterRequest { token: token.to_owned(), ..JoinClusterRequest::default() }).await
    }

    pub(crate) async fn stop_clusterd(&self) {
        self.node.shutdown.cancel();
        let is_gone = async || if self.root.socket("clusterd").exists() { Err("its socket") } else { Ok(()) };
        test_support::wait::poll("clusterd to exit", Duration::from_secs(60), is_gone).await.unwrap();
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.root.corosync_conf().exists()
    }
}

/// A cluster of n1 and n2.
pub(crate) async fn pair() -> (Arc<World>, TestNode, TestNode) {
    let world = World::new();
    let n1 = TestNode::start(&world, "n1", true).await;
    n1.create().await.unwrap();
    let n2 = TestNode::start(&world, "n2", false).await;
    n2.join_with(&n1.token().await).await.unwrap();
    (world, n1, n2)
}

/// The reason of a refusal.
pub(crate) fn reason(status: &Status) -> String {
    let reason = quorate_daemon::status::reason(status);
    reason.unwrap_or_else(|| panic!("no reason: {status:?}")).reason
}
