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
pub(crate) mod replication;
pub(crate) mod storage;
pub(crate) mod storage_config;
pub(crate) mod storage_status;

use std::pin::Pin;

use tokio_stream::Stream;
use tonic::{Response, Status};
use tracing::Instrument as _;

use crate::error::Error;

/// A stream of answers.
pub(crate) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Finishes what was begun also when the caller goes away: a half-started guest would be nobody's.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let done = tokio::spawn(quorate_task::inherit(work).in_current_span()).await;
    let done = done.map_err(|error| Status::internal(format!("request handler failed: {error}")))?;
    Ok(Response::new(done?))
}
