//! The HTTP/2 client of a Unix socket: one connection for all calls, opened by the first call and again after a failure.
//!
//! tonic's `Channel` cannot take a timer, so each connection would wake both of its processes for a ping at its own time. It also
//! passes each call through a worker task.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use http::{
    Request, Response, Uri,
    uri::{Authority, Scheme},
};
use hyper::{
    client::conn::http2::{Builder, SendRequest},
    rt::{Sleep, Timer},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::{ConnectError, TimeoutExpired, body::Body};

use crate::{
    client::{FRAME_MAX, PING_TIMEOUT},
    coalesce::{Coalesced, Writes},
    local_stream::LocalStream,
    server::Boxed,
    tasks::BoxError,
    tick::{self, PHASE},
    timeout::{of_headers, within},
    transport::{CONNECTION_WINDOW, HEADER_LIST_MAX},
};

/// How long a connection may take to be established.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval of pings while calls are open. A hung process keeps its socket open, so only pings detect it.
pub(crate) const PING_INTERVAL: Duration = PHASE;

pub(crate) type Dial = Box<dyn Fn() -> Boxed<io::Result<LocalStream>> + Send + Sync>;

/// Whether a connection detects a hung server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pings {
    On,
    Off,
}

/// A call got no response. `Status::from_error` derives the code from the source.
#[derive(Debug, thiserror::Error)]
#[error("transport error")]
struct TransportError(#[source] BoxError);

#[derive(derive_more::Debug)]
#[debug("LocalClient")]
pub(crate) struct LocalClient {
    dial: Dial,
    writes: Writes,
    pings: Pings,
    /// The runtime that created the client serves its connections, whichever one makes a call.
    runtime: Handle,
    sender: Mutex<Option<SendRequest<Body>>>,
}

impl LocalClient {
    /// Needs a runtime.
    pub(crate) fn new(dial: Dial, writes: Writes, pings: Pings) -> Self {
        Self { dial, writes, pings, runtime: Handle::current(), sender: Mutex::default() }
    }

    /// Makes a call, whose response must begin within its `grpc-timeout`. Dropping the future cancels it.
    pub(crate) async fn call(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let response = within(of_headers(request.headers()), self.send(request)).await;
        let response = response.unwrap_or_else(|| Err(TimeoutExpired(()).into()));
        Ok(response.map_err(TransportError)?)
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        (uri.scheme, uri.authority) = (Some(Scheme::HTTP), Some(Authority::from_static("localhost")));
        *request.uri_mut() = Uri::from_parts(uri)?;
        let response = self.sender().await?.send_request(request);
        Ok(response.await?.map(Body::new))
    }

    /// The open connection. No lock is held while connecting: a call that its owner does not poll would block all others.
    async fn sender(&self) -> Result<SendRequest<Body>, BoxError> {
        let open = self.sender.lock().clone().filter(|sender| !sender.is_closed());
        if let Some(sender) = open {
            return Ok(sender);
        }
        let new = self.runtime.spawn(connect((self.dial)(), self.writes, self.pings)).await?;
        let mut current = self.sender.lock();
        match current.clone().filter(|sender| !sender.is_closed()) {
            // Another call has connected meanwhile, so the new connection is closed.
            Some(sender) => Ok(sender),
            None => Ok(current.insert(new?).clone()),
        }
    }
}

async fn connect(
    stream: Boxed<io::Result<LocalStream>>,
    writes: Writes,
    pings: Pings,
) -> Result<SendRequest<Body>, BoxError> {
    let stream = within(Some(CONNECT_TIMEOUT), stream).await;
    let stream = stream.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
    let stream = stream.map_err(|error| ConnectError(error.into()))?;
    let handshake = Builder::new(TokioExecutor::new())
        .timer(PingTimer::default())
        .keep_alive_interval((pings == Pings::On).then_some(PING_INTERVAL))
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_local_error_reset_streams(None)
        .max_header_list_size(HEADER_LIST_MAX)
        .max_frame_size(FRAME_MAX)
        .handshake(TokioIo::new(Coalesced::new(stream, writes)));
    let (sender, connection) = handshake.await?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "local connection closed");
        }
    });
    Ok(sender)
}

/// Sends each ping on the last tick before it is due. Its timeout still counts from when it was due.
#[derive(Default)]
struct PingTimer {
    due: Mutex<Option<Instant>>,
}

impl PingTimer {
    /// hyper alternates between the deadlines of a ping and of its response. Only the latter is over an interval away.
    fn adjust(&self, deadline: Instant) -> Instant {
        let (now, mut due) = (self.now(), self.due.lock());
        let wait = deadline.saturating_duration_since(now);
        if wait > PING_INTERVAL {
            return due.map_or(deadline, |due| deadline.max(due + PING_TIMEOUT));
        }
        *due = Some(deadline);
        now + tick::align(wait)
    }
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep(duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        TokioTimer::new().sleep_until(self.adjust(deadline))
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }

    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        TokioTimer::new().reset(sleep, self.adjust(deadline));
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;
    use tonic::Code;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    use super::*;
    use crate::client::socket_channel;

    #[test]
    fn a_ping_is_never_late_and_its_timeout_is_never_early() {
        let timer = PingTimer::default();
        let now = timer.now();
        assert!(timer.adjust(now + PING_INTERVAL) <= now + PING_INTERVAL);
        let timeout = now + PING_TIMEOUT * 100;
        assert_eq!(timer.adjust(timeout), timeout);

        // The ping was sent before it was due.
        *timer.due.lock() = Some(timeout);
        assert_eq!(timer.adjust(timeout), timeout + PING_TIMEOUT);
    }

    #[tokio::test]
    async fn calls_to_a_missing_or_hung_server_fail_without_a_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let mut client = HealthClient::new(socket_channel(socket.clone()));
        let missing = client.check(HealthCheckRequest::default()).await.unwrap_err();
        assert!(
            missing.code() == Code::Unavailable && missing.message().contains("No such file"),
            "{missing}"
        );

        let (_hung, began) = (UnixListener::bind(socket).unwrap(), Instant::now());
        let hung = client.check(HealthCheckRequest::default()).await.unwrap_err();
        assert_eq!(hung.code(), Code::Unavailable, "{hung}");
        assert!(began.elapsed() >= PING_INTERVAL + PING_TIMEOUT);
    }

    #[tokio::test]
    async fn a_call_that_is_not_polled_blocks_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let mut client = HealthClient::new(socket_channel(dir.path().join("socket")));
        let mut other = client.clone();
        let mut parked = std::pin::pin!(other.check(HealthCheckRequest::default()));
        assert!(std::future::poll_fn(|context| parked.as_mut().poll(context).is_pending().into()).await);

        let call = tokio::time::timeout(CONNECT_TIMEOUT, client.check(HealthCheckRequest::default()));
        assert_eq!(call.await.expect("the call is blocked").unwrap_err().code(), Code::Unavailable);
    }
}
