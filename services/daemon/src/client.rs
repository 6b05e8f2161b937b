//! The way to another daemon of this node: a channel over its Unix socket.
//!
//! A channel connects at the first call and again after the other daemon was restarted; while nobody
//! listens, calls fail with UNAVAILABLE at once. It is cheap to clone and to be kept for good.

use std::{path::PathBuf, time::Duration};

use hyper_util::rt::TokioIo;
use tonic::{
    Request,
    transport::{Channel, Uri},
};
use tower::Layer as _;

use crate::{
    local_stream::LocalStream,
    paths::Root,
    rpc::client::{ClientLayer, ClientService},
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
    socket_channel(root.socket(daemon))
}

/// The channel to whoever serves a Unix socket.
#[must_use]
pub fn socket_channel(socket: PathBuf) -> DaemonChannel {
    let connect = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { LocalStream::connect(socket).await.map(TokioIo::new) }
    });
    let channel = crate::transport::endpoint("http://localhost")
        .connect_timeout(CONNECT_TIMEOUT)
        .max_frame_size(FRAME_MAX)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .connect_with_connector_lazy(connect);
    traced(channel)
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
