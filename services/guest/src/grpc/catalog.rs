//! CatalogService.

use std::sync::Arc;

use guestd_volumes::{Contents, content::catalog};
use quorate_proto::guest::v1::{self as api, catalog_service_server::CatalogService};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::ResponseStream;

/// Progress reports that a slow reader may be behind; it misses further ones, but never the end.
const CHANNEL_CAPACITY: usize = 16;

/// Serves the catalog of templates and cloud images.
pub(crate) struct Service {
    pub(crate) contents: Arc<Contents>,
}

#[quorate_service_macro::service]
impl CatalogService for Service {
    async fn list_catalog(
        &self,
        _: Request<api::ListCatalogRequest>,
    ) -> Result<Response<api::ListCatalogResponse>, Status> {
        Ok(Response::new(catalog::list(&self.contents).await?))
    }

    async fn update_catalog(
        &self,
        _: Request<api::UpdateCatalogRequest>,
    ) -> Result<Response<api::UpdateCatalogResponse>, Status> {
        catalog::update(&self.contents).await?;
        Ok(Response::new(api::UpdateCatalogResponse {}))
    }

    type DownloadImageStream = ResponseStream<api::DownloadImageResponse>;

    async fn download_image(
        &self,
        request: Request<api::DownloadImageRequest>,
    ) -> Result<Response<Self::DownloadImageStream>, Status> {
        let (contents, request) = (self.contents.clone(), request.into_inner());
        let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
        let work = async move {
            let report = |done_bytes, total_bytes| {
                quorate_task::progress(done_bytes, total_bytes);
                let download =
                    Some(api::DownloadContentResponse { done_bytes, total_bytes, ..Default::default() });
                let _ = responses.try_send(Ok(api::DownloadImageResponse { download, ..Default::default() }));
            };
            let cancelled = quorate_task::cancellation().cancelled_owned();
            let ended = catalog::download(&contents, request, &report, cancelled).await;
            let _ = responses.send(ended.map_err(Status::from)).await;
        };
        tokio::spawn(quorate_task::inherit(work).in_current_span());
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}
