//! `HoldService`.

use quorate_proto::guest::v1::{self as api, hold_service_server::HoldService};
use tonic::{Request, Response, Status};

use super::{Service, run_to_completion};
use crate::boot::hold::{self, hold_guests};

#[quorate_service_macro::service]
impl HoldService for Service {
    async fn hold_guests(
        &self,
        request: Request<api::HoldGuestsRequest>,
    ) -> Result<Response<api::HoldGuestsResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            if !request.dry_run {
                hold_guests(&guests, request.refresh).await?;
            }
            hold::shutdown_inventory(&guests).await
        })
        .await
    }

    async fn shut_down_held_guests(
        &self,
        request: Request<api::ShutDownHeldGuestsRequest>,
    ) -> Result<Response<api::ShutDownHeldGuestsResponse>, Status> {
        let (guests, vmids) = (self.guests.clone(), request.into_inner().vmids);
        run_to_completion(async move {
            Ok(api::ShutDownHeldGuestsResponse { warnings: hold::shut_down_held(&guests, &vmids).await? })
        })
        .await
    }

    async fn release_guests(
        &self,
        _: Request<api::ReleaseGuestsRequest>,
    ) -> Result<Response<api::ReleaseGuestsResponse>, Status> {
        Ok(Response::new(api::ReleaseGuestsResponse { was_held: self.guests.hold.release().await? }))
    }
}
