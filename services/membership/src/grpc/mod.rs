//! The gRPC service: validates and converts requests, calls the ring's handle and converts responses.

mod attach;
mod convert;
pub(crate) mod group;
mod watch;

use futures_util::stream::BoxStream;
use quorate_proto::membership::v1::{
    AttachServiceRequest, AttachServiceResponse, CheckConfigurationRequest, CheckConfigurationResponse,
    GetStatusRequest, GetStatusResponse, GroupRequest, GroupResponse, LeaveRequest, LeaveResponse,
    ListGroupsRequest, ListGroupsResponse, ListLinksRequest, ListLinksResponse, ListMembersRequest,
    ListMembersResponse, ReloadRequest, ReloadResponse, WatchConfigurationsRequest,
    WatchConfigurationsResponse, membership_service_server::MembershipService,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    config::{ConfigError, ConfigSource},
    error::Error,
    handle::RingHandle,
    transport::Transport,
};

/// Batches that wait in a response stream; the ring's own bound per client comes before it.
const RESPONSES_MAX: usize = 16;

/// The service. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Grpc {
    ring: RingHandle,
    source: ConfigSource,
}

impl Grpc {
    /// Serves this ring; Reload reads the configuration from `source`.
    #[must_use]
    pub fn new(ring: RingHandle, source: ConfigSource) -> Self {
        Self { ring, source }
    }
}

type ResponseStream<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl MembershipService for Grpc {
    type WatchConfigurationsStream = ResponseStream<WatchConfigurationsResponse>;
    type GroupStream = BoxStream<'static, Result<GroupResponse, Status>>;
    type AttachServiceStream = ResponseStream<AttachServiceResponse>;

    async fn get_status(&self, _: Request<GetStatusRequest>) -> Result<Response<GetStatusResponse>, Status> {
        let snapshot = self.ring.snapshot().await?;
        Ok(Response::new(convert::status(snapshot, self.source.node_name())))
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let snapshot = self.ring.snapshot().await?;
        let members = snapshot.up.map_or_else(Vec::new, convert::members);
        Ok(Response::new(ListMembersResponse { members }))
    }

    async fn list_groups(
        &self,
        _: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        let groups = convert::groups(&self.ring.groups().await?);
        Ok(Response::new(ListGroupsResponse { groups }))
    }

    async fn list_links(&self, _: Request<ListLinksRequest>) -> Result<Response<ListLinksResponse>, Status> {
        let snapshot = self.ring.snapshot().await?;
        let links = snapshot.up.map_or_else(Vec::new, |up| up.links.into_iter().map(convert::link).collect());
        Ok(Response::new(ListLinksResponse { links }))
    }

    async fn watch_configurations(
        &self,
        _: Request<WatchConfigurationsRequest>,
    ) -> Result<Response<Self::WatchConfigurationsStream>, Status> {
        Ok(Response::new(watch::configurations(&self.ring)))
    }

    async fn group(
        &self,
        request: Request<Streaming<GroupRequest>>,
    ) -> Result<Response<Self::GroupStream>, Status> {
        Ok(Response::new(group::serve(self.ring.clone(), request.into_inner()).await?))
    }

    async fn attach_service(
        &self,
        request: Request<Streaming<AttachServiceRequest>>,
    ) -> Result<Response<Self::AttachServiceStream>, Status> {
        Ok(Response::new(attach::serve(self.ring.clone(), request.into_inner()).await?))
    }

    async fn reload(&self, _: Request<ReloadRequest>) -> Result<Response<ReloadResponse>, Status> {
        let config = self
            .source
            .load()
            .map_err(|source| Error::Config { state: "the ring keeps its current settings", source })?;
        let config_version = config.as_ref().map_or(0, |config| config.config_version);
        let needs_restart = self.ring.configure(config).await?;
        Ok(Response::new(ReloadResponse { config_version, needs_restart }))
    }

    async fn check_configuration(
        &self,
        request: Request<CheckConfigurationRequest>,
    ) -> Result<Response<CheckConfigurationResponse>, Status> {
        let text = request.into_inner().corosync_conf;
        let present = self.ring.snapshot().await?.up.map(|up| up.bound).unwrap_or_default();
        let source = self.source.clone();
        // Names are resolved, which may take a while.
        let checked = tokio::task::spawn_blocking(move || match source.check(&text) {
            Ok(config) => Transport::check(&config, &present),
            // Without this node there is no ring to run, but the file is valid.
            Err(ConfigError::NotListed { .. }) => Ok(()),
            Err(source) => Err(Error::Config { state: "nothing was changed", source }),
        });
        checked.await.map_err(|_| Error::Stopped)??;
        Ok(Response::new(CheckConfigurationResponse {}))
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
        self.ring.leave_ring().await?;
        Ok(Response::new(LeaveResponse {}))
    }
}
