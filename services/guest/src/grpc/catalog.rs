//! CatalogService.

use guestd_volumes::content::catalog;
use quorate_proto::guest::v1::{self as api, catalog_service_server::CatalogService};
use tonic::{Request, Response, Status};

use super::{ResponseStream, Service, stream_download};

#[quorate_service_macro::service]
impl CatalogService for Service {
    async fn list_catalog(
        &self,
        _: Request<api::ListCatalogRequest>,
    ) -> Result<Response<api::ListCatalogResponse>, Status> {
        Ok(Response::new(catalog::list(&self.guests.contents).await?))
    }

    async fn update_catalog(
        &self,
        _: Request<api::UpdateCatalogRequest>,
    ) -> Result<Response<api::UpdateCatalogResponse>, Status> {
        catalog::update(&self.guests.contents).await?;
        Ok(Response::new(api::UpdateCatalogResponse {}))
    }

    type DownloadImageStream = ResponseStream<api::DownloadImageResponse>;

    async fn download_image(
        &self,
        request: Request<api::DownloadImageRequest>,
    ) -> Result<Response<Self::DownloadImageStream>, Status> {
        let (contents, request) = (self.guests.contents.clone(), request.into_inner());
        Ok(stream_download(
            |download| api::DownloadImageResponse { download: Some(download), ..Default::default() },
            |report| async move {
                let cancelled = quorate_task::cancellation().cancelled_owned();
                catalog::download(&contents, request, &*report, cancelled).await
            },
        ))
    }
}
