//! Open streams end when their credentials are revoked, and only then.

use std::time::Duration;

use clusterd::lifecycle::maintenance;
use futures_util::{future::join_all, stream};
use gatewayd::proxy::abort::RECHECK;
use quorate_daemon::client::DaemonChannel;
use quorate_proto::{
    gateway::v1::{
        DeleteUserRequest, EndSessionsRequest, GetNodeRequest, RemoveNodeRequest, Role,
        cluster_service_client::ClusterServiceClient,
    },
    membership::v1::{WatchConfigurationsRequest, membership_service_client::MembershipServiceClient},
};
use tonic::{Code, Request, Status, Streaming};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

use super::web::{Page, link, operator, password, set_user};
use crate::testing::{pair, reason};

/// The documented time within which a stream ends.
const LIMIT: Duration = Duration::from_secs(15);

async fn watch(
    channel: DaemonChannel,
    request: Request<WatchConfigurationsRequest>,
) -> Streaming<impl Sized> {
    let mut stream =
        MembershipServiceClient::new(channel).watch_configurations(request).await.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    stream
}

pub(super) async fn end_of<T>(mut stream: Streaming<T>) -> Status {
    let end = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "the stream ended without an error"),
                Err(status) => return status,
            }
        }
    };
    tokio::time::timeout(LIMIT, end).await.expect("the stream is still open")
}

/// Discards the messages that writes to the tree cause.
async fn assert_open_for<T>(duration: Duration, stream: &mut Streaming<T>) {
    let drain = async { while stream.message().await.unwrap().is_some() {} };
    assert!(tokio::time::timeout(duration, drain).await.is_err(), "the stream ended");
}

#[tokio::test]
async fn the_streams_of_a_removed_node_end() {
    let (_world, n1, n2) = pair().await;
    let channel = n1.remote(Some(&n2.identity())).await;
    let own = watch(channel.clone(), Request::new(WatchConfigurationsRequest {})).await;
    let mut for_user = Request::new(WatchConfigurationsRequest {});
    for_user
        .metadata_mut()
        .insert(gatewayd::proxy::remote::BEHALF_HEADER, "auditor root@pam".parse().unwrap());
    let for_user = watch(channel.clone(), for_user).await;
    let health = HealthClient::new(channel.clone()).watch(HealthCheckRequest::default()).await.unwrap();
    let bidirectional =
        ServerReflectionClient::new(channel).server_reflection_info(stream::pending()).await.unwrap();

    let request = RemoveNodeRequest { node: "n2".into(), force: true, validate_only: false };
    n1.operator().remove_node(request).await.unwrap();

    let ends: [Status; 4] = tokio::join!(
        end_of(own),
        end_of(for_user),
        end_of(health.into_inner()),
        end_of(bidirectional.into_inner())
    )
    .into();
    for status in ends {
        assert_eq!((status.code(), reason(&status).as_str()), (Code::PermissionDenied, "NODE_REMOVED"));
    }
}

#[tokio::test]
async fn the_streams_of_a_revoked_session_end_on_every_node_and_others_continue() {
    let (world, n1, n2) = pair().await;
    let mut revoked = Vec::new();
    for user in ["alice", "bob"] {
        set_user(&n1, user, Role::Auditor, "correct horse").await;
        let mut page = Page::open(&n2).await;
        page.log_in(password(user, "correct horse")).await.unwrap();
        for channel in [page.channel.clone(), page.channel.clone().at(&n1.name.parse().unwrap())] {
            revoked.push(watch(channel, page.request(WatchConfigurationsRequest {})).await);
        }
    }
    let mut page = Page::open(&n2).await;
    page.log_in(link(&n2, Role::Auditor).await).await.unwrap();
    let mut other = watch(page.channel.clone(), page.request(WatchConfigurationsRequest {})).await;

    operator(&n1).delete_user(DeleteUserRequest { name: "alice".into() }).await.unwrap();
    operator(&n1).end_sessions(EndSessionsRequest { user: "bob".into() }).await.unwrap();

    for status in join_all(revoked.into_iter().map(end_of)).await {
        assert_eq!(status.code(), Code::Unauthenticated, "{status:?}");
    }
    assert_open_for(RECHECK, &mut other).await;
    world.changed.send_modify(|count| *count += 1);
    other.message().await.unwrap().unwrap();
}

#[tokio::test]
async fn a_certificate_renewal_fails_no_call_and_ends_no_stream_of_a_node() {
    let (world, n1, n2) = pair().await;
    let before = n2.identity();
    let published = || world.cluster_store.content("nodes/n2/pve-ssl.pem").unwrap();
    let old = published();
    let connection = n1.remote(Some(&before)).await;
    let mut stream = watch(connection.clone(), Request::new(WatchConfigurationsRequest {})).await;

    maintenance::update(&n2.node, true).await.unwrap();

    let new = published();
    assert_ne!(new, old);
    ClusterServiceClient::new(connection).get_node(GetNodeRequest {}).await.unwrap();
    assert_open_for(RECHECK * 3 / 2, &mut stream).await;
    world.changed.send_modify(|count| *count += 1);
    stream.message().await.unwrap().unwrap();

    // The called node has not yet seen the new certificate.
    world.cluster_store.put("nodes/n2/pve-ssl.pem", old);
    ClusterServiceClient::new(n1.remote(Some(&n2.identity())).await)
        .get_node(GetNodeRequest {})
        .await
        .unwrap();
}

#[tokio::test]
async fn a_removal_invalidates_what_the_former_member_can_sign_and_names_the_tokens_that_it_knows() {
    let (world, n1, _n2) = pair().await;
    world.cluster_store.put("priv/token.cfg", "a@pve!old secret\na@pve!new sha256=00\n");
    let page = super::ui::logged_in(&n1, Role::Administrator).await;
    let call = async |page: &Page| {
        ClusterServiceClient::new(page.channel.clone())
            .get_node(page.request(GetNodeRequest {}))
            .await
            .map(drop)
    };
    call(&page).await.unwrap();

    let request = RemoveNodeRequest { node: "n2".into(), force: true, validate_only: false };
    let hints = n1.operator().remove_node(request).await.unwrap().into_inner().hints;

    assert!(hints.iter().any(|hint| hint.ends_with("replace them: a@pve!old")), "{hints:?}");
    assert_eq!(call(&page).await.unwrap_err().code(), Code::Unauthenticated);
    call(&super::ui::logged_in(&n1, Role::Administrator).await).await.unwrap();
}
