//! Point-to-point snapshot transfers: a learner's calls to another node's gateway, and `ReplicationService`, which answers them.

use std::time::Duration;

use bytes::Bytes;
use corosync_conf::ClusterConf;
use quorate_daemon::{Root, client::DaemonChannel, telemetry::chain};
use quorate_pki::{
    identity::{self, Identity},
    peer,
};
use quorate_proto::config::v1::{
    FetchSnapshotRequest, FetchSnapshotResponse, TouchAsLearnerRequest, TouchAsLearnerResponse,
    replication_service_client::ReplicationServiceClient, replication_service_server::ReplicationService,
};
use quorate_types::NodeId;
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status};

use crate::{error::Error, grpc::deadline, handle::ReplicaHandle};

/// Timeout for connecting to a gateway. The learner's own timeout usually ends the call first; on a slow network, it may be this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed when no request has come for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// One request of a learner.
#[derive(Debug, Clone)]
pub(crate) struct Fetch {
    pub(crate) peer: NodeId,
    pub(crate) address: Option<String>,
    pub(crate) transfer: u64,
    pub(crate) request: Bytes,
}

/// The result of a [`Fetch`]: its transfer, and the response unless the call failed.
pub(crate) type Fetched = (u64, Option<Bytes>);

/// Makes a learner's calls in a task of its own, which ends when this is dropped.
pub(crate) struct Fetcher {
    requests: watch::Sender<Option<Fetch>>,
    pub(crate) results: mpsc::Receiver<Fetched>,
}

impl Fetcher {
    pub(crate) fn start(root: Root) -> Self {
        let (requests, pending) = watch::channel(None);
        let (sender, results) = mpsc::channel(1);
        tokio::spawn(fetch_all(root, pending, sender));
        Self { requests, results }
    }

    /// Starts a call. A learner has one request outstanding, so a call that is still running is cancelled.
    pub(crate) fn fetch(&self, fetch: Fetch) {
        self.requests.send_replace(Some(fetch));
    }
}

/// The connection of one transfer.
type Connection = Option<(u64, ReplicationServiceClient<DaemonChannel>)>;

async fn fetch_all(root: Root, mut pending: watch::Receiver<Option<Fetch>>, results: mpsc::Sender<Fetched>) {
    let mut connection: Connection = None;
    loop {
        tokio::select! {
            changed = pending.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(IDLE_TIMEOUT), if connection.is_some() => {
                connection = None;
                continue;
            }
        }
        let Some(fetch) = pending.borrow_and_update().clone() else { continue };
        let (peer, transfer) = (fetch.peer, fetch.transfer);
        let result = tokio::select! {
            result = call(&root, &mut connection, fetch) => result,
            _ = pending.changed() => {
                pending.mark_changed();
                if results.is_closed() { return } else { continue }
            }
        };
        let response =
            result.inspect_err(|cause| tracing::warn!(%peer, cause, "cannot fetch from the node's gateway"));
        if results.send((transfer, response.ok())).await.is_err() {
            return;
        }
    }
}

async fn call(root: &Root, connection: &mut Connection, fetch: Fetch) -> Result<Bytes, String> {
    let mut client = match connection.take() {
        Some((transfer, client)) if transfer == fetch.transfer => client,
        _ => ReplicationServiceClient::new(connect(root.clone(), fetch.peer, fetch.address).await?),
    };
    let response = client.fetch_snapshot(FetchSnapshotRequest { payload: fetch.request }).await;
    let response = response.map_err(|status| status.message().to_owned())?;
    *connection = Some((fetch.transfer, client));
    Ok(response.into_inner().payload)
}

async fn connect(root: Root, node: NodeId, published: Option<String>) -> Result<DaemonChannel, String> {
    // This node's disk may be what is slow.
    let files = tokio::task::spawn_blocking(move || {
        (Identity::load(&identity::directory(&root)), link_address(&root, node))
    });
    let (identity, link) = files.await.map_err(|error| error.to_string())?;
    let identity = identity.map_err(|error| chain(&error))?;
    // A learner's replica is too old to have the peer's present certificate.
    peer::connect_to_member(&identity, published, link.as_deref(), None, CONNECT_TIMEOUT).await
}

fn link_address(root: &Root, node: NodeId) -> Option<String> {
    let conf = ClusterConf::parse(&std::fs::read_to_string(root.corosync_conf()).ok()?).ok()?;
    conf.nodes.into_iter().find(|member| member.id == node)?.addresses.into_values().next()
}

/// `ReplicationService`.
pub(crate) struct ReplicationGrpc(pub(crate) ReplicaHandle);

#[tonic::async_trait]
impl ReplicationService for ReplicationGrpc {
    async fn fetch_snapshot(
        &self,
        request: Request<FetchSnapshotRequest>,
    ) -> Result<Response<FetchSnapshotResponse>, Status> {
        let payload = self.0.serve(request.into_inner().payload).await?;
        Ok(Response::new(FetchSnapshotResponse { payload }))
    }

    async fn touch_as_learner(
        &self,
        request: Request<TouchAsLearnerRequest>,
    ) -> Result<Response<TouchAsLearnerResponse>, Status> {
        let (deadline, path) = (deadline(&request), request.into_inner().path);
        let path = path.parse().map_err(|source| Error::Path { path, source })?;
        Ok(Response::new(TouchAsLearnerResponse { content: self.0.touch_as_learner(path, deadline).await? }))
    }
}
