//! Tests of the link change procedure against a fake config store and simulated nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_client::fake::FakeStore;
use quorate_proto::{
    cluster::v1::{
        CancelProcedureRequest, LinkChangeResult,
        change_link_request::{Remove, Set},
        procedure_service_server::ProcedureService as _,
    },
    gateway::v1::{ExamineClusterResponse, LinkFacts, NodeFacts},
};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{corosync::COROSYNC_CONF, procedure::Procedures};

const CONF: &str = "totem {\n version: 2\n cluster_name: lab\n config_version: 4\n}\nnodelist {\n node {\n name: hp1\n \
                    nodeid: 1\n ring0_addr: 10.0.0.1\n }\n node {\n name: hp2\n nodeid: 2\n ring0_addr: 10.0.0.2\n }\n}\n\
                    quorum {\n provider: corosync_votequorum\n}\n";
/// A link with addresses in this network never connects.
const UNPLUGGED: &str = "10.9.0";

struct Cluster {
    directory: tempfile::TempDir,
    store: FakeStore,
    /// How many of the nodes respond.
    nodes_online: AtomicUsize,
    _server: CancellationToken,
}

/// One run of clusterd.
struct Daemon {
    links: Links,
    shutdown: CancellationToken,
}

impl Cluster {
    fn new() -> Self {
        let (directory, store) = (tempfile::tempdir().unwrap(), FakeStore::default());
        store.put(COROSYNC_CONF, CONF);
        let _server = store.serve(&Root::new(directory.path()));
        Self { directory, store, nodes_online: AtomicUsize::new(2), _server }
    }

    /// Starts clusterd, which stops in the middle of examination number `stops_at`.
    fn start(&self, stops_at: Option<usize>) -> Daemon {
        let shutdown = CancellationToken::new();
        let runner = Runner::open(self.directory.path().join("journal"), shutdown.clone()).unwrap();
        let (store, stop, count) = (self.store.clone(), shutdown.clone(), AtomicUsize::new(0));
        let nodes_online = self.nodes_online.load(Ordering::SeqCst);
        let examine: change::Examine = Arc::new(move |_, _| {
            if Some(count.fetch_add(1, Ordering::SeqCst)) == stops_at {
                stop.cancel();
                return Box::pin(std::future::pending());
            }
            let mut nodes = facts(&ClusterConf::parse(&store.text(COROSYNC_CONF).unwrap()).unwrap());
            nodes.truncate(nodes_online);
            Box::pin(async { Ok(ExamineClusterResponse { nodes, ..ExamineClusterResponse::default() }) })
        });
        let links =
            Links { runner, env: Env { store: Store::new(&Root::new(self.directory.path())), examine } };
        links.resume();
        Daemon { links, shutdown }
    }

    /// `config_version`, and the address of hp1 on each link.
    fn state(&self) -> (u64, Vec<String>) {
        let conf = ClusterConf::parse(&self.store.text(COROSYNC_CONF).unwrap()).unwrap();
        (conf.totem.config_version, conf.nodes[0].addresses.values().cloned().collect())
    }
}

fn facts(conf: &ClusterConf) -> Vec<NodeFacts> {
    let of_node = |(node, peer): (&corosync_conf::Node, u32)| {
        let link = |(link, address): (&u8, &String)| LinkFacts {
            node_id: peer,
            link: (*link).into(),
            connected: !address.starts_with(UNPLUGGED),
            ..LinkFacts::default()
        };
        NodeFacts {
            name: node.name.to_string(),
            links: node.addresses.iter().map(link).collect(),
            ..NodeFacts::default()
        }
    };
    conf.nodes.iter().zip([2, 1]).map(of_node).collect()
}

fn move_to(network: &str) -> ChangeLinkRequest {
    let addresses = (1..=2).map(|number| (format!("hp{number}"), format!("{network}.{number}"))).collect();
    ChangeLinkRequest {
        change: Some(Change::Set(Set { link: 0, addresses })),
        ..ChangeLinkRequest::default()
    }
}

impl Daemon {
    async fn begin(&self, request: ChangeLinkRequest) -> Result<String> {
        Ok(self.links.change(request, "root".into()).await?.procedure_id)
    }

    async fn result(&self, id: &str) -> Result<u64> {
        self.links.runner.wait::<LinkChangeResult>(id).await.map(|result| result.config_version)
    }
}

#[tokio::test]
async fn a_move_that_is_interrupted_at_any_step_finishes_with_each_edit_applied_once() {
    // Examination 0 validates the request; then the spare link, the move, the check before the removal, and the removal.
    for stops_at in 1..=4 {
        let cluster = Cluster::new();
        let first = cluster.start(Some(stops_at));
        let id = first.begin(move_to("10.1.0")).await.unwrap();
        first.shutdown.cancelled().await;

        assert_eq!(cluster.start(None).result(&id).await.unwrap(), 7, "{stops_at}");
        assert_eq!(cluster.state(), (7, vec!["10.1.0.1".to_owned()]), "{stops_at}");
    }
}

#[tokio::test]
async fn a_link_that_does_not_connect_is_rolled_back_also_across_a_restart() {
    for stops_at in [1, 2] {
        let cluster = Cluster::new();
        let first = cluster.start(Some(stops_at));
        let step_timeout = Some(prost_types::Duration::default());
        let id = first.begin(ChangeLinkRequest { step_timeout, ..move_to(UNPLUGGED) }).await.unwrap();
        first.shutdown.cancelled().await;

        let error = cluster.start(None).result(&id).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::LinkNotUp));
        assert_eq!(error.message(), "link 1 does not connect all nodes; the links are unchanged");
        assert_eq!(cluster.state(), (6, vec!["10.0.0.1".to_owned()]));
    }
}

#[tokio::test]
async fn a_file_that_was_replaced_during_the_downtime_is_left_alone() {
    let cluster = Cluster::new();
    let first = cluster.start(Some(2));
    let id = first.begin(move_to("10.1.0")).await.unwrap();
    first.shutdown.cancelled().await;
    let replaced =
        cluster.store.text(COROSYNC_CONF).unwrap().replace("config_version: 6", "config_version: 9");
    cluster.store.put(COROSYNC_CONF, &replaced);

    assert_eq!(cluster.start(None).result(&id).await.unwrap_err().reason(), Some(Reason::ConfReplaced));
    assert_eq!(cluster.store.text(COROSYNC_CONF), Some(replaced));
}

#[tokio::test]
async fn the_same_request_attaches_another_is_rejected_and_cancelling_rolls_back() {
    let cluster = Cluster::new();
    let daemon = cluster.start(None);
    let id = daemon.begin(move_to(UNPLUGGED)).await.unwrap();
    cluster.store.subscribe().wait_for(|_| cluster.state().0 == 5).await.unwrap();

    assert_eq!(daemon.begin(move_to(UNPLUGGED)).await.unwrap(), id);
    let other = ChangeLinkRequest { change: Some(Change::Remove(Remove { link: 1 })), ..move_to("") };
    assert_eq!(daemon.begin(other).await.unwrap_err().reason(), Some(Reason::ProcedureRunning));

    let cancel = Request::new(CancelProcedureRequest { id: id.clone() });
    Procedures(daemon.links.runner.clone()).cancel_procedure(cancel).await.unwrap();
    assert_eq!(daemon.result(&id).await.unwrap_err().reason(), Some(Reason::ProcedureCancelled));
    assert_eq!(cluster.state(), (6, vec!["10.0.0.1".to_owned()]));
}

/// hp2 stays down after a power failure, which comes after the spare link was added, or after the move.
#[tokio::test]
async fn a_resumed_change_does_not_proceed_without_a_node_that_validated_it() {
    for (stops_at, addresses) in [(1, vec!["10.0.0.1"]), (2, vec!["10.1.0.1"; 2]), (3, vec!["10.1.0.1"; 2])] {
        let cluster = Cluster::new();
        let first = cluster.start(Some(stops_at));
        let step_timeout = Some(prost_types::Duration::default());
        let id = first.begin(ChangeLinkRequest { step_timeout, ..move_to("10.1.0") }).await.unwrap();
        first.shutdown.cancelled().await;
        cluster.nodes_online.store(1, Ordering::SeqCst);

        let error = cluster.start(None).result(&id).await.unwrap_err();
        assert!(error.message().starts_with("hp2 stopped responding"), "{stops_at}: {error}");
        assert_eq!(cluster.state().1, addresses, "{stops_at}");
    }
}

/// The fixture is a move to 10.1.0.0/24 that was interrupted after its second edit was written.
#[tokio::test]
async fn a_journal_of_format_1_is_resumed_unless_it_is_old_or_from_another_cluster() {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
    let minutes_ago = |minutes: u64| now - minutes * 60_000_000;
    for (last_active, in_cluster, rejection) in [
        (minutes_ago(14), None, None),
        (minutes_ago(16), None, Some("no progress for over 15 minutes")),
        (now, Some("another"), Some("has left or joined a cluster")),
    ] {
        let journal = include_str!("../../tests/data/procedure-link-change-v1.json");
        let mut record: serde_json::Value = serde_json::from_str(journal).unwrap();
        (record["last_active"], record["cluster"]) = (last_active.into(), in_cluster.into());
        let cluster = Cluster::new();
        cluster.store.put(COROSYNC_CONF, record["state"]["pending"]["write"]["text"].as_str().unwrap());
        let directory = cluster.directory.path().join("journal");
        std::fs::create_dir(&directory).unwrap();
        let id = record["id"].as_str().unwrap();
        std::fs::write(directory.join(format!("{id}.json")), record.to_string()).unwrap();

        let result = cluster.start(None).result(id).await;
        match rejection {
            None => assert_eq!((result.unwrap(), cluster.state()), (7, (7, vec!["10.1.0.1".to_owned()]))),
            Some(cause) => {
                assert!(result.unwrap_err().message().contains(cause), "{cause}");
                assert_eq!(cluster.state().0, 6, "nothing was written");
            }
        }
    }
}
