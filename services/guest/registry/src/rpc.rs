//! What the gRPC services of guestd and its crates share.

use std::{pin::Pin, sync::Arc};

use futures_util::future::BoxFuture;
use quorate_proto::guest::v1::{GuestType, TaskEvent};
use quorate_types::GuestKind;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Response, Status};
use tracing::Instrument as _;

use crate::task::ProgressSink;

/// How many events a slow reader may be behind. It misses further ones, but never the result.
pub const CHANNEL_CAPACITY: usize = 256;

/// A stream of answers.
pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A kind of guest, for the API.
pub fn guest_type(kind: GuestKind) -> GuestType {
    if kind == GuestKind::Vm { GuestType::VirtualMachine } else { GuestType::Container }
}

/// A time in Unix seconds, for the API.
pub fn timestamp(seconds: impl TryInto<i64>) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: seconds.try_into().unwrap_or(i64::MAX), nanos: 0 }
}

/// Finishes the work even if the caller goes away, because nothing would clean up a guest that is half started.
pub async fn run_to_completion<T: Send + 'static, E: Into<Status> + Send + 'static>(
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let done = tokio::spawn(quorate_task::inherit(work).in_current_span()).await;
    let done = done.map_err(|error| Status::internal(format!("request handler failed: {error}")))?;
    Ok(Response::new(done.map_err(Into::into)?))
}

/// Does the work even if the caller goes away, and streams its events and then its result.
pub fn stream_task<T: Send + 'static, E: Into<Status> + 'static>(
    event: impl Fn(TaskEvent) -> T + Send + Sync + 'static,
    work: impl FnOnce(ProgressSink) -> BoxFuture<'static, Result<T, E>>,
) -> Response<ResponseStream<T>> {
    stream_responses(|send| work(ProgressSink::new(move |update| send(event(update)))))
}

/// Like [`stream_task`], for work that builds its own responses.
pub fn stream_responses<T: Send + 'static, E: Into<Status> + 'static>(
    work: impl FnOnce(Arc<dyn Fn(T) + Send + Sync>) -> BoxFuture<'static, Result<T, E>>,
) -> Response<ResponseStream<T>> {
    let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
    let progress = responses.clone();
    // Nobody may be listening.
    let work = work(Arc::new(move |response| drop(progress.try_send(Ok(response)))));
    let whole = async move {
        let ended: Result<T, Status> = work.await.map_err(Into::into);
        if let Err(status) = &ended {
            tracing::warn!(reason = status.message(), "task failed");
        }
        let _ = responses.send(ended).await;
    };
    tokio::spawn(quorate_task::inherit(whole).in_current_span());
    Response::new(Box::pin(ReceiverStream::new(stream)))
}
