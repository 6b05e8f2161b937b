//! `UsageService`.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::BoxStream};
use guestd_volumes::Error;
use quorate_daemon::{
    client::{DaemonChannel, daemon_channel, deadline},
    clock::now,
    status,
    telemetry::chain,
};
use quorate_proto::usage::v1::{
    self as api, Consolidation, Point, Timeframe, usage_service_client::UsageServiceClient,
    usage_service_server::UsageService,
};
use quorate_types::{NodeName, Reason, Vmid};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use crate::{
    Monitor,
    history::{self, Subject},
    interfaces, node,
};

/// How long a guest's history waits for another node's part.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

type Reply<T> = Result<Response<T>, Status>;

/// Serves resources and their usage.
pub struct Service {
    monitor: Arc<Monitor>,
    gateway: DaemonChannel,
    shutdown: CancellationToken,
}

impl Service {
    /// Its streams end at `shutdown`.
    pub fn new(monitor: Arc<Monitor>, shutdown: CancellationToken) -> Self {
        Self { gateway: daemon_channel(&monitor.node.root, "gatewayd"), monitor, shutdown }
    }

    async fn points(
        &self,
        subject: Subject,
        timeframe: i32,
        consolidation: i32,
    ) -> Result<Vec<Point>, Status> {
        let unknown =
            |field, number: i32| Error::InvalidField { field, reason: format!("unknown value {number}") };
        let timeframe = Timeframe::try_from(timeframe).map_err(|_| unknown("timeframe", timeframe))?;
        let consolidation =
            Consolidation::try_from(consolidation).map_err(|_| unknown("consolidation", consolidation))?;
        let history = self.monitor.usage.history.clone();
        let points =
            tokio::task::spawn_blocking(move || history.points(&subject, now(), timeframe, consolidation));
        Ok(points.await.map_err(|error| Status::internal(format!("cannot read the history: {error}")))??)
    }

    /// What another node recorded of a guest; `None` if it cannot be reached.
    async fn remote_points(
        &self,
        node: &str,
        online: bool,
        request: api::GetGuestHistoryRequest,
    ) -> Option<Vec<Point>> {
        let node = node.parse::<NodeName>().ok().filter(|_| online)?;
        let mut client = UsageServiceClient::new(self.gateway.clone().at(&node));
        // Each gateway shortens the deadline, so it is longer than the wait here.
        let request = deadline(api::GetGuestHistoryRequest { local_only: true, ..request }, 2 * PEER_TIMEOUT);
        let response = tokio::time::timeout(PEER_TIMEOUT, client.get_guest_history(request)).await;
        Some(response.ok()?.ok()?.into_inner().points)
    }
}

/// The VMID of a request.
fn vmid(number: u32) -> Result<Vmid, Status> {
    Vmid::try_from(number)
        .map_err(|error| status::plain(Code::InvalidArgument, Reason::VmidInvalid, chain(&error)))
}

#[tonic::async_trait]
impl UsageService for Service {
    type WatchResourcesStream = BoxStream<'static, Result<api::WatchResourcesResponse, Status>>;

    async fn watch_resources(
        &self,
        _: Request<api::WatchResourcesRequest>,
    ) -> Reply<Self::WatchResourcesStream> {
        Ok(Response::new(self.monitor.usage.feed.watch(self.shutdown.clone()).boxed()))
    }

    async fn list_resources(
        &self,
        request: Request<api::ListResourcesRequest>,
    ) -> Reply<api::ListResourcesResponse> {
        Ok(Response::new(self.monitor.resources(&request.into_inner()).await?))
    }

    async fn get_guest_usage(
        &self,
        request: Request<api::GetGuestUsageRequest>,
    ) -> Reply<api::GetGuestUsageResponse> {
        let vmid = vmid(request.into_inner().vmid)?;
        Ok(Response::new(self.monitor.guest_usage(vmid).await?))
    }

    async fn get_node_status(
        &self,
        _: Request<api::GetNodeStatusRequest>,
    ) -> Reply<api::GetNodeStatusResponse> {
        let usage = self.monitor.usage.samples.lock().node.usage.clone();
        Ok(Response::new(node::status(usage)))
    }

    async fn list_network_interfaces(
        &self,
        _: Request<api::ListNetworkInterfacesRequest>,
    ) -> Reply<api::ListNetworkInterfacesResponse> {
        Ok(Response::new(api::ListNetworkInterfacesResponse { interfaces: interfaces::list().await? }))
    }

    async fn list_bridges(&self, _: Request<api::ListBridgesRequest>) -> Reply<api::ListBridgesResponse> {
        let bridges = interfaces::list().await?.into_iter().filter(|interface| interface.r#type == "bridge");
        let bridges = bridges.map(|bridge| api::Bridge { name: bridge.name, vlan_aware: bridge.vlan_aware });
        Ok(Response::new(api::ListBridgesResponse { bridges: bridges.collect() }))
    }

    async fn get_guest_history(
        &self,
        request: Request<api::GetGuestHistoryRequest>,
    ) -> Reply<api::GetGuestHistoryResponse> {
        let request = request.into_inner();
        let vmid = vmid(request.vmid)?;
        let mut points = self.points(Subject::Guest(vmid), request.timeframe, request.consolidation).await?;
        let mut unreachable_nodes = Vec::new();
        if request.local_only {
            points.retain(|point| point.samples > 0);
        } else {
            self.monitor.registry.config(vmid).await?;
            let mut nodes = self.monitor.registry.cluster_nodes().await?;
            nodes.remove(&self.monitor.node.name);
            let parts: Vec<_> =
                nodes.iter().map(|(node, online)| self.remote_points(node, *online, request)).collect();
            let parts = join_all(parts).await;
            for (node, part) in nodes.into_keys().zip(parts) {
                match part {
                    Some(part) => history::merge(&mut points, part, request.consolidation()),
                    None => unreachable_nodes.push(node),
                }
            }
        }
        Ok(Response::new(api::GetGuestHistoryResponse { points, unreachable_nodes }))
    }

    async fn get_node_history(
        &self,
        request: Request<api::GetNodeHistoryRequest>,
    ) -> Reply<api::GetNodeHistoryResponse> {
        let request = request.into_inner();
        let points = self.points(Subject::Node, request.timeframe, request.consolidation).await?;
        Ok(Response::new(api::GetNodeHistoryResponse { points }))
    }

    async fn get_storage_history(
        &self,
        request: Request<api::GetStorageHistoryRequest>,
    ) -> Reply<api::GetStorageHistoryResponse> {
        let request = request.into_inner();
        let subject = Subject::Storage(self.monitor.storages.storage_entry(&request.storage).await?.name);
        let points = self.points(subject, request.timeframe, request.consolidation).await?;
        Ok(Response::new(api::GetStorageHistoryResponse { points }))
    }
}
