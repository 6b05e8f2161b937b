//! The way to another daemon of this node: a channel over its Unix socket.
//!
//! A channel connects at the first call and again after the other daemon was restarted; while nobody
//! listens, calls fail with UNAVAILABLE at once. It is cheap to clone and to be kept for good.

use std::{io, path::PathBuf, time::Duration};

use hyper_util::rt::TokioIo;
use tonic::{
    Request,
    transport::{Channel, Endpoint, Uri},
};
use tower::Layer as _;

use crate::{
    coalesce::{Coalesced, Writes},
    local_stream::LocalStream,
    paths::Root,
    rpc::client::{ClientLayer, ClientService},
    server::Boxed,
};

/// Deadline of calls that only read the other daemon's memory.
pub const DEADLINE: Duration = Duration::from_secs(5);

/// Where membershipd serves `Group` from the ring's own thread: a name for [`daemon_channel`] and [`Root::socket`].
pub const GROUPS: &str = "groups";

/// Largest frame of HTTP/2 between two programs of a node, in bytes. Each frame is a write and a read of its own, and the
/// default has 16 KiB.
pub(crate) const FRAME_MAX: u32 = 1 << 20;

/// How long a connection may take to be established.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a daemon with running streams is asked for a sign of life, and how long it may take to
/// answer. A process that is stopped, not dead, keeps its socket open: without this its streams would
/// stay silent for good. Together the longest time for which what a daemon said last is told on, such as "quorate".
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A channel with spans and trace context; generated clients are made from it.
pub type DaemonChannel = ClientService<Channel>;

/// The channel to a daemon of this node.
#[must_use]
pub fn daemon_channel(root: &Root, daemon: &str) -> DaemonChannel {
    probed_channel(root.socket(daemon), if daemon == GROUPS { Writes::Immediate } else { Writes::Coalesced })
}

/// The channel to whoever serves a Unix socket.
#[must_use]
pub fn socket_channel(socket: PathBuf) -> DaemonChannel {
    probed_channel(socket, Writes::Coalesced)
}

/// A channel whose every connection `dial` makes. It sends no liveness probes, so a call waits for a busy peer until its deadline.
#[must_use]
pub fn dialing_channel(dial: impl Fn() -> Boxed<io::Result<LocalStream>> + Send + 'static) -> DaemonChannel {
    channel(&endpoint(), Writes::Coalesced, Box::new(dial))
}

fn probed_channel(socket: PathBuf, writes: Writes) -> DaemonChannel {
    let endpoint =
        endpoint().http2_keep_alive_interval(KEEP_ALIVE_INTERVAL).keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    channel(&endpoint, writes, Box::new(move || Box::pin(LocalStream::connect(socket.clone()))))
}

fn endpoint() -> Endpoint {
    crate::transport::endpoint("http://localhost").connect_timeout(CONNECT_TIMEOUT).max_frame_size(FRAME_MAX)
}

type Dial = Box<dyn Fn() -> Boxed<io::Result<LocalStream>> + Send>;

// Not generic, so that the HTTP/2 client is compiled once.
fn channel(endpoint: &Endpoint, writes: Writes, dial: Dial) -> DaemonChannel {
    let connect = tower::service_fn(move |_: Uri| {
        let stream = dial();
        async move { stream.await.map(|stream| TokioIo::new(Coalesced::new(stream, writes))) }
    });
    traced(endpoint.connect_with_connector_lazy(connect))
}

/// Gives any channel spans and trace context.
#[must_use]
pub fn traced(channel: Channel) -> DaemonChannel {
    ClientLayer.layer(channel)
}

/// A request that must be answered within `timeout`, else it ends with DEADLINE_EXCEEDED. The other
/// side learns of it and stops working, too.
pub fn deadline<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}
