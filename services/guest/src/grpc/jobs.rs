//! BackupJobService.

use quorate_formats::jobs::Kind;
use quorate_proto::guest::v1::{self as api, backup_job_service_server::BackupJobService};
use tonic::{Request, Response, Status};

use super::{ResponseStream, Service, run_to_completion, stream_task};
use crate::{
    checks::access::Access,
    jobs::{self, one_time},
};

#[quorate_service_macro::service]
impl BackupJobService for Service {
    async fn list_backup_jobs(
        &self,
        _: Request<api::ListBackupJobsRequest>,
    ) -> Result<Response<api::ListBackupJobsResponse>, Status> {
        Ok(Response::new(jobs::list::backup_jobs(&self.guests).await?))
    }

    async fn set_backup_job(
        &self,
        request: Request<api::SetBackupJobRequest>,
    ) -> Result<Response<api::SetBackupJobResponse>, Status> {
        let (guests, access, request) = (self.guests.clone(), Access::of(&request), request.into_inner());
        run_to_completion(async move { jobs::edit::set_job(&guests, Kind::Backup, request, access).await })
            .await
    }

    async fn delete_backup_job(
        &self,
        request: Request<api::DeleteBackupJobRequest>,
    ) -> Result<Response<api::DeleteBackupJobResponse>, Status> {
        let (guests, id) = (self.guests.clone(), request.into_inner().id);
        run_to_completion(async move {
            jobs::edit::delete_job(&guests, Kind::Backup, &id).await.map(|()| api::DeleteBackupJobResponse {})
        })
        .await
    }

    async fn set_snapshot_job(
        &self,
        request: Request<api::SetSnapshotJobRequest>,
    ) -> Result<Response<api::SetSnapshotJobResponse>, Status> {
        let (guests, access) = (self.guests.clone(), Access::of(&request));
        let api::SetSnapshotJobRequest { id, entries, add, digest } = request.into_inner();
        let request = api::SetBackupJobRequest { id, entries, add, digest };
        run_to_completion(async move {
            jobs::edit::set_job(&guests, Kind::Snapshot, request, access).await.map(|_| Default::default())
        })
        .await
    }

    async fn delete_snapshot_job(
        &self,
        request: Request<api::DeleteSnapshotJobRequest>,
    ) -> Result<Response<api::DeleteSnapshotJobResponse>, Status> {
        let (guests, id) = (self.guests.clone(), request.into_inner().id);
        run_to_completion(async move {
            jobs::edit::delete_job(&guests, Kind::Snapshot, &id).await.map(|()| Default::default())
        })
        .await
    }

    async fn queue_snapshot_job(
        &self,
        request: Request<api::QueueSnapshotJobRequest>,
    ) -> Result<Response<api::QueueSnapshotJobResponse>, Status> {
        let (guests, id) = (self.guests.clone(), request.into_inner().id);
        run_to_completion(
            async move { jobs::snapshot::queue(&guests, &id).await.map(|()| Default::default()) },
        )
        .await
    }

    type RunBackupJobStream = ResponseStream<api::RunBackupJobResponse>;

    async fn run_backup_job(
        &self,
        request: Request<api::RunBackupJobRequest>,
    ) -> Result<Response<Self::RunBackupJobStream>, Status> {
        let (guests, access, request) = (self.guests.clone(), Access::of(&request), request.into_inner());
        request.options.iter().try_for_each(|options| access.check_backup(options))?;
        let event = |event| api::RunBackupJobResponse { event: Some(event), archives: Vec::new() };
        Ok(stream_task(event, move |progress| async move {
            let archives = one_time::run(&guests, request, access, progress).await?;
            Ok(api::RunBackupJobResponse { event: None, archives })
        }))
    }
}
