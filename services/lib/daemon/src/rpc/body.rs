//! A response body that ends its call when the status arrives in the trailers.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use tonic::{Code, Status, body::Body};

use super::{call::Call, oversize::shorten_status};

/// A body that forwards all frames and detects the end of the call.
///
/// A stream can fail after its response headers were sent, so the final status is in the
/// trailers. If the body is dropped before they arrive, the call counts as cancelled.
pub struct CallBody {
    inner: Body,
    call: Call,
}

/// Watches the response of a call until its status is known.
pub(super) fn watch(mut call: Call, response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    shorten_status(&mut parts.headers);
    if call.finish_from(&parts.headers) {
        return Response::from_parts(parts, body);
    }
    if body.is_end_stream() {
        call.finish(Code::Unknown, "the response carries no status");
        return Response::from_parts(parts, body);
    }
    Response::from_parts(parts, Body::new(CallBody { inner: body, call }))
}

impl http_body::Body for CallBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        let this = &mut *self;
        // Entering a span costs more than handling a typical stream message.
        let entered = crate::trace_context::is_traced().then(|| this.call.span().enter());
        let mut polled = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        drop(entered);
        if let Some(Ok(frame)) = &mut polled
            && let Some(trailers) = frame.trailers_mut()
        {
            shorten_status(trailers);
        }
        match &polled {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref()
                    && !this.call.finish_from(trailers)
                {
                    this.call.finish(Code::Unknown, "the trailers carry no status");
                }
            }
            Some(Err(status)) => this.call.finish(status.code(), status.message()),
            None => this.call.finish(Code::Unknown, "the stream ended without a status"),
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
