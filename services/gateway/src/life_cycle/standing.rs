//! Whether this node is still a member. One that was removed while it was off starts with its old configuration, and cannot
//! know by itself.

use std::time::Duration;

use corosync_conf::Node;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_daemon::{client::deadline, status};
use quorate_proto::gateway::v1::{
    GetClusterRequest, VerifyMembershipResponse, cluster_service_client::ClusterServiceClient,
};

use super::ThisNode;
use crate::{member, remote, roster::Roster};

/// How long the others have.
const ANSWER: Duration = Duration::from_secs(2);

/// Asks all others, and takes the word of one that says no: another one that was removed would say yes.
pub async fn verify(node: &ThisNode, roster: &Roster) -> VerifyMembershipResponse {
    let Some(conf) = roster.conf().await else { return VerifyMembershipResponse::default() };
    let others = conf.nodes.iter().filter(|other| other.name != node.name);
    let mut asked: FuturesUnordered<_> = others.map(|other| denies(node, other)).collect();
    let denied = async {
        while let Some((name, denies)) = asked.next().await {
            if denies {
                return name.to_owned();
            }
        }
        String::new()
    };
    let denied_by = tokio::time::timeout(ANSWER, denied).await.unwrap_or_default();
    if !denied_by.is_empty() {
        tracing::warn!(
            by = denied_by,
            "this node was removed from the cluster: separate it, or install it anew"
        );
    }
    VerifyMembershipResponse { denied_by }
}

async fn denies<'a>(node: &ThisNode, other: &'a Node) -> (&'a str, bool) {
    let name = other.name.as_str();
    let address = other.addresses.values().next().map(|address| member::with_port(address));
    let Ok(channel) = remote::connect(node, name, address).await else { return (name, false) };
    let answer = ClusterServiceClient::new(channel).get_cluster(deadline(GetClusterRequest {}, ANSWER)).await;
    let reason = answer.as_ref().err().and_then(status::reason);
    (name, reason.is_some_and(|reason| reason.reason == "NODE_REMOVED"))
}
