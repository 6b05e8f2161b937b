//! `SyncReplicaService`: the calls between the two nodes of a synchronous job.

use std::sync::Arc;

use quorate_proto::guest::v1::{self as api, sync_replica_service_server::SyncReplicaService};
use quorate_types::Vmid;
use tonic::{Request, Response, Status, Streaming};

use super::{compare, driver::Driver, inspect, ops, replica, state_disks, volumes};
use crate::{
    error::Error,
    grpc::{ResponseStream, run_to_completion},
    registry::Guests,
    replication::peer,
};

/// The service.
pub(crate) struct Service(pub(crate) Arc<Guests>);

impl Service {
    /// The state, the calling node and the message.
    fn accept<T>(&self, request: Request<T>) -> Result<(Arc<Guests>, String, T), Error> {
        Ok((self.0.clone(), peer::caller(&request)?, request.into_inner()))
    }
}

async fn close(guests: &Guests, caller: &str, request: api::CloseReplicaRequest) -> Result<(), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    replica::record_for(guests, vmid, caller).await?;
    let driver = Driver::of(guests, vmid);
    let mut export = driver.export(guests).await;
    if replica::id_of(&export) == Some(request.export_id) {
        replica::end(guests, vmid, &mut export).await
    } else {
        Ok(())
    }
}

#[quorate_service_macro::service]
impl SyncReplicaService for Service {
    type HashReplicaStream = ResponseStream<api::HashReplicaResponse>;

    async fn prepare_replica(
        &self,
        request: Request<api::PrepareReplicaRequest>,
    ) -> Result<Response<api::PrepareReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { volumes::prepare(&guests, &caller, request).await }).await
    }

    async fn open_replica(
        &self,
        request: Request<api::OpenReplicaRequest>,
    ) -> Result<Response<api::OpenReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { replica::open(&guests, &caller, request).await }).await
    }

    async fn seal_replica(
        &self,
        request: Request<api::SealReplicaRequest>,
    ) -> Result<Response<api::SealReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        let seal = async move { replica::seal(&guests, &caller, request).await.map(|()| Default::default()) };
        run_to_completion(seal).await
    }

    async fn close_replica(
        &self,
        request: Request<api::CloseReplicaRequest>,
    ) -> Result<Response<api::CloseReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { close(&guests, &caller, request).await.map(|()| Default::default()) })
            .await
    }

    async fn inspect_replica(
        &self,
        request: Request<api::InspectReplicaRequest>,
    ) -> Result<Response<api::InspectReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { inspect::inspect(&guests, &caller, request).await }).await
    }

    async fn hash_replica(
        &self,
        request: Request<api::HashReplicaRequest>,
    ) -> Result<Response<Self::HashReplicaStream>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        let hashes = async move { Ok(compare::hash_replica(&guests, &caller, request).await?) };
        Ok(Response::new(Box::pin(futures_util::stream::once(hashes))))
    }

    async fn resize_replica(
        &self,
        request: Request<api::ResizeReplicaRequest>,
    ) -> Result<Response<api::ResizeReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { ops::resize(&guests, &caller, request).await }).await
    }

    async fn snapshot_replica(
        &self,
        request: Request<api::SnapshotReplicaRequest>,
    ) -> Result<Response<api::SnapshotReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { ops::snapshot(&guests, &caller, request).await }).await
    }

    async fn write_replica_state(
        &self,
        request: Request<Streaming<api::WriteReplicaStateRequest>>,
    ) -> Result<Response<api::WriteReplicaStateResponse>, Status> {
        let (guests, caller, stream) = self.accept(request)?;
        let write =
            async move { state_disks::receive(&guests, &caller, stream).await.map(|()| Default::default()) };
        run_to_completion(write).await
    }

    async fn remove_replica(
        &self,
        request: Request<api::RemoveReplicaRequest>,
    ) -> Result<Response<api::RemoveReplicaResponse>, Status> {
        let (guests, caller, request) = self.accept(request)?;
        run_to_completion(async move { volumes::remove(&guests, &caller, request).await }).await
    }
}
