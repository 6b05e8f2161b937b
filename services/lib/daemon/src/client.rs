//! Channels to the other daemons of this node, over their Unix sockets.
//!
//! A channel connects on the first call and reconnects after a restart. While the daemon is down, calls fail with UNAVAILABLE
//! at once. Channels are long-lived and cheap to clone.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tonic::{
    Request,
    body::Body,
    transport::{Channel, Endpoint, Uri},
};
use tower::{Layer as _, Service, ServiceExt as _};

use crate::{
    coalesce::{Coalesced, Writes},
    local_stream::LocalStream,
    paths::Root,
    rpc::{
        client::{ClientLayer, ClientService},
        unary::client::UnaryClient,
    },
    server::Boxed,
    tasks::BoxError,
};

/// Deadline of calls that only read the other daemon's memory.
pub const DEADLINE: Duration = Duration::from_secs(5);

/// Where membershipd serves `Group` from the ring's own thread: a name for [`daemon_channel`] and [`Root::socket`].
pub const GROUPS: &str = "groups";

/// Where configd serves unary calls without HTTP/2: a name for [`Root::socket`]. See [`Transport::with_unary`].
pub const STORE: &str = "store";

/// Largest frame of HTTP/2 between two programs of a node, in bytes. Each frame is a write and a read of its own, and the
/// default has 16 KiB.
pub(crate) const FRAME_MAX: u32 = 1 << 20;

/// How long a connection may take to be established.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval and timeout of pings while calls are open. A hung process keeps its socket open, so only pings detect it. Their
/// sum bounds how long a stale state, such as "quorate", is believed.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A channel with spans and trace context; generated clients are made from it.
pub type DaemonChannel = ClientService<Transport>;

/// The connections behind a [`DaemonChannel`].
#[derive(Debug, Clone)]
pub struct Transport {
    http2: Channel,
    unary: Option<Arc<UnaryClient>>,
}

impl From<Channel> for Transport {
    fn from(http2: Channel) -> Self {
        Self { http2, unary: None }
    }
}

impl Transport {
    /// HTTP/2 over the connections that `dial` opens. It sends no pings, so a call waits for a busy peer until its deadline.
    #[must_use]
    pub fn dialing(dial: impl Fn() -> Boxed<io::Result<LocalStream>> + Send + 'static) -> Self {
        channel(&endpoint(), Writes::Coalesced, Box::new(dial)).into()
    }

    /// Sends small unary calls to the daemon's [unary socket](crate::BoundServer::with_unary_socket), whenever `dial` can
    /// connect to it. That connection has no pings.
    #[must_use]
    pub fn with_unary(self, dial: impl Fn() -> Option<LocalStream> + Send + Sync + 'static) -> Self {
        Self { unary: Some(Arc::new(UnaryClient::new(Box::new(dial)))), ..self }
    }

    /// Adds spans and trace context.
    #[must_use]
    pub fn traced(self) -> DaemonChannel {
        ClientLayer.layer(self)
    }
}

impl Service<http::Request<Body>> for Transport {
    type Response = http::Response<Body>;
    type Error = BoxError;
    type Future = Boxed<Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        match self.unary {
            // Which connection has to be ready depends on the request.
            Some(_) => Poll::Ready(Ok(())),
            None => self.http2.poll_ready(context).map_err(BoxError::from),
        }
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match &self.unary {
            Some(unary) if UnaryClient::accepts(&request) => {
                Box::pin(unary.clone().call(request, self.http2.clone()))
            }
            Some(_) => boxed(self.http2.clone().oneshot(request)),
            None => boxed(self.http2.call(request)),
        }
    }
}

fn boxed<T>(
    call: impl Future<Output = Result<T, tonic::transport::Error>> + Send + 'static,
) -> Boxed<Result<T, BoxError>> {
    Box::pin(async move { call.await.map_err(BoxError::from) })
}

/// The channel to a daemon of this node.
#[must_use]
pub fn daemon_channel(root: &Root, daemon: &str) -> DaemonChannel {
    probed_channel(root.socket(daemon), if daemon == GROUPS { Writes::Immediate } else { Writes::Coalesced })
}

/// The channel to the server of a Unix socket.
#[must_use]
pub fn socket_channel(socket: PathBuf) -> DaemonChannel {
    probed_channel(socket, Writes::Coalesced)
}

fn probed_channel(socket: PathBuf, writes: Writes) -> DaemonChannel {
    let endpoint =
        endpoint().http2_keep_alive_interval(KEEP_ALIVE_INTERVAL).keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    traced(channel(&endpoint, writes, Box::new(move || Box::pin(LocalStream::connect(socket.clone())))))
}

fn endpoint() -> Endpoint {
    crate::transport::endpoint("http://localhost").connect_timeout(CONNECT_TIMEOUT).max_frame_size(FRAME_MAX)
}

type Dial = Box<dyn Fn() -> Boxed<io::Result<LocalStream>> + Send>;

// Not generic, so that the HTTP/2 client is compiled once.
fn channel(endpoint: &Endpoint, writes: Writes, dial: Dial) -> Channel {
    let connect = tower::service_fn(move |_: Uri| {
        let stream = dial();
        async move { stream.await.map(|stream| TokioIo::new(Coalesced::new(stream, writes))) }
    });
    endpoint.connect_with_connector_lazy(connect)
}

/// Gives any channel spans and trace context.
#[must_use]
pub fn traced(channel: Channel) -> DaemonChannel {
    Transport::from(channel).traced()
}

/// A request that fails with DEADLINE_EXCEEDED after `timeout`. The server then cancels it too.
pub fn deadline<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}
