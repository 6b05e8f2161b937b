//! The gRPC services. They validate and convert requests, and make no decisions.

pub(crate) mod archive;
pub(crate) mod backup;
pub(crate) mod catalog;
pub(crate) mod console;
pub(crate) mod container;
pub(crate) mod content;
pub(crate) mod guest;
pub(crate) mod hold;
pub(crate) mod jobs;
pub(crate) mod long_methods;
pub(crate) mod migration;
mod qmp_stream;
pub(crate) mod storage;
pub(crate) mod storage_config;
pub(crate) mod storage_status;

use futures_util::future::BoxFuture;
use guestd_registry::{ResponseStream, rpc, task::ProgressSink};
use quorate_proto::guest::v1::TaskEvent;
use tonic::{Response, Status};

use crate::error::Error;

/// [`rpc::run_to_completion`] with guestd's error type, which an `async` block with `?` could not infer.
async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<Response<T>, Status> {
    rpc::run_to_completion(work).await
}

/// The same for [`rpc::stream_task`].
fn stream_task<T: Send + 'static>(
    event: impl Fn(TaskEvent) -> T + Send + Sync + 'static,
    work: impl FnOnce(ProgressSink) -> BoxFuture<'static, Result<T, Error>>,
) -> Response<ResponseStream<T>> {
    rpc::stream_task(event, work)
}
