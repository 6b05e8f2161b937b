//! Fake membershipd, quorumd and configd on real Unix sockets.

use std::{collections::BTreeSet, pin::Pin, sync::Arc};

use corosync_conf::ClusterConf;
use futures_util::{Stream, StreamExt as _};
use quorate_client::fake::{Backend, FakeConfigd, FakeStore};
use quorate_daemon::{Daemon, NodeConfig, Root, Server, status};
use quorate_proto::{
    config::v1::{self as config, get_status_response::State, history_service_server::HistoryServiceServer},
    membership::v1::{self as membership, RingState, membership_service_server as membership_server},
    quorum::v1::{self as quorum, QuorumNode, quorum_node, quorum_service_server as quorum_server},
};
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{World, history::FakeHistory, lock};

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Answer<T> = Result<Response<T>, Status>;

/// One node's fake daemons.
#[derive(Clone)]
struct Fake {
    world: Arc<World>,
    name: &'static str,
    root: Root,
    own_store: FakeStore,
}

pub(super) fn start(
    world: &Arc<World>,
    name: &'static str,
    root: &Root,
    own_store: &FakeStore,
    shutdown: &CancellationToken,
) {
    let fake = Fake { world: world.clone(), name, root: root.clone(), own_store: own_store.clone() };
    let daemon = |daemon| Daemon::new(daemon, root.clone(), NodeConfig::named(name.parse().unwrap()));
    let serve = |daemon: &Daemon, server: Server| {
        let health = server.health();
        let bound = server.bind(&daemon.socket()).unwrap();
        let (services, shutdown) = (services_of(daemon.name), shutdown.clone());
        tokio::spawn(async move {
            let served = bound.serve(shutdown);
            for service in services {
                health.set(service, true).await;
            }
            served.await
        });
    };
    let d = daemon("membershipd");
    serve(&d, Server::new(&d).service(membership_server::MembershipServiceServer::new(fake.clone())));
    let d = daemon("quorumd");
    serve(&d, Server::new(&d).service(quorum_server::QuorumServiceServer::new(fake.clone())));
    let d = daemon("configd");
    serve(
        &d,
        FakeConfigd(fake.clone())
            .add_to(Server::new(&d))
            .service(HistoryServiceServer::new(FakeHistory(fake))),
    );
}

fn services_of(daemon: &str) -> &'static [&'static str] {
    match daemon {
        "membershipd" => &["quorate.membership.v1.MembershipService"],
        "quorumd" => &["quorate.quorum.v1.QuorumService"],
        _ => &[
            "quorate.config.v1.ConfigService",
            "quorate.config.v1.StatusService",
            "quorate.config.v1.HistoryService",
        ],
    }
}

impl Fake {
    fn has_conf(&self) -> bool {
        self.root.corosync_conf().exists()
    }

    fn conf(&self) -> Option<ClusterConf> {
        ClusterConf::parse(&self.store().text("corosync.conf")?).ok()
    }

    fn reload_ring(&self) {
        let reachable = !lock(&self.world.cut_off).contains(self.name);
        if self.has_conf() && reachable {
            lock(&self.world.ring).insert(self.name.to_owned());
        } else {
            lock(&self.world.ring).remove(self.name);
        }
        self.world.changed.send_modify(|count| *count += 1);
    }

    fn votes(&self) -> quorum::QuorumStatus {
        let Some(conf) = self.conf().filter(|_| self.has_conf()) else { return Default::default() };
        let ring: BTreeSet<String> = lock(&self.world.ring).clone();
        let in_ring = ring.contains(self.name);
        let online = |name: &str| in_ring && ring.contains(name);
        let total = conf.nodes.iter().filter(|n| online(n.name.as_str())).map(|n| n.votes).sum();
        let expected = conf.expected_votes();
        let needed = expected / 2 + 1;
        let state = |name: &str| {
            if online(name) { quorum_node::State::Member } else { quorum_node::State::Unseen }
        };
        quorum::QuorumStatus {
            quorate: total >= needed,
            expected_votes: expected,
            total_votes: total,
            quorum: needed,
            ring_present: in_ring,
            node_id: conf.node_named(self.name).map_or(0, |node| node.id.get()),
            nodes: conf
                .nodes
                .iter()
                .map(|node| QuorumNode {
                    node_id: node.id.get(),
                    name: node.name.to_string(),
                    address: node.addresses[&0].clone(),
                    votes: node.votes,
                    state: state(node.name.as_str()).into(),
                    ..QuorumNode::default()
                })
                .collect(),
            ..Default::default()
        }
    }

    fn ring(&self) -> membership::GetStatusResponse {
        let ring = lock(&self.world.ring).clone();
        let conf = self.conf().filter(|_| ring.contains(self.name));
        let Some(conf) = conf else {
            return membership::GetStatusResponse { state: RingState::Down.into(), ..Default::default() };
        };
        let members = conf.nodes.iter().filter(|node| ring.contains(node.name.as_str()));
        membership::GetStatusResponse {
            state: RingState::Operational.into(),
            synchronised: true,
            node_id: conf.node_named(self.name).map_or(0, |node| node.id.get()),
            members: members.map(|node| node.id.get()).collect(),
            ..Default::default()
        }
    }

    /// Something whenever the world changes, at first at once.
    fn watch<T: Send + 'static>(&self, now: impl Fn(&Self) -> T + Send + 'static) -> Answers<T> {
        let fake = self.clone();
        Box::pin(WatchStream::new(self.world.changed.subscribe()).map(move |_| Ok(now(&fake))))
    }
}

impl Backend for Fake {
    fn store(&self) -> FakeStore {
        if self.has_conf() { self.world.cluster_store.clone() } else { self.own_store.clone() }
    }

    fn status(&self) -> config::GetStatusResponse {
        let state = match (self.has_conf(), self.votes().quorate) {
            (false, _) => State::Standalone,
            (true, true) => State::Synchronised,
            (true, false) => State::ReadOnly,
        };
        // The epoch tells a node's own store from the cluster's.
        let (epoch, version) = (u64::from(self.has_conf()), self.store().version());
        config::GetStatusResponse { state: state.into(), epoch, version, ..Default::default() }
    }

    fn reload(&self, discard: bool) -> String {
        if discard {
            self.own_store.clear();
        } else if !self.has_conf() && self.own_store.paths().is_empty() && !self.world.paths().is_empty() {
            // A node that leaves a cluster keeps its replica.
            self.own_store.copy_from(&self.world.cluster_store);
        }
        "backup".into()
    }

    fn written(&self) {
        self.world.changed.send_modify(|count| *count += 1);
    }
}

#[tonic::async_trait]
impl quorum_server::QuorumService for Fake {
    async fn get_status(
        &self,
        _request: Request<quorum::GetStatusRequest>,
    ) -> Answer<quorum::GetStatusResponse> {
        Ok(Response::new(quorum::GetStatusResponse { status: Some(self.votes()) }))
    }

    type WatchStream = Answers<quorum::WatchResponse>;

    async fn watch(&self, _request: Request<quorum::WatchRequest>) -> Answer<Self::WatchStream> {
        let now = |fake: &Fake| quorum::WatchResponse { status: Some(fake.votes()) };
        Ok(Response::new(Fake::watch(self, now)))
    }

    async fn set_expected(
        &self,
        _request: Request<quorum::SetExpectedRequest>,
    ) -> Answer<quorum::SetExpectedResponse> {
        Err(Status::unimplemented("not faked"))
    }

    async fn reload(&self, _request: Request<quorum::ReloadRequest>) -> Answer<quorum::ReloadResponse> {
        Ok(Response::new(quorum::ReloadResponse::default()))
    }
}

#[tonic::async_trait]
impl membership_server::MembershipService for Fake {
    async fn get_status(
        &self,
        _request: Request<membership::GetStatusRequest>,
    ) -> Answer<membership::GetStatusResponse> {
        Ok(Response::new(self.ring()))
    }

    async fn check_configuration(
        &self,
        _request: Request<membership::CheckConfigurationRequest>,
    ) -> Answer<membership::CheckConfigurationResponse> {
        Ok(Response::new(membership::CheckConfigurationResponse {}))
    }

    async fn list_members(
        &self,
        _request: Request<membership::ListMembersRequest>,
    ) -> Answer<membership::ListMembersResponse> {
        Ok(Response::new(membership::ListMembersResponse::default()))
    }

    async fn list_groups(
        &self,
        _request: Request<membership::ListGroupsRequest>,
    ) -> Answer<membership::ListGroupsResponse> {
        Ok(Response::new(membership::ListGroupsResponse::default()))
    }

    async fn list_links(
        &self,
        _request: Request<membership::ListLinksRequest>,
    ) -> Answer<membership::ListLinksResponse> {
        Err(status::error_named(Code::FailedPrecondition, "NO_LINKS", "there are none"))
    }

    type WatchConfigurationsStream = Answers<membership::WatchConfigurationsResponse>;

    async fn watch_configurations(
        &self,
        _request: Request<membership::WatchConfigurationsRequest>,
    ) -> Answer<Self::WatchConfigurationsStream> {
        Ok(Response::new(Fake::watch(self, |_| membership::WatchConfigurationsResponse::default())))
    }

    type GroupStream = Answers<membership::GroupResponse>;

    /// Answers each request with one event that carries its payload: shows both directions at once.
    async fn group(
        &self,
        request: Request<Streaming<membership::GroupRequest>>,
    ) -> Answer<Self::GroupStream> {
        use membership::{GroupEvent, group_event, group_request};
        let echo = request.into_inner().map(|request| {
            let payload = match request?.request {
                Some(group_request::Request::Multicast(sent)) => sent.payloads.concat().into(),
                _ => bytes::Bytes::from_static(b"joined"),
            };
            let message = group_event::Message { payload, ..Default::default() };
            let event = GroupEvent { event: Some(group_event::Event::Message(message)) };
            Ok(membership::GroupResponse { events: vec![event] })
        });
        Ok(Response::new(Box::pin(echo)))
    }

    type AttachServiceStream = Answers<membership::AttachServiceResponse>;

    async fn attach_service(
        &self,
        _request: Request<Streaming<membership::AttachServiceRequest>>,
    ) -> Answer<Self::AttachServiceStream> {
        Err(Status::unimplemented("not faked"))
    }

    async fn reload(
        &self,
        _request: Request<membership::ReloadRequest>,
    ) -> Answer<membership::ReloadResponse> {
        self.reload_ring();
        Ok(Response::new(membership::ReloadResponse::default()))
    }

    async fn leave(&self, _request: Request<membership::LeaveRequest>) -> Answer<membership::LeaveResponse> {
        lock(&self.world.ring).remove(self.name);
        self.world.changed.send_modify(|count| *count += 1);
        Ok(Response::new(membership::LeaveResponse {}))
    }
}
