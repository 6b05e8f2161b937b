//! Waiting for conditions, with a deadline and a word on what was seen.

use std::{fmt::Display, time::Duration};

use playground::{
    Node,
    votes::{Votes, members},
};
use quorate_proto::quorum::v1::QuorumStatus;
use test_support::wait::poll;

use crate::PATIENCE;

/// Repeats `probe` until it returns `Ok`; panics with its last `Err` after [`PATIENCE`].
pub async fn until<T, S: Display>(what: &str, probe: impl AsyncFnMut() -> Result<T, S>) -> T {
    within(what, PATIENCE, probe).await
}

/// Like [`until`], with another deadline.
pub async fn within<T, S: Display>(
    what: &str,
    limit: Duration,
    probe: impl AsyncFnMut() -> Result<T, S>,
) -> T {
    poll(what, limit, probe).await.unwrap_or_else(|error| panic!("{error}"))
}

/// Opens the stream of a node's votes; while its gateway is away, tries again.
pub async fn votes(node: &Node) -> Votes {
    until("the stream of votes", async || Votes::of(node).await.map_err(|status| status.message().to_owned()))
        .await
}

/// Waits until a node's votes are as wanted; a stream that breaks is opened again.
pub async fn votes_until(node: &Node, what: &str, wanted: impl Fn(&QuorumStatus) -> bool) -> QuorumStatus {
    until(what, async || votes(node).await.until(what, PATIENCE, &wanted).await).await
}

/// Waits until each of these nodes is quorate with exactly these members.
pub async fn quorate_with(nodes: &[&Node], expected: &[u32]) {
    for node in nodes {
        let what = format!("{} is quorate with members {expected:?}", node.name());
        votes_until(node, &what, |status| status.quorate && members(status) == expected).await;
    }
}
