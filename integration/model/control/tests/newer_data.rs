//! Records of a newer release in the config store are rejected and left unchanged.

use bytes::Bytes;
use quorate_pki::token::JoinToken;
use quorate_proto::gateway::v1::{CreateLoginLinkRequest, access_service_client::AccessServiceClient};

use crate::testing::{TestNode, pair, reason};

const NEWER: Bytes = Bytes::from_static(br#"{"format_version":2,"keys":[]}"#);

#[tokio::test]
async fn a_newer_session_record_is_not_replaced() {
    let (world, n1, _n2) = pair().await;
    let path = "priv/quorate/sessions";
    world.cluster_store.put(path, NEWER);

    let link =
        AccessServiceClient::new(n1.local()).create_login_link(CreateLoginLinkRequest::default()).await;

    let rejected = link.unwrap_err();
    assert_eq!(reason(&rejected), "STATE_FORMAT_NEWER");
    assert!(rejected.message().contains(path), "{rejected}");
    assert_eq!(world.cluster_store.content(path), Some(NEWER));
}

#[tokio::test]
async fn a_newer_token_record_admits_nobody_and_is_not_removed() {
    let (world, n1, _n2) = pair().await;
    let n3 = TestNode::start(&world, "n3", false).await;
    let token = n1.token().await;
    let path = token.parse::<JoinToken>().unwrap().id.path();
    world.cluster_store.put(&path, NEWER);

    let rejected = n3.join_with(&token).await.unwrap_err();
    // Issuing a token removes expired ones.
    n1.token().await;

    assert!(rejected.message().contains("it has format 2, this release supports up to 1"), "{rejected}");
    assert_eq!(world.cluster_store.content(&path), Some(NEWER));
}
