//! Ends a call in both directions when its credentials are revoked or its request turns out to be unreadable.
//!
//! Credentials are checked again by a task of their own, so a client cannot postpone the check by not reading.

use std::{
    error::Error,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use tokio_util::{
    sync::{CancellationToken, WaitForCancellationFutureOwned},
    task::AbortOnDropHandle,
};
use tonic::{Code, Status};

use super::{connections::RunningCall, framing::MessageBoundary};

/// The longest time between two checks of an open call's credentials.
pub const RECHECK: Duration = Duration::from_secs(5);

/// The signal that ends one call. Cheap to clone.
#[derive(Clone, Default)]
pub struct Abort {
    signal: CancellationToken,
    status: Arc<OnceLock<Status>>,
}

/// Watches the credentials of a call until all its clones are dropped.
#[derive(Clone)]
pub struct Watchdog {
    _task: Arc<AbortOnDropHandle<()>>,
}

impl Abort {
    fn trigger(&self, status: Status) {
        // The first cause wins.
        let _ = self.status.set(status);
        self.signal.cancel();
    }

    /// The status with which the call was aborted, if it was.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        self.status.get().cloned()
    }

    /// Aborts the call when `revoked` returns.
    #[must_use]
    pub fn watch(&self, revoked: impl Future<Output = Status> + Send + 'static) -> Watchdog {
        let abort = self.clone();
        let task = tokio::spawn(async move { abort.trigger(revoked.await) });
        Watchdog { _task: Arc::new(AbortOnDropHandle::new(task)) }
    }

    /// Waits for the response headers.
    ///
    /// # Errors
    /// The status of the abort. It replaces the response, which could only report a broken stream.
    pub async fn or<T>(&self, response: impl Future<Output = T>) -> Result<T, Status> {
        let response = self.signal.run_until_cancelled(response).await;
        match self.status() {
            Some(status) => Err(status),
            None => Ok(response.expect("the status is set before the signal")),
        }
    }

    /// A request body that fails on abort, so that the daemon never takes a cut-off request for a complete one.
    pub fn request(&self, body: Body, watchdog: Option<Watchdog>) -> Body {
        self.wrap(body, None, watchdog, None)
    }

    /// A response body that ends with the status of the abort. It holds `running` until it is dropped.
    pub fn response(&self, body: Body, watchdog: Option<Watchdog>, running: Option<RunningCall>) -> Body {
        self.wrap(body, Some(MessageBoundary::default()), watchdog, running)
    }

    fn wrap(
        &self,
        body: Body,
        response: Option<MessageBoundary>,
        watchdog: Option<Watchdog>,
        running: Option<RunningCall>,
    ) -> Body {
        let (abort, aborted) = (self.clone(), Box::pin(self.signal.clone().cancelled_owned()));
        Body::new(AbortableBody { inner: Some(body), abort, aborted, response, watchdog, _running: running })
    }
}

struct AbortableBody {
    /// `None` after the end.
    inner: Option<Body>,
    abort: Abort,
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// `None` for a request.
    response: Option<MessageBoundary>,
    watchdog: Option<Watchdog>,
    _running: Option<RunningCall>,
}

impl AbortableBody {
    fn finish(&mut self) {
        (self.inner, self.watchdog) = (None, None);
    }

    /// Trailers between two response messages; a stream error anywhere else, since gRPC-Web sends trailers as body bytes.
    fn last_frame(&self, status: Status) -> Result<Frame<Bytes>, axum::Error> {
        let mut trailers = HeaderMap::new();
        let at_boundary = self.response.as_ref().is_some_and(MessageBoundary::is_reached);
        if at_boundary && status.add_header(&mut trailers).is_ok() {
            return Ok(Frame::trailers(trailers));
        }
        Err(axum::Error::new(status))
    }
}

/// The status for a request that the gRPC-Web decoder rejected. Other errors mean that the client is gone.
fn malformed(error: &axum::Error) -> Option<Status> {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let status = causes.find_map(|cause| cause.downcast_ref::<Status>())?;
    let message = format!("cannot read the request: {}", status.message());
    (status.code() == Code::Internal).then(|| Status::invalid_argument(message))
}

impl http_body::Body for AbortableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        if this.aborted.as_mut().poll(cx).is_ready() {
            this.finish();
            return Poll::Ready(this.abort.status().map(|status| this.last_frame(status)));
        }
        let polled = ready!(Pin::new(inner).poll_frame(cx));
        match (&polled, &mut this.response) {
            (Some(Ok(frame)), boundary) if frame.is_data() => {
                if let (Some(boundary), Some(data)) = (boundary, frame.data_ref()) {
                    boundary.advance(data);
                }
            }
            (Some(Err(error)), None) => {
                if let Some(status) = malformed(error) {
                    this.abort.trigger(status);
                }
                this.finish();
            }
            _ => this.finish(),
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};
    use http_body_util::BodyExt as _;

    use super::*;

    /// A body that sends these bytes and then stays open.
    fn open(bytes: &'static [u8]) -> Body {
        Body::from_stream(stream::iter([Ok::<_, Status>(bytes)]).chain(stream::pending()))
    }

    #[tokio::test]
    async fn an_abort_fails_the_request_and_ends_the_response_with_its_status() {
        let abort = Abort::default();
        let mut request = abort.request(open(&[0; 5]), None);
        let mut whole = abort.response(open(&[0, 0, 0, 0, 1, 7]), None, None);
        let mut partial = abort.response(open(&[0, 0, 0, 0, 2, 7]), None, None);
        for body in [&mut request, &mut whole, &mut partial] {
            assert!(body.frame().await.unwrap().unwrap().is_data());
        }

        let _watchdog = abort.watch(async { Status::permission_denied("revoked") });

        assert!(request.frame().await.unwrap().is_err());
        assert!(partial.frame().await.unwrap().is_err());
        let trailers = whole.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "revoked");
        assert!(whole.frame().await.is_none());
    }
}
