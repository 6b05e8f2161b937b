//! BackupJobService.

use std::sync::Arc;

use quorate_proto::guest::v1::{self as api, backup_job_service_server::BackupJobService};
use tonic::{Request, Response, Status};

use crate::guests::Guests;

/// Serves the backup jobs.
pub(crate) struct Service {
    guests: Arc<Guests>,
}

impl Service {
    pub(crate) fn new(guests: Arc<Guests>) -> Self {
        Self { guests }
    }
}

#[tonic::async_trait]
impl BackupJobService for Service {
    async fn list_backup_jobs(
        &self,
        _: Request<api::ListBackupJobsRequest>,
    ) -> Result<Response<api::ListBackupJobsResponse>, Status> {
        Ok(Response::new(self.guests.backup_jobs().await?))
    }
}
