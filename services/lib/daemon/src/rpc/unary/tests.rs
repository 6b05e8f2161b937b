//! The wire format, and calls over real sockets alongside HTTP/2.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use proptest::prelude::*;
use tokio::{
    net::UnixListener,
    sync::{mpsc, oneshot},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, body::Body, transport::server::UdsConnectInfo};
use tower::ServiceExt as _;

use super::{
    body::{Collected, complete},
    client::REQUEST_MAX,
    frame::{Frame, Message},
    server,
};
use crate::{
    client::{DaemonChannel, Transport},
    coalesce::Writes,
    listen::listen,
    local_stream::LocalStream,
    server::serve_socket,
    transport,
};

const GET: &str = "/quorate.config.v1.ConfigService/Get";

/// A request that has reached a handler. The handler panics if `respond` is dropped.
struct Received {
    transport: &'static str,
    headers: HeaderMap,
    data: Bytes,
    respond: oneshot::Sender<Bytes>,
}

struct Fixture {
    dir: tempfile::TempDir,
    channel: DaemonChannel,
    sender: mpsc::UnboundedSender<Received>,
    received: mpsc::UnboundedReceiver<Received>,
}

impl Fixture {
    /// Serves only HTTP/2, like an earlier release.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (main, second) = (dir.path().join("http2"), dir.path().join("unary"));
        let listener = listen(&main).unwrap();
        let channel = Transport::dialing(move || Box::pin(LocalStream::connect(main.clone())))
            .with_unary(move || LocalStream::try_connect(&second).ok())
            .traced();
        let (sender, received) = mpsc::unbounded_channel();
        let this = Self { dir, channel, sender, received };
        let never = Box::pin(std::future::pending());
        tokio::spawn(serve_socket(
            transport::server(),
            this.router("http2"),
            listener,
            Writes::Coalesced,
            never,
        ));
        this
    }

    fn router(&self, transport: &'static str) -> axum::Router {
        let sender = self.sender.clone();
        axum::Router::new().fallback(move |request: axum::extract::Request| async move {
            let (parts, body) = request.into_parts();
            assert!(parts.extensions.get::<UdsConnectInfo>().unwrap().peer_cred.is_some());
            let data = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            let (respond, response) = oneshot::channel();
            assert!(sender.send(Received { transport, headers: parts.headers, data, respond }).is_ok());
            let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
            Response::new(complete(response.await.unwrap(), trailers))
        })
    }

    fn listen(&self) -> UnixListener {
        listen(&self.dir.path().join("unary")).unwrap()
    }

    fn serve(&self) -> (JoinHandle<()>, CancellationToken) {
        let shutdown = CancellationToken::new();
        (
            tokio::spawn(crate::accept::serve(
                self.listen(),
                server::handler(self.router("unary")),
                shutdown.clone(),
            )),
            shutdown,
        )
    }

    fn call(&self, path: &str, data: Bytes, timeout: &str) -> JoinHandle<Result<Bytes, Code>> {
        let request = Request::post(path).header("grpc-timeout", timeout).header("x", "1").header("x", "2");
        let request: Request<Body> = request.body(complete(data, HeaderMap::new())).unwrap();
        let response: crate::server::Boxed<_> = Box::pin(self.channel.clone().oneshot(request));
        tokio::spawn(async move {
            let response = response.await.map_err(|error| Status::from_error(error).code())?;
            let body = Collected::read(response.into_body(), usize::MAX).await.unwrap();
            assert_eq!(body.trailers["grpc-status"], "0");
            Ok(body.data)
        })
    }

    async fn start(&mut self) -> (JoinHandle<Result<Bytes, Code>>, Received) {
        (self.call(GET, Bytes::new(), "60S"), self.received.recv().await.unwrap())
    }

    /// Completes a call, and returns the transport that carried it.
    async fn echo(&mut self, path: &str, size: usize) -> &'static str {
        let data: Bytes = (0..=250_u8).cycle().take(size).collect();
        let call = self.call(path, data.clone(), "60S");
        let received = self.received.recv().await.unwrap();
        assert_eq!(received.headers.get_all("x").iter().collect::<Vec<_>>(), ["1", "2"]);
        received.respond.send(received.data).unwrap();
        assert!(call.await.unwrap() == Ok(data));
        received.transport
    }
}

#[tokio::test]
async fn only_small_unary_calls_bypass_http2_and_only_while_the_socket_is_served() {
    let mut fixture = Fixture::new();
    for _ in 0..2 {
        assert_eq!(fixture.echo(GET, 10).await, "http2");
        let (server, _) = fixture.serve();
        assert_eq!(fixture.echo(GET, REQUEST_MAX).await, "unary");
        assert_eq!(fixture.echo(GET, REQUEST_MAX + 1).await, "http2");
        assert_eq!(fixture.echo("/quorate.config.v1.ConfigService/Watch", 10).await, "http2");
        assert_eq!(fixture.echo("/grpc.health.v1.Health/Check", 10).await, "http2");

        let (call, _received) = fixture.start().await;
        server.abort();
        assert_eq!(call.await.unwrap(), Err(Code::Unavailable), "a call is not repeated");
    }
}

#[tokio::test]
async fn concurrent_calls_get_their_own_responses_in_any_order_and_size() {
    let mut fixture = Fixture::new();
    fixture.serve();
    let mut calls = Vec::new();
    for _ in 0..=255 {
        calls.push(fixture.start().await);
    }
    let mut expected = Vec::new();
    for (byte, (call, received)) in (0..=255_u8).zip(calls).rev() {
        let data = Bytes::from(vec![byte; if byte == 100 { 5 << 20 } else { usize::from(byte) * 99 }]);
        received.respond.send(data.clone()).unwrap();
        expected.push((call, data));
    }
    for (call, data) in expected {
        assert!(call.await.unwrap() == Ok(data));
    }
}

#[tokio::test]
async fn a_cancellation_a_deadline_or_a_panic_ends_only_its_call() {
    let mut fixture = Fixture::new();
    fixture.serve();
    let (survivor, waiting) = fixture.start().await;

    let (call, mut received) = fixture.start().await;
    call.abort();
    tokio::time::timeout(Duration::from_secs(30), received.respond.closed()).await.unwrap();

    let (call, received) = fixture.start().await;
    drop(received);
    assert_eq!(call.await.unwrap(), Err(Code::Unavailable));

    assert_eq!(fixture.call(GET, Bytes::new(), "20m").await.unwrap(), Err(Code::DeadlineExceeded));
    waiting.respond.send(Bytes::new()).unwrap();
    assert_eq!(survivor.await.unwrap(), Ok(Bytes::new()));
}

#[tokio::test]
async fn a_stopping_server_completes_running_calls_and_rejects_new_ones() {
    let mut fixture = Fixture::new();
    let (server, shutdown) = fixture.serve();
    let (call, received) = fixture.start().await;

    shutdown.cancel();

    assert_eq!(fixture.call(GET, Bytes::new(), "60S").await.unwrap(), Err(Code::Unavailable));
    received.respond.send(Bytes::new()).unwrap();
    assert_eq!(call.await.unwrap(), Ok(Bytes::new()));
    server.await.unwrap();
}

#[tokio::test]
async fn requests_for_a_hung_server_do_not_accumulate() {
    let mut fixture = Fixture::new();
    let _hung = fixture.listen();
    let data = Bytes::from(vec![0; REQUEST_MAX]);
    for _ in 0..1000 {
        assert!(fixture.call(GET, data.clone(), "10m").await.unwrap().is_err());
        if let Ok(received) = fixture.received.try_recv() {
            return assert_eq!(received.transport, "http2");
        }
    }
    panic!("all requests were buffered");
}

fn headers() -> impl Strategy<Value = HeaderMap> {
    let header = ("[a-c-]{1,3}", "[ -~]{0,9}").prop_map(|(name, value)| {
        (name.parse::<HeaderName>().unwrap(), value.parse::<HeaderValue>().unwrap())
    });
    prop::collection::vec(header, 0..5).prop_map(HeaderMap::from_iter)
}

proptest! {
    #[test]
    fn a_frame_round_trips_and_a_damaged_one_never_panics(
        id in any::<u64>(),
        parts in prop::option::of((any::<[Vec<u8>; 2]>(), headers(), headers())),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let message = parts.map(|([path, data], headers, trailers)| {
            Message { path: path.into(), headers, data: data.into(), trailers }
        });
        let (frame, mut bytes) = (Frame { id, message }, BytesMut::new());
        frame.encode(&mut bytes);
        let at = at.index(bytes.len());
        prop_assert_eq!(Frame::decode(bytes.clone().freeze()), Some(frame));
        prop_assert_eq!(Frame::decode(Bytes::copy_from_slice(&bytes[..at])), None);
        bytes[at] = byte;
        Frame::decode(bytes.freeze());
    }
}

#[tokio::test]
async fn a_daemon_sends_only_reads_as_frames_and_probes_the_server_while_they_wait() {
    let mut fixture = Fixture::new();
    fixture.serve();
    let directory = fixture.dir.path().to_owned();
    let channel = |main: &str| {
        Transport::probed(directory.join(main), Writes::Coalesced)
            .with_unary_reads(directory.join("unary"))
            .traced()
    };
    fixture.channel = channel("http2");
    assert_eq!(fixture.echo("/quorate.config.v1.ConfigService/Put", 10).await, "http2");

    // A server that responds to its health check is only slow.
    let (call, read) = fixture.start().await;
    let check = fixture.received.recv().await.unwrap();
    assert_eq!((read.transport, check.transport), ("unary", "http2"));
    check.respond.send(Bytes::new()).unwrap();
    // A second read shares the probe: the next check remains the only one.
    let (_second_call, _second_read) = fixture.start().await;
    let _next_check = fixture.received.recv().await.unwrap();
    assert!(tokio::time::timeout(crate::rpc::local::PING_INTERVAL, fixture.received.recv()).await.is_err());
    read.respond.send(Bytes::from_static(b"late")).unwrap();
    assert_eq!(call.await.unwrap(), Ok(Bytes::from_static(b"late")));

    let _hung = listen(&directory.join("hung")).unwrap();
    fixture.channel = channel("hung");
    let (call, _read) = fixture.start().await;
    assert_eq!(call.await.unwrap(), Err(Code::Unavailable));
}
