//! No client can exhaust the gateway or break the connections that it shares with others.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, future::join_all, stream};
use gatewayd::proxy::limits::{self, ANONYMOUS_CALLS, ANONYMOUS_REQUEST_TIMEOUT, Limits};
use http_body::Frame;
use http_body_util::StreamBody;
use quorate_daemon::client::DaemonChannel;
use quorate_proto::{
    gateway::v1::{GetNodeRequest, Role, cluster_service_client::ClusterServiceClient},
    membership::v1::{WatchConfigurationsRequest, membership_service_client::MembershipServiceClient},
};
use tokio::{io::AsyncReadExt as _, net::TcpSocket};
use tonic::{Code, Request, Status, body::Body};
use tower::ServiceExt as _;

use super::{
    callers::call,
    web::{Page, link, password},
};
use crate::testing::{TestNode, World, pair, reason};

const LOG_IN: &str = "/quorate.gateway.v1.AccessService/LogIn";
/// The fake daemon always fails this call, with reason `NO_LINKS`.
const LIST_LINKS: &str = "/quorate.membership.v1.MembershipService/ListLinks";

async fn single_node() -> TestNode {
    let node = TestNode::start(&World::new(), "n1", true).await;
    node.create().await.unwrap();
    node
}

/// Sends each item as one DATA frame and returns the error in the response headers.
async fn send(
    channel: DaemonChannel,
    path: &str,
    content_type: &str,
    frames: impl Stream<Item = Vec<u8>> + Send + 'static,
) -> Status {
    let body = StreamBody::new(frames.map(|data| Ok::<_, Status>(Frame::data(Bytes::from(data)))));
    let request = http::Request::post(path).header("content-type", content_type).body(Body::new(body));
    let response = channel.oneshot(request.unwrap()).await.unwrap();
    Status::from_header_map(response.headers()).expect("an error")
}

/// Announces a login of `length` bytes and never sends it.
async fn unfinished_login(channel: DaemonChannel, content_type: &str, length: u32) -> Status {
    let prefix = [&[0][..], &length.to_be_bytes()].concat();
    send(channel, LOG_IN, content_type, stream::iter([prefix]).chain(stream::pending())).await
}

#[tokio::test]
async fn empty_frames_of_many_clients_do_not_break_a_shared_connection() {
    let (world, n1, n2) = pair().await;
    for target in [n1.name, n2.name] {
        let channel = || n1.local().at(&target.parse().unwrap());
        let watch =
            MembershipServiceClient::new(channel()).watch_configurations(WatchConfigurationsRequest {}).await;
        let mut watch = watch.unwrap().into_inner();
        watch.message().await.unwrap().unwrap();

        // The limit of `h2` is 100 per connection: each client stays below it, their sum does not.
        for _ in 0..10 {
            let frames = stream::repeat(Vec::new()).take(30).chain(stream::iter([vec![0; 5]]));
            assert_eq!(reason(&send(channel(), LIST_LINKS, "application/grpc", frames).await), "NO_LINKS");
        }

        world.changed.send_modify(|count| *count += 1);
        watch.message().await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn an_oversized_login_is_rejected_by_its_prefix() {
    let node = single_node().await;
    let channel = node.remote(None).await;
    for content_type in ["application/grpc", "application/grpc-web+proto"] {
        let status = unfinished_login(channel.clone(), content_type, 4_100_000).await;
        assert_eq!((status.code(), reason(&status).as_str()), (Code::ResourceExhausted, "REQUEST_TOO_LARGE"));
        assert!(status.message().contains("4096 bytes"), "{status:?}");
    }
}

#[tokio::test]
async fn a_session_does_not_lift_the_size_limit_of_a_login() {
    let node = single_node().await;
    let mut page = Page::open(&node).await;
    page.log_in(link(&node, Role::Auditor).await).await.unwrap();

    let status = page.log_in(password("alice", &"x".repeat(5000))).await.unwrap_err();

    assert_eq!(reason(&status), "REQUEST_TOO_LARGE");
}

#[tokio::test]
async fn unfinished_logins_are_limited_in_number_and_time() {
    let node = single_node().await;
    let mut page = Page::open(&node).await;
    let start = Instant::now();

    let logins = (0..60).map(|_| unfinished_login(page.channel.clone(), "application/grpc", 1000));
    let reasons: Vec<String> = join_all(logins).await.iter().map(reason).collect();

    let count = |wanted| reasons.iter().filter(|reason| *reason == wanted).count();
    assert_eq!((count("REQUEST_TIMEOUT"), count("TOO_MANY_CALLS")), (ANONYMOUS_CALLS, 60 - ANONYMOUS_CALLS));
    assert!(start.elapsed() < 2 * ANONYMOUS_REQUEST_TIMEOUT, "{:?}", start.elapsed());
    page.log_in(link(&node, Role::Auditor).await).await.unwrap();
}

#[tokio::test]
async fn members_and_users_get_in_while_anonymous_connections_fill_the_port() {
    const ADDRESSES: usize = 16;
    let (world, n1, n2) = pair().await;
    let mut page = Page::open(&n1).await;
    page.log_in(link(&n1, Role::Auditor).await).await.unwrap();
    let mut watches = Vec::new();
    for (channel, request) in [
        (page.channel.clone(), page.request(WatchConfigurationsRequest {})),
        (n1.remote(Some(&n2.identity())).await, Request::new(WatchConfigurationsRequest {})),
    ] {
        let mut watch =
            MembershipServiceClient::new(channel).watch_configurations(request).await.unwrap().into_inner();
        watch.message().await.unwrap().unwrap();
        watches.push(watch);
    }

    let capacity = Limits::for_descriptors(limits::raise_descriptor_limit()).anonymous;
    let mut idle = Vec::new();
    for number in 0..2 * capacity + ADDRESSES {
        let socket = TcpSocket::new_v4().unwrap();
        let source = Ipv4Addr::new(127, 0, 1, u8::try_from(1 + number % ADDRESSES).unwrap());
        socket.bind((source, 0).into()).unwrap();
        idle.push(socket.connect(n1.address).await.unwrap());
    }

    // Well before the handshake deadline frees any connection.
    let newcomers = async {
        let mut member = ClusterServiceClient::new(n1.remote(Some(&n2.identity())).await);
        member.get_node(GetNodeRequest {}).await.unwrap();
        page.at(&n1).await.session().await.unwrap();
        Page::open(&n1).await.log_in(link(&n1, Role::Auditor).await).await.unwrap();
    };
    tokio::time::timeout(limits::HANDSHAKE_TIMEOUT - Duration::from_secs(2), newcomers).await.unwrap();
    world.changed.send_modify(|count| *count += 1);
    for watch in &mut watches {
        watch.message().await.unwrap().unwrap();
    }
    let open = idle.iter_mut().map(|stream| tokio::task::unconstrained(stream.read_u8()).now_or_never());
    let open = open.filter(Option::is_none).count();
    assert!(open <= capacity, "{open} anonymous connections are open");
}

#[tokio::test]
async fn oversized_metadata_gets_an_error_with_the_limit_on_every_kind_of_connection() {
    let (_world, n1, n2) = pair().await;
    let member = n1.remote(Some(&n2.identity())).await;
    for (channel, bytes) in [(n1.local(), 200_000), (member, 200_000), (n1.remote(None).await, 20_000)] {
        let mut request = Request::new(GetNodeRequest {});
        request.metadata_mut().insert("x-note", "x".repeat(bytes).parse().unwrap());

        let status = ClusterServiceClient::new(channel).get_node(request).await.unwrap_err();

        assert_eq!(reason(&status), "METADATA_TOO_LARGE");
        assert!(status.message().ends_with("the limit is 16384 bytes"), "{status:?}");
    }
}

#[tokio::test]
async fn a_rejection_does_not_echo_a_large_request() {
    let node = single_node().await;

    let status = call(node.remote(None).await, &format!("/no.Such/{}", "x".repeat(5000))).await;

    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unimplemented, "UNKNOWN_METHOD"));
    assert!(status.message().len() + status.details().len() < 3 * limits::REJECTION_MAX, "{status:?}");
}
