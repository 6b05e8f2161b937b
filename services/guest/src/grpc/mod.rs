//! The gRPC services. They validate and convert requests, and make no decisions.

mod archive;
mod backup;
mod catalog;
mod console;
mod container;
mod content;
mod follow_stream;
mod guest;
mod hold;
mod jobs;
pub(crate) mod long_methods;
mod migration;
mod qmp_stream;
mod storage;
mod storage_config;
pub(crate) mod storage_status;

use std::sync::Arc;

use guestd_registry::{ResponseStream, rpc, task::ProgressSink};
use quorate_proto::guest::v1::{DownloadContentResponse, TaskEvent};
use quorate_types::Vmid;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

/// Implements each of the services.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) guests: Arc<Guests>,
    /// Ends the streams that have no end of their own.
    pub(crate) shutdown: CancellationToken,
}

fn vmid(number: u32) -> Result<Vmid, Status> {
    Ok(Vmid::try_from(number).map_err(Error::from)?)
}

/// The VMID of a filter, in which 0 stands for all guests.
fn optional_vmid(number: u32) -> Result<Option<Vmid>, Status> {
    (number != 0).then(|| vmid(number)).transpose()
}

/// [`rpc::run_to_completion`] with guestd's error type, which an `async` block with `?` could not infer.
async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<Response<T>, Status> {
    rpc::run_to_completion(work).await
}

/// The same for [`rpc::stream_task`].
fn stream_task<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
    event: impl Fn(TaskEvent) -> T + Send + Sync + 'static,
    work: impl FnOnce(ProgressSink) -> F,
) -> Response<ResponseStream<T>> {
    rpc::stream_task(event, |progress| Box::pin(work(progress)))
}

/// Streams the progress and then the result of a download, which reports its done and its total bytes.
fn stream_download<T: Send + 'static, F: Future<Output = Result<T, VolumeError>> + Send + 'static>(
    response: fn(DownloadContentResponse) -> T,
    work: impl FnOnce(Box<dyn Fn(u64, u64) + Send + Sync>) -> F,
) -> Response<ResponseStream<T>> {
    rpc::stream_responses(|send| {
        Box::pin(work(Box::new(move |done_bytes, total_bytes| {
            quorate_task::progress(done_bytes, total_bytes);
            send(response(DownloadContentResponse { done_bytes, total_bytes, ..Default::default() }));
        })))
    })
}
