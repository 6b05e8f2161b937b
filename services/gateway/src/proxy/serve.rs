//! Serving a router: on the Unix socket, behind TLS, and metrics over plain HTTP.
//!
//! The TCP ports always accept; `connections.rs` decides which connection makes room. Each handshake uses the identity of that
//! moment, so a change of certificates needs no restart.

use std::{
    convert::Infallible,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{BoxError, Router, body::Body};
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http::{Request, Response};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use quorate_daemon::{
    coalesce::{Coalesced, Writes},
    rpc::oversize::METADATA_MAX,
    server::{Boxed, serve_socket},
    timeout::{self, GRPC_TIMEOUT},
    transport,
};
use quorate_rest::Tunnel;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UnixListener},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::{
    Status, TimeoutExpired,
    transport::server::{Connected as _, TcpConnectInfo, TlsConnectInfo},
};
use tower::{Service, ServiceExt as _};

use super::{
    addresses::Accepted,
    connections::{Connection, Connections},
    limits::{HANDSHAKE_TIMEOUT, Limits},
};
use crate::{pki::server_tls::ServerTls, web::redirect};

/// How long running calls may take to end once the daemon stops.
const DRAIN: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Interval of HTTP/2 pings; a peer that does not respond within [`KEEPALIVE_TIMEOUT`] is dropped.
const KEEPALIVE: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent calls on a connection of a member or a local program. A member's connection carries the calls of all its users.
const TRUSTED_STREAMS: u32 = 4096;
/// Concurrent calls on any other connection.
const PUBLIC_STREAMS: u32 = 256;
/// Flow-control windows of such a connection, in bytes: the request data that it can make the gateway buffer.
const PUBLIC_CONNECTION_WINDOW: u32 = 256 * 1024;
const PUBLIC_STREAM_WINDOW: u32 = 64 * 1024;
/// Bytes of request headers that it may send. Above [`METADATA_MAX`], so that the usual excess gets a gRPC error, not HTTP 431.
const PUBLIC_HEADER_LIST: u32 = METADATA_MAX as u32 * 2;

/// Serving the Unix socket ended with an error.
#[derive(Debug, thiserror::Error)]
#[error("the gRPC server on the Unix socket failed")]
pub struct ServeError(#[from] tonic::transport::Error);

/// Serves the Unix socket until `shutdown`; then lets running calls end for a few seconds.
///
/// # Errors
/// [`ServeError`].
pub async fn local_calls(
    router: Router,
    socket: UnixListener,
    shutdown: CancellationToken,
) -> Result<(), ServeError> {
    let settings = transport::server()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(TRUSTED_STREAMS);
    let stopping = Box::pin(shutdown.clone().cancelled_owned());
    tokio::select! {
        ended = serve_socket(settings, router, socket, Writes::Coalesced, stopping) => Ok(ended?),
        () = drained(&shutdown) => Ok(()),
    }
}

/// Serves the TLS port, and the connections from `others`, until `shutdown`; then lets running calls end for a few seconds.
pub async fn tls_calls(
    router: Router,
    listener: TcpListener,
    others: mpsc::Receiver<Accepted>,
    config: Arc<ServerTls>,
    limits: Limits,
    shutdown: CancellationToken,
) {
    let serve = |stream: TcpStream, connection: Arc<Connection>| -> Boxed<()> {
        let acceptor = TlsAcceptor::from(config.current(stream.local_addr().ok().map(|local| local.ip())));
        let (router, shutdown) = (router.clone(), shutdown.clone());
        Box::pin(async move {
            let peer = stream.peer_addr().ok();
            let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
            let is_plain = shutdown.run_until_cancelled(timeout_at(deadline, is_plain_http(&stream))).await;
            if let (Some(Ok(true)), Ok(local)) = (is_plain, stream.local_addr()) {
                let router = redirect::router(local);
                let requests = Requests { router, connection, tls: None, tunnel: Tunnel::default() };
                // The connection cannot authenticate, so it gets no more time than a handshake.
                _ = timeout_at(deadline, serve_connection(stream, public_settings(), requests, shutdown))
                    .await;
                return;
            }
            let handshake = timeout_at(deadline, acceptor.accept(stream));
            let stream = match shutdown.run_until_cancelled(handshake).await {
                Some(Ok(Ok(stream))) => stream,
                Some(Ok(Err(error))) => return tracing::debug!(?peer, %error, "TLS handshake failed"),
                Some(Err(_)) => return tracing::debug!(?peer, "TLS handshake timed out"),
                None => return,
            };
            if stream.get_ref().1.peer_certificates().is_some() {
                connection.promote_to_member();
            }
            let settings = if connection.is_member() { member_settings() } else { public_settings() };
            let requests =
                Requests { router, connection, tls: Some(stream.connect_info()), tunnel: Tunnel::default() };
            serve_connection(Coalesced::new(stream, Writes::Coalesced), settings, requests, shutdown).await;
        })
    };
    accept(listener, others, limits, &shutdown, serve).await;
}

/// An HTTP request starts with its method in upper case, a TLS handshake with the byte 22.
async fn is_plain_http(stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).await.is_ok() && first[0].is_ascii_uppercase()
}

/// Serves `GET /metrics` over plain HTTP until `shutdown`.
pub async fn metrics(router: Router, listener: TcpListener, limits: Limits, shutdown: CancellationToken) {
    let serve = |stream, connection| -> Boxed<()> {
        let requests = Requests { router: router.clone(), connection, tls: None, tunnel: Tunnel::default() };
        Box::pin(serve_connection(stream, public_settings(), requests, shutdown.clone()))
    };
    accept(listener, mpsc::channel(1).1, limits, &shutdown, serve).await;
}

/// Runs `serve` for each connection of `listener` and of `others`, until it returns or the connection is evicted.
async fn accept(
    listener: TcpListener,
    mut others: mpsc::Receiver<Accepted>,
    limits: Limits,
    shutdown: &CancellationToken,
    serve: impl Fn(TcpStream, Arc<Connection>) -> Boxed<()>,
) {
    let connections = Connections::new(limits);
    let mut tasks = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = tasks.join_next() => continue,
            accepted = listener.accept() => accepted,
            Some(accepted) = others.recv() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Without it small responses wait for the peer's acknowledgement.
        let _ = stream.set_nodelay(true);
        let slot = connections.accept(peer.ip());
        let served = serve(stream, slot.connection().clone());
        tasks.spawn(async move {
            tokio::select! {
                () = served => {}
                () = slot.connection().evicted() => {}
            }
        });
        // Lets an evicted connection release its descriptor before the next one is accepted.
        tokio::task::yield_now().await;
    }
    drop(listener);
    tokio::select! {
        () = async { while tasks.join_next().await.is_some() {} } => {}
        () = drained(shutdown) => {}
    }
}

async fn serve_connection(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    settings: Builder<TokioExecutor>,
    requests: Requests,
    shutdown: CancellationToken,
) {
    let tunnel = requests.tunnel.clone();
    serve_requests(io, settings, requests, &shutdown).await;
    // A WebSocket runs here, so that it keeps the connection's place in its pool and ends with an eviction.
    if let Some(work) = tunnel.replace(None) {
        shutdown.run_until_cancelled(work).await;
    }
}

/// Returns when the connection is closed or upgraded.
async fn serve_requests(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    settings: Builder<TokioExecutor>,
    requests: Requests,
    shutdown: &CancellationToken,
) {
    let connection = requests.connection.clone();
    let served = settings
        .serve_connection_with_upgrades(TokioIo::new(io), TowerToHyperService::new(requests))
        .into_owned();
    let mut served = pin!(served);
    tokio::select! {
        ended = &mut served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "connection failed");
            }
            return;
        }
        () = connection.expired() => {}
        () = shutdown.cancelled() => {}
    }
    // GOAWAY first: a client then reconnects without losing a call.
    served.as_mut().graceful_shutdown();
    tokio::select! {
        _ = served => {}
        () = connection.grace_ended() => {}
    }
}

fn common_settings() -> Builder<TokioExecutor> {
    let mut settings = Builder::new(TokioExecutor::new());
    // With a timer, HTTP/1.1 request headers must arrive within 30 s.
    settings.http1().timer(TokioTimer::new()).max_buf_size(PUBLIC_HEADER_LIST as usize);
    settings
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    settings
}

/// The equivalent of [`transport::server`].
fn member_settings() -> Builder<TokioExecutor> {
    let mut settings = common_settings();
    settings
        .http2()
        .max_concurrent_streams(TRUSTED_STREAMS)
        .initial_connection_window_size(transport::CONNECTION_WINDOW)
        .max_pending_accept_reset_streams(transport::PENDING_RESETS_MAX)
        .max_local_error_reset_streams(None)
        .max_header_list_size(transport::HEADER_LIST_MAX);
    settings
}

/// For a connection without a certificate. HTTP/2 settings are fixed at the start, so they also apply after a login.
fn public_settings() -> Builder<TokioExecutor> {
    let mut settings = common_settings();
    settings
        .http2()
        .max_concurrent_streams(PUBLIC_STREAMS)
        .initial_connection_window_size(PUBLIC_CONNECTION_WINDOW)
        .initial_stream_window_size(PUBLIC_STREAM_WINDOW)
        // The web UI may cancel all its calls at once.
        .max_pending_accept_reset_streams(PUBLIC_STREAMS as usize)
        .max_header_list_size(PUBLIC_HEADER_LIST);
    settings
}

async fn drained(shutdown: &CancellationToken) {
    shutdown.cancelled().await;
    tokio::time::sleep(DRAIN).await;
    tracing::warn!(after = ?DRAIN, "shutdown timeout expired: dropping the remaining calls");
}

/// Passes the requests of one connection to the router, with the connection's state and within their `grpc-timeout`.
#[derive(Clone)]
struct Requests {
    router: Router,
    connection: Arc<Connection>,
    tls: Option<TlsConnectInfo<TcpConnectInfo>>,
    /// The handler of an upgraded connection.
    tunnel: Tunnel,
}

impl<B> Service<Request<B>> for Requests
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Boxed<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.connection.note_request();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(self.connection.clone());
        if let Some(tls) = &self.tls {
            request.extensions_mut().insert(tls.clone());
        }
        let limit =
            request.headers().get(GRPC_TIMEOUT).and_then(|value| timeout::parse(value.to_str().ok()?));
        let tunnel = self.tunnel.clone();
        let response = self.router.clone().oneshot(request).inspect_ok(move |response| {
            if let Some(upgrade) = response.extensions().get::<Tunnel>() {
                tunnel.replace(upgrade.replace(None));
            }
        });
        Box::pin(async move {
            let Some(limit) = limit else { return response.await };
            // The same status as tonic's server returns on the Unix socket.
            let expired = |_| Ok(Status::cancelled(TimeoutExpired(()).to_string()).into_http());
            tokio::time::timeout(limit, response).await.unwrap_or_else(expired)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::sync::DropGuard;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);

    async fn start(limits: Limits) -> (SocketAddr, DropGuard) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, shutdown) = (listener.local_addr().unwrap(), CancellationToken::new());
        let router = Router::new().route("/metrics", get(async || "up 1"));
        tokio::spawn(metrics(router, listener, limits, shutdown.clone()));
        (address, shutdown.drop_guard())
    }

    /// Sends `request` and returns all that arrives until the server closes the connection.
    async fn exchange(address: SocketAddr, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut response = Vec::new();
        // The server may reset the connection in either step.
        let _ = stream.write_all(request).await;
        let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("still open");
        String::from_utf8(response).unwrap()
    }

    #[tokio::test]
    async fn metrics_are_plain_http_and_idle_connections_do_not_block_them() {
        let limits = Limits::for_descriptors(1024).for_metrics();
        let (address, _running) = start(limits).await;
        let mut idle = Vec::new();
        for _ in 0..2 * limits.anonymous {
            idle.push(TcpStream::connect(address).await.unwrap());
        }

        let response =
            exchange(address, b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;

        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("up 1"), "{response}");
        assert!(tokio::time::timeout(TIMEOUT, idle[0].read_u8()).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn silent_unfinished_and_idle_connections_are_closed() {
        let brief = Duration::from_millis(500);
        let limits =
            Limits { first_request: brief, idle: brief, grace: brief, ..Limits::for_descriptors(1024) };
        let (address, _running) = start(limits).await;

        let (silent, unfinished, idle) = tokio::join!(
            exchange(address, b""),
            exchange(address, b"GET /metrics HTTP/1.1\r\nhost"),
            exchange(address, b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n"),
        );

        assert_eq!((silent.as_str(), unfinished.as_str()), ("", ""));
        assert!(idle.ends_with("up 1"), "{idle}");
    }

    #[tokio::test]
    async fn oversized_http1_headers_are_not_buffered() {
        let (address, _running) = start(Limits::for_descriptors(1024)).await;
        let request = format!("GET /metrics HTTP/1.1\r\nx: {}", "x".repeat(100_000));
        let response = exchange(address, request.as_bytes()).await;
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    }
}
