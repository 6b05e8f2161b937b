//! Collects a body into one buffer, and replays it.

use std::{
    future::poll_fn,
    mem::take,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame};
use tonic::{Status, body::Body};

/// The collected part of a body, and its remainder. As a body, it is equivalent to the original.
pub(super) struct Collected {
    pub(super) data: Bytes,
    pub(super) trailers: HeaderMap,
    /// `None` if the body is complete.
    pub(super) remainder: Option<Body>,
}

impl Collected {
    /// Reads `body` until it ends or exceeds `limit` bytes.
    pub(super) async fn read(mut body: Body, limit: usize) -> Result<Self, Status> {
        let (mut chunks, mut length, mut trailers) = (Vec::<Bytes>::new(), 0, HeaderMap::new());
        while length <= limit {
            let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await else { break };
            match frame?.into_data() {
                Ok(chunk) if chunk.is_empty() => {}
                Ok(chunk) => {
                    length += chunk.len();
                    chunks.push(chunk);
                }
                Err(last) => {
                    trailers = last.into_trailers().unwrap_or_default();
                    break;
                }
            }
        }
        let data = if chunks.len() == 1 { chunks.remove(0) } else { Bytes::from(chunks.concat()) };
        Ok(Self { data, trailers, remainder: (length > limit).then_some(body) })
    }
}

pub(super) fn complete(data: Bytes, trailers: HeaderMap) -> Body {
    Body::new(Collected { data, trailers, remainder: None })
}

impl http_body::Body for Collected {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { data, trailers, remainder } = self.get_mut();
        match remainder {
            _ if !data.is_empty() => Poll::Ready(Some(Ok(Frame::data(take(data))))),
            Some(body) => Pin::new(body).poll_frame(context),
            None if trailers.is_empty() => Poll::Ready(None),
            None => Poll::Ready(Some(Ok(Frame::trailers(take(trailers))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.trailers.is_empty() && self.remainder.is_none()
    }
}
