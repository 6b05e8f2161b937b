//! `ReplicationJobService`: the calls behind `pvesr`.

use guestd_registry::{ResponseStream, run_to_completion, stream_task};
use quorate_proto::guest::v1::{self as api, replication_job_service_server::ReplicationJobService};
use tonic::{Request, Response, Status};

use super::{control, delete, edit, job_id, list, promote};
use crate::{Error, Service};

#[quorate_service_macro::service]
impl ReplicationJobService for Service {
    async fn list_replication_jobs(
        &self,
        request: Request<api::ListReplicationJobsRequest>,
    ) -> Result<Response<api::ListReplicationJobsResponse>, Status> {
        Ok(Response::new(list::list(&self.0, request.get_ref()).await?))
    }

    async fn set_replication_job(
        &self,
        request: Request<api::SetReplicationJobRequest>,
    ) -> Result<Response<api::SetReplicationJobResponse>, Status> {
        let (replication, request) = (self.0.clone(), request.into_inner());
        run_to_completion(async move { edit::set(&replication.registry, &request).await }).await
    }

    async fn delete_replication_job(
        &self,
        request: Request<api::DeleteReplicationJobRequest>,
    ) -> Result<Response<api::DeleteReplicationJobResponse>, Status> {
        let (replication, request) = (self.0.clone(), request.into_inner());
        run_to_completion(async move { delete::delete(&replication.registry, &request).await }).await
    }

    async fn run_replication_job(
        &self,
        request: Request<api::RunReplicationJobRequest>,
    ) -> Result<Response<api::RunReplicationJobResponse>, Status> {
        let api::RunReplicationJobRequest { vmid, number, wait } = request.into_inner();
        control::run_now(&self.0, job_id(vmid, number)?, wait).await?;
        Ok(Response::new(api::RunReplicationJobResponse {}))
    }

    async fn get_replication_log(
        &self,
        request: Request<api::GetReplicationLogRequest>,
    ) -> Result<Response<api::GetReplicationLogResponse>, Status> {
        let api::GetReplicationLogRequest { vmid, number } = request.into_inner();
        let lines = control::log(&self.0, job_id(vmid, number)?).await?;
        Ok(Response::new(api::GetReplicationLogResponse { lines }))
    }

    type VerifyReplicaStream = ResponseStream<api::VerifyReplicaResponse>;

    async fn verify_replica(
        &self,
        request: Request<api::VerifyReplicaRequest>,
    ) -> Result<Response<Self::VerifyReplicaStream>, Status> {
        let api::VerifyReplicaRequest { vmid, number } = request.into_inner();
        let (replication, id) = (self.0.clone(), job_id(vmid, number)?);
        let event = |event| api::VerifyReplicaResponse { event: Some(event), compared_bytes: 0 };
        Ok(stream_task(event, move |progress| {
            Box::pin(async move {
                let compared_bytes = control::verify(&replication, id, progress).await?;
                Ok::<_, Error>(api::VerifyReplicaResponse { event: None, compared_bytes })
            })
        }))
    }

    async fn promote_replica(
        &self,
        request: Request<api::PromoteReplicaRequest>,
    ) -> Result<Response<api::PromoteReplicaResponse>, Status> {
        let (replication, request) = (self.0.clone(), request.into_inner());
        run_to_completion(async move { promote::promote(&replication, request).await }).await
    }
}
