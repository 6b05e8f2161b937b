//! The client: one connection for all calls, opened by the first call and again after a failure.
//!
//! The transport is chosen before a request is sent, and a request is never sent twice.

use std::{
    collections::HashMap,
    future::poll_fn,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
};

use bytes::Bytes;
use http::{Method, Request, Response};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};
use tonic::{Status, TimeoutExpired, body::Body};

use super::{
    body::{Collected, complete},
    frame::{Frame, Framed, Message},
    probe::Probe,
};
use crate::{
    client::Http2,
    local_stream::LocalStream,
    rpc::names,
    tasks::BoxError,
    timeout::{of_headers, within},
};

/// Largest request body that is sent as a frame, in bytes.
pub(super) const REQUEST_MAX: usize = 64 * 1024;

/// The calls that a client handles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Calls {
    /// Every unary call. It waits for a hung server until its deadline.
    All,
    /// Only `Get*` and `List*` calls. They fail when the fallback's pings time out.
    ProbedReads,
}

type Dial = Box<dyn Fn() -> Option<LocalStream> + Send + Sync>;
/// A request and the receiver of its response, or a reset.
type Outgoing = (Frame, Option<oneshot::Sender<Message>>);

#[derive(derive_more::Debug)]
#[debug("UnaryClient")]
pub(crate) struct UnaryClient {
    dial: Dial,
    calls: Calls,
    /// The runtime that created the client serves its connections, whichever one makes a call.
    runtime: Handle,
    connection: Mutex<Option<Arc<Connection>>>,
    next_id: AtomicU64,
    probe: Probe,
}

struct Connection {
    /// Holds at most two frames for each call; the driver never waits before it takes them.
    outgoing: mpsc::UnboundedSender<Outgoing>,
    /// Whether the socket is full. Requests for a hung server must not accumulate here.
    is_full: Arc<AtomicBool>,
}

impl UnaryClient {
    pub(crate) fn new(dial: Dial, calls: Calls) -> Self {
        Self {
            dial,
            calls,
            runtime: Handle::current(),
            connection: Mutex::default(),
            next_id: AtomicU64::default(),
            probe: Probe::default(),
        }
    }

    /// Whether this is a unary call of a Quorate service. Health checks must probe the daemon's main socket.
    pub(crate) fn accepts(&self, request: &Request<Body>) -> bool {
        let path = request.uri().path();
        let is_eligible = self.calls == Calls::All || path.contains("/Get") || path.contains("/List");
        is_eligible
            && request.method() == Method::POST
            && path.starts_with("/quorate.")
            && !names::is_stream(path)
    }

    /// Makes a call within its `grpc-timeout`. Dropping the future cancels it.
    pub(crate) async fn call(
        self: Arc<Self>,
        request: Request<Body>,
        fallback: Http2,
    ) -> Result<Response<Body>, BoxError> {
        let limit = of_headers(request.headers());
        within(limit, self.exchange(request, fallback)).await.ok_or(TimeoutExpired(()))?
    }

    async fn exchange(&self, request: Request<Body>, fallback: Http2) -> Result<Response<Body>, BoxError> {
        let (parts, body) = request.into_parts();
        let body = Collected::read(body, REQUEST_MAX).await?;
        let connection = if body.remainder.is_none() { self.connect() } else { None };
        let Some(connection) = connection else {
            return fallback.call(Request::from_parts(parts, Body::new(body))).await;
        };
        let path = Bytes::copy_from_slice(parts.uri.path().as_bytes());
        let message =
            Some(Message { path, headers: parts.headers, data: body.data, trailers: body.trailers });
        let (id, (responder, response)) = (self.next_id.fetch_add(1, Relaxed), oneshot::channel());
        // A failure drops `responder`.
        let _ = connection.outgoing.send((Frame { id, message }, Some(responder)));
        let mut guard = ResetOnDrop { id, connection: Some(connection) };
        let response = tokio::select! {
            biased;
            response = response => response,
            status = self.probe.failure(fallback, &self.runtime), if self.calls == Calls::ProbedReads => {
                return Err(status.into());
            }
        };
        guard.connection.take();
        let Message { headers, data, trailers, .. } = response.map_err(aborted)?;
        let mut response = Response::new(complete(data, trailers));
        *response.headers_mut() = headers;
        *response.version_mut() = http::Version::HTTP_2;
        Ok(response)
    }

    /// The connection, if it can take a request now.
    fn connect(&self) -> Option<Arc<Connection>> {
        let mut current = self.connection.lock();
        if current.as_ref().is_none_or(|connection| connection.outgoing.is_closed()) {
            let _entered = self.runtime.enter();
            let framed = Framed::new((self.dial)()?);
            let ((outgoing, queue), is_full) = (mpsc::unbounded_channel(), Arc::<AtomicBool>::default());
            tokio::spawn(drive(framed, queue, is_full.clone()));
            *current = Some(Arc::new(Connection { outgoing, is_full }));
        }
        current.as_ref().filter(|connection| !connection.is_full.load(Relaxed)).cloned()
    }
}

/// Its source marks the status as a transport error, as opposed to the server's own.
fn aborted(source: oneshot::error::RecvError) -> Status {
    let mut status = Status::unavailable("the call was aborted before its response");
    status.set_source(Arc::new(source));
    status
}

struct ResetOnDrop {
    id: u64,
    /// `None` once the call has ended.
    connection: Option<Arc<Connection>>,
}

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            // A closed connection has no calls.
            let _ = connection.outgoing.send((Frame::reset(self.id), None));
        }
    }
}

/// Sends requests and delivers responses, until the connection fails or the client is dropped.
async fn drive(mut framed: Framed, mut queue: mpsc::UnboundedReceiver<Outgoing>, is_full: Arc<AtomicBool>) {
    let mut pending = HashMap::<u64, oneshot::Sender<Message>>::new();
    let ended = poll_fn(|context| -> Poll<io::Result<()>> {
        // First, so that a failed write does not discard the last responses of a server that has stopped.
        while let Poll::Ready(frame) = framed.poll_receive(context)? {
            if let (Some(responder), Some(message)) = (pending.remove(&frame.id), frame.message) {
                // The caller may have just cancelled the call.
                let _ = responder.send(message);
            }
        }
        while let Poll::Ready(next) = queue.poll_recv(context) {
            let Some((frame, responder)) = next else { return Poll::Ready(Ok(())) };
            match responder {
                Some(responder) => pending.insert(frame.id, responder),
                None => pending.remove(&frame.id),
            };
            framed.queue(&frame);
        }
        is_full.store(framed.poll_flush(context)?.is_pending(), Relaxed);
        Poll::Pending
    })
    .await;
    // Before the pending calls fail, so that a retry reconnects.
    queue.close();
    if let Err(error) = ended {
        tracing::debug!(%error, "unary connection closed");
    }
}
