//! `PullService`. A pull or an undo goes on if its caller goes away.

use std::sync::Arc;

use guestd_registry::{ResponseStream, rpc::stream_responses};
use quorate_proto::guest::v1::{self as api, pull_service_server::PullService};
use tonic::{Request, Response, Status};

use crate::{Pulls, check, requests::Events};

/// Serves `PullService`.
#[derive(Clone)]
pub struct Service(pub Arc<Pulls>);

#[quorate_service_macro::service]
impl PullService for Service {
    type PullGuestsStream = ResponseStream<api::PullGuestsResponse>;

    async fn pull_guests(
        &self,
        request: Request<api::PullGuestsRequest>,
    ) -> Result<Response<Self::PullGuestsStream>, Status> {
        let pulls = self.0.clone();
        Ok(stream_responses::<_, Status>(|send| {
            let events: Events = Arc::new(move |vmid, event| {
                send(api::PullGuestsResponse { vmid: vmid.get(), event: Some(event), guests: Vec::new() });
            });
            Box::pin(async move {
                let guests = pulls.pull(request.into_inner(), events).await?;
                Ok(api::PullGuestsResponse { guests, ..Default::default() })
            })
        }))
    }

    type UndoPullStream = ResponseStream<api::UndoPullResponse>;

    async fn undo_pull(
        &self,
        request: Request<api::UndoPullRequest>,
    ) -> Result<Response<Self::UndoPullStream>, Status> {
        let pulls = self.0.clone();
        Ok(stream_responses::<_, Status>(|send| {
            let events: Events = Arc::new(move |vmid, event| {
                send(api::UndoPullResponse { vmid: vmid.get(), event: Some(event), guests: Vec::new() });
            });
            Box::pin(async move {
                let guests = pulls.undo(request.into_inner(), events).await?;
                Ok(api::UndoPullResponse { guests, ..Default::default() })
            })
        }))
    }

    type CheckPullStream = ResponseStream<api::CheckPullResponse>;

    async fn check_pull(
        &self,
        request: Request<api::CheckPullRequest>,
    ) -> Result<Response<Self::CheckPullStream>, Status> {
        Ok(Response::new(check::run(&self.0.registry, request.into_inner()).await?))
    }

    type ReadPullConfigStream = ResponseStream<api::ReadPullConfigResponse>;

    async fn read_pull_config(
        &self,
        request: Request<api::ReadPullConfigRequest>,
    ) -> Result<Response<Self::ReadPullConfigStream>, Status> {
        Ok(Response::new(check::config(request.into_inner()).await?))
    }
}
