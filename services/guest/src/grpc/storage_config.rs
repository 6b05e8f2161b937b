//! StorageConfigService.

use std::sync::Arc;

use quorate_proto::guest::v1::{self as api, storage_config_service_server::StorageConfigService};
use tonic::{Request, Response, Status};

use super::run_to_completion;
use crate::{access::Access, guests::Guests};

/// Serves the definitions and the status of storages.
pub(crate) struct Service {
    guests: Arc<Guests>,
}

impl Service {
    pub(crate) fn new(guests: Arc<Guests>) -> Self {
        Self { guests }
    }

    /// A definition names host paths, devices and mount options.
    fn for_root<T>(&self, request: Request<T>) -> Result<(Arc<Guests>, T), Status> {
        Access::of(&request).require_root("storage.cfg", "a web login cannot define storages")?;
        Ok((self.guests.clone(), request.into_inner()))
    }
}

#[tonic::async_trait]
impl StorageConfigService for Service {
    async fn get_storage_status(
        &self,
        request: Request<api::GetStorageStatusRequest>,
    ) -> Result<Response<api::GetStorageStatusResponse>, Status> {
        let nodes = self.guests.storage_status_by_node(request.into_inner().all_nodes).await?;
        Ok(Response::new(api::GetStorageStatusResponse { nodes }))
    }

    async fn get_storage_config(
        &self,
        _: Request<api::GetStorageConfigRequest>,
    ) -> Result<Response<api::GetStorageConfigResponse>, Status> {
        Ok(Response::new(self.guests.storage_definitions().await?))
    }

    async fn add_storage(
        &self,
        request: Request<api::AddStorageRequest>,
    ) -> Result<Response<api::AddStorageResponse>, Status> {
        let (guests, request) = self.for_root(request)?;
        run_to_completion(async move {
            Ok(api::AddStorageResponse {
                warnings: guests.add_storage(request.storage.unwrap_or_default()).await?,
            })
        })
        .await
    }

    async fn update_storage(
        &self,
        request: Request<api::UpdateStorageRequest>,
    ) -> Result<Response<api::UpdateStorageResponse>, Status> {
        let (guests, api::UpdateStorageRequest { name, entries, delete, digest }) = self.for_root(request)?;
        run_to_completion(async move {
            Ok(api::UpdateStorageResponse {
                warnings: guests.update_storage(&name, entries, delete, &digest).await?,
            })
        })
        .await
    }

    async fn remove_storage(
        &self,
        request: Request<api::RemoveStorageRequest>,
    ) -> Result<Response<api::RemoveStorageResponse>, Status> {
        let (guests, request) = self.for_root(request)?;
        run_to_completion(async move {
            Ok(api::RemoveStorageResponse { warnings: guests.remove_storage(&request.name).await? })
        })
        .await
    }
}
