//! Lets a client that is still sending its body read an early response.
//!
//! Dropping an unfinished body resets the connection or the HTTP/2 stream, and many clients then report only that.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tonic::{Status, body::Body};

/// The most bytes of a dropped body that are read and discarded.
const DISCARD_MAX: usize = 1 << 20;
/// How long a dropped body is kept at most.
const LINGER: Duration = Duration::from_secs(2);

struct Lingering {
    body: Body,
    /// False while the client waits for `100 Continue`, which the first read sends.
    is_sending: bool,
    has_ended: Arc<AtomicBool>,
}

/// The body, and a flag that is set once it has been read to its end.
pub(super) fn wrap(body: Body, expects_continue: bool) -> (Body, Arc<AtomicBool>) {
    let has_ended = Arc::new(AtomicBool::new(body.is_end_stream()));
    (Body::new(Lingering { body, is_sending: !expects_continue, has_ended: has_ended.clone() }), has_ended)
}

impl http_body::Body for Lingering {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.is_sending = true;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) || self.body.is_end_stream() {
            self.has_ended.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        if self.is_sending
            && !self.has_ended.load(Ordering::Relaxed)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let body = std::mem::take(&mut self.body);
            runtime.spawn(async { tokio::time::timeout(LINGER, discard(body)).await });
        }
    }
}

async fn discard(mut body: Body) {
    let mut length = 0;
    while length <= DISCARD_MAX {
        let Some(Ok(frame)) = body.frame().await else { return };
        length += frame.data_ref().map_or(0, Bytes::len);
    }
    // Flow control now stops the client, which has time to read the response.
    std::future::pending().await
}
