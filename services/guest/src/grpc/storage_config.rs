//! StorageConfigService.

use quorate_formats::{settings::excerpt, storage::SESSION_KEYS};
use quorate_proto::guest::v1::{self as api, storage_config_service_server::StorageConfigService};
use tonic::{Request, Response, Status};

use super::{Service, run_to_completion, storage_status::storage_status_by_node};
use crate::{checks::access::Access, error::Error};

/// Rejects a web login's change of a setting that is not on the allow-list.
fn check_update(access: Access, request: &api::UpdateStorageRequest) -> Result<(), Error> {
    let mut keys = request.entries.iter().map(|entry| &entry.key).chain(&request.delete);
    match keys.find(|key| !SESSION_KEYS.contains(&key.as_str())) {
        Some(key) => {
            access.require_root(&excerpt(key), "a web login cannot change this setting of a storage")
        }
        None => Ok(()),
    }
}

#[quorate_service_macro::service]
impl StorageConfigService for Service {
    async fn get_storage_status(
        &self,
        request: Request<api::GetStorageStatusRequest>,
    ) -> Result<Response<api::GetStorageStatusResponse>, Status> {
        let nodes = storage_status_by_node(&self.guests, request.into_inner().all_nodes).await?;
        Ok(Response::new(api::GetStorageStatusResponse { nodes }))
    }

    async fn get_storage_config(
        &self,
        _: Request<api::GetStorageConfigRequest>,
    ) -> Result<Response<api::GetStorageConfigResponse>, Status> {
        Ok(Response::new(self.guests.storages.storage_definitions().await?))
    }

    async fn add_storage(
        &self,
        request: Request<api::AddStorageRequest>,
    ) -> Result<Response<api::AddStorageResponse>, Status> {
        // A definition names host paths, devices and mount options.
        Access::of(&request).require_root("storage.cfg", "a web login cannot define storages")?;
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            Ok(api::AddStorageResponse {
                warnings: guests.storages.add_storage(request.storage.unwrap_or_default()).await?,
            })
        })
        .await
    }

    async fn update_storage(
        &self,
        request: Request<api::UpdateStorageRequest>,
    ) -> Result<Response<api::UpdateStorageResponse>, Status> {
        check_update(Access::of(&request), request.get_ref())?;
        let guests = self.guests.clone();
        let api::UpdateStorageRequest { name, entries, delete, digest } = request.into_inner();
        run_to_completion(async move {
            Ok(api::UpdateStorageResponse {
                warnings: guests.storages.update_storage(&name, entries, delete, &digest).await?,
            })
        })
        .await
    }

    async fn remove_storage(
        &self,
        request: Request<api::RemoveStorageRequest>,
    ) -> Result<Response<api::RemoveStorageResponse>, Status> {
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            Ok(api::RemoveStorageResponse { warnings: guests.storages.remove_storage(&request.name).await? })
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::RegistryError;

    #[test]
    fn a_web_login_sets_and_deletes_only_listed_settings() {
        let request = |set: &str, delete: &str| api::UpdateStorageRequest {
            entries: vec![api::ConfigEntry { key: set.to_owned(), value: "1".to_owned() }],
            delete: vec![delete.to_owned()],
            ..Default::default()
        };
        assert!(check_update(Access::Session, &request("content", "prune-backups")).is_ok());
        for key in ["path", "shared", "nodes", "options", "password", "is_mountpoint", "Content", "content "]
        {
            for request in [request(key, "comment"), request("comment", key)] {
                assert!(
                    matches!(
                        check_update(Access::Session, &request),
                        Err(Error::Registry(RegistryError::OperatorOnly(_)))
                    ),
                    "{key}"
                );
                assert!(check_update(Access::Full, &request).is_ok());
            }
        }
    }
}
