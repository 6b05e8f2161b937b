//! The gRPC edge of `ClusterService`.
//!
//! Mutating calls run as detached tasks, so that a disconnecting caller cannot leave one half done.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use quorate_daemon::caller;
use quorate_pki::token::TokenId;
use quorate_proto::gateway::v1::{
    AdmitNodeRequest, AdmitNodeResponse, AdoptRingRequest, AdoptRingResponse, CheckNodeRequest,
    CheckNodeResponse, ConfirmNodeRequest, ConfirmNodeResponse, CreateClusterRequest, CreateClusterResponse,
    CreateTokenRequest, CreateTokenResponse, GetClusterRequest, GetClusterResponse, GetNodeRequest,
    GetNodeResponse, GetPeerFingerprintRequest, GetPeerFingerprintResponse, JoinClusterRequest,
    JoinClusterResponse, ListRemovedNodesRequest, ListRemovedNodesResponse, ListTokensRequest,
    ListTokensResponse, OverrideVotesRequest, OverrideVotesResponse, ProbeLinksRequest, ProbeLinksResponse,
    RemoveNodeRequest, RemoveNodeResponse, RevokeTokenRequest, RevokeTokenResponse, SeparateNodeRequest,
    SeparateNodeResponse, UpdateCertificatesRequest, UpdateCertificatesResponse, VerifyMembershipRequest,
    VerifyMembershipResponse, WithdrawNodeRequest, WithdrawNodeResponse,
    cluster_service_server::ClusterService,
};
use quorate_types::NodeName;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::{
    admit, adopt, create, expected_votes, join, link_probe, maintenance, membership_check, overview,
    progress::Progress, promote, remove, removed, separate, share_ssh_keys, tokens, withdraw,
};
use crate::{LocalNode, caller::Caller, error::Result};

/// Capacity of the join's progress channel: more than a join has steps, so that a slow reader never blocks it.
const STEPS: usize = 64;

/// The gRPC service.
pub struct Service {
    node: Arc<LocalNode>,
}

impl Service {
    /// The service of this node.
    #[must_use]
    pub fn new(node: Arc<LocalNode>) -> Self {
        Self { node }
    }

    async fn detach<T, F>(&self, work: impl FnOnce(Arc<LocalNode>) -> F) -> Result<Response<T>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Ok(Response::new(self.node.detach(quorate_task::inherit(work(self.node.clone()))).await?))
    }
}

fn node_of<T>(request: &Request<T>) -> Result<NodeName, Status> {
    match Caller::of(request) {
        Caller::Node(name) => Ok(name),
        _ => Err(Status::unauthenticated("this call requires a node certificate")),
    }
}

fn token_of<T>(request: &Request<T>) -> Result<TokenId, Status> {
    match Caller::of(request) {
        Caller::Token(id) => Ok(id),
        _ => Err(Status::unauthenticated("this call requires a join token")),
    }
}

#[quorate_service_macro::service]
impl ClusterService for Service {
    async fn create_cluster(
        &self,
        request: Request<CreateClusterRequest>,
    ) -> Result<Response<CreateClusterResponse>, Status> {
        let (user, request) = (caller::of(&request), request.into_inner());
        self.detach(async move |node| {
            let is_dry_run = request.validate_only;
            let mut created = create::create(&node, request).await?;
            if !is_dry_run {
                created.warnings.extend(share_ssh_keys(&node, &user).await);
            }
            Ok(created)
        })
        .await
    }

    type JoinClusterStream = BoxStream<'static, Result<JoinClusterResponse, Status>>;

    async fn join_cluster(
        &self,
        request: Request<JoinClusterRequest>,
    ) -> Result<Response<Self::JoinClusterStream>, Status> {
        let (to, steps) = mpsc::channel(STEPS);
        let (node, user, request) = (self.node.clone(), caller::of(&request), request.into_inner());
        let work = async move {
            let progress = Progress::new(to);
            let result = join::join(&node, &user, request, &progress).await;
            progress.end(result).await;
        };
        self.node.tasks.spawn(work.in_current_span());
        Ok(Response::new(ReceiverStream::new(steps).map_err(Status::from).boxed()))
    }

    async fn get_peer_fingerprint(
        &self,
        request: Request<GetPeerFingerprintRequest>,
    ) -> Result<Response<GetPeerFingerprintResponse>, Status> {
        let fingerprint = join::password::fingerprint(&self.node, &request.get_ref().address).await?;
        Ok(Response::new(GetPeerFingerprintResponse { fingerprint: fingerprint.to_string() }))
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let request = request.into_inner();
        self.detach(async move |node| tokens::create(&node, request).await).await
    }

    async fn list_tokens(
        &self,
        _request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        Ok(Response::new(tokens::list(&self.node).await?))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<RevokeTokenResponse>, Status> {
        tokens::revoke(&self.node, &Caller::of(&request), request.get_ref()).await?;
        Ok(Response::new(RevokeTokenResponse {}))
    }

    async fn admit_node(
        &self,
        request: Request<AdmitNodeRequest>,
    ) -> Result<Response<AdmitNodeResponse>, Status> {
        let presented = tokens::load(&self.node.store, token_of(&request)?).await?;
        let request = request.into_inner();
        self.detach(async move |node| admit::admit(&node, &presented, request).await).await
    }

    async fn check_node(
        &self,
        request: Request<CheckNodeRequest>,
    ) -> Result<Response<CheckNodeResponse>, Status> {
        let presented = tokens::load(&self.node.store, token_of(&request)?).await?;
        let admission = request.into_inner().admission.unwrap_or_default();
        Ok(Response::new(admit::would_admit(&self.node, &presented, &admission).await?))
    }

    async fn probe_links(
        &self,
        request: Request<ProbeLinksRequest>,
    ) -> Result<Response<ProbeLinksResponse>, Status> {
        Ok(Response::new(link_probe::answer(&self.node, request.get_ref()).await?))
    }

    async fn confirm_node(
        &self,
        request: Request<ConfirmNodeRequest>,
    ) -> Result<Response<ConfirmNodeResponse>, Status> {
        let caller = node_of(&request)?;
        let request = request.into_inner();
        self.detach(async move |node| {
            let config_version = promote::promote(&node, &caller, &request).await?;
            Ok(ConfirmNodeResponse { config_version })
        })
        .await
    }

    async fn withdraw_node(
        &self,
        request: Request<WithdrawNodeRequest>,
    ) -> Result<Response<WithdrawNodeResponse>, Status> {
        let caller = node_of(&request)?;
        let request = request.into_inner();
        self.detach(async move |node| {
            withdraw::withdraw(&node, &caller, &request).await?;
            Ok(WithdrawNodeResponse {})
        })
        .await
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let caller = Caller::of(&request).to_string();
        let request = request.into_inner();
        self.detach(async move |node| remove::remove(&node, &caller, &request).await).await
    }

    async fn separate_node(
        &self,
        request: Request<SeparateNodeRequest>,
    ) -> Result<Response<SeparateNodeResponse>, Status> {
        let request = request.into_inner();
        self.detach(async move |node| separate::separate(&node, &request).await).await
    }

    async fn adopt_ring(
        &self,
        request: Request<AdoptRingRequest>,
    ) -> Result<Response<AdoptRingResponse>, Status> {
        let (caller, user) = (Caller::of(&request).to_string(), caller::of(&request));
        self.detach(async move |node| {
            let mut adopted = adopt::adopt(&node, &caller).await?;
            adopted.warnings.extend(share_ssh_keys(&node, &user).await);
            Ok(adopted)
        })
        .await
    }

    async fn override_votes(
        &self,
        request: Request<OverrideVotesRequest>,
    ) -> Result<Response<OverrideVotesResponse>, Status> {
        let caller = Caller::of(&request).to_string();
        let request = request.into_inner();
        self.detach(async move |node| expected_votes::set(&node, &caller, &request).await).await
    }

    async fn update_certificates(
        &self,
        request: Request<UpdateCertificatesRequest>,
    ) -> Result<Response<UpdateCertificatesResponse>, Status> {
        let force = request.into_inner().force;
        self.detach(async move |node| maintenance::update(&node, force).await).await
    }

    async fn list_removed_nodes(
        &self,
        _request: Request<ListRemovedNodesRequest>,
    ) -> Result<Response<ListRemovedNodesResponse>, Status> {
        let nodes = removed::list(&self.node).await?;
        Ok(Response::new(ListRemovedNodesResponse { nodes }))
    }

    async fn get_cluster(
        &self,
        _request: Request<GetClusterRequest>,
    ) -> Result<Response<GetClusterResponse>, Status> {
        Ok(Response::new(overview::cluster(&self.node).await?))
    }

    async fn get_node(&self, _request: Request<GetNodeRequest>) -> Result<Response<GetNodeResponse>, Status> {
        Ok(Response::new(overview::node(&self.node).await))
    }

    async fn verify_membership(
        &self,
        _request: Request<VerifyMembershipRequest>,
    ) -> Result<Response<VerifyMembershipResponse>, Status> {
        Ok(Response::new(membership_check::verify(&self.node).await?))
    }
}
