//! ContentService.

use std::sync::Arc;

use quorate_daemon::page::page;
use quorate_proto::guest::v1::{self as api, content_service_server::ContentService};
use quorate_types::Vmid;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::{ResponseStream, run_to_completion};
use crate::{
    access::Access,
    content::{download::download, query::query, sort_key, upload::upload},
    error::Error,
    guests::Guests,
};

/// Progress reports that a slow reader may be behind; it misses further ones, but never the end.
const CHANNEL_CAPACITY: usize = 16;

/// Serves the content of storages.
pub(crate) struct Service {
    guests: Arc<Guests>,
}

impl Service {
    pub(crate) fn new(guests: Arc<Guests>) -> Self {
        Self { guests }
    }
}

#[tonic::async_trait]
impl ContentService for Service {
    async fn list_content(
        &self,
        request: Request<api::ListContentRequest>,
    ) -> Result<Response<api::ListContentResponse>, Status> {
        let api::ListContentRequest { storage, content, vmid, page_size, page_token } = request.into_inner();
        let vmid = (vmid != 0).then(|| Vmid::try_from(vmid)).transpose().map_err(Error::from)?;
        let contents = self.guests.list_content(&storage, &content, vmid).await?;
        let (contents, next_page_token) = page(contents, page_size, &page_token, sort_key)?;
        Ok(Response::new(api::ListContentResponse { contents, next_page_token }))
    }

    async fn get_content(
        &self,
        request: Request<api::GetContentRequest>,
    ) -> Result<Response<api::GetContentResponse>, Status> {
        let content = self.guests.content(&request.into_inner().volume_id).await?;
        Ok(Response::new(api::GetContentResponse { content: Some(content) }))
    }

    async fn upload_content(
        &self,
        request: Request<Streaming<api::UploadContentRequest>>,
    ) -> Result<Response<api::UploadContentResponse>, Status> {
        let (guests, access, messages) = (self.guests.clone(), Access::of(&request), request.into_inner());
        run_to_completion(async move { upload(&guests, messages, access).await }).await
    }

    type DownloadContentStream = ResponseStream<api::DownloadContentResponse>;

    async fn download_content(
        &self,
        request: Request<api::DownloadContentRequest>,
    ) -> Result<Response<Self::DownloadContentStream>, Status> {
        // The node reaches networks that the caller may not, so the gateway requires Sys.AccessNetwork.
        let (guests, access, request) = (self.guests.clone(), Access::of(&request), request.into_inner());
        let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
        let work = async move {
            let report = |done_bytes, total_bytes| {
                quorate_task::progress(done_bytes, total_bytes);
                let _ = responses.try_send(Ok(api::DownloadContentResponse {
                    done_bytes,
                    total_bytes,
                    ..Default::default()
                }));
            };
            let ended =
                download(&guests, request, access, &report, quorate_task::cancellation().cancelled_owned())
                    .await;
            let _ = responses.send(ended.map_err(Status::from)).await;
        };
        tokio::spawn(quorate_task::inherit(work).in_current_span());
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn query_url(
        &self,
        request: Request<api::QueryUrlRequest>,
    ) -> Result<Response<api::QueryUrlResponse>, Status> {
        Ok(Response::new(query(&self.guests, request.get_ref()).await?))
    }

    async fn delete_content(
        &self,
        request: Request<api::DeleteContentRequest>,
    ) -> Result<Response<api::DeleteContentResponse>, Status> {
        let access = Access::of(&request);
        if request.get_ref().force {
            access.require_root("force", "a web login cannot delete what a guest refers to")?;
        }
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            guests.delete_content(&request.volume_id, request.force, access).await?;
            Ok(api::DeleteContentResponse {})
        })
        .await
    }
}
