//! Waits and assertions for clusters with a QDevice.

use std::fs;

use playground::{Node, votes::members};
use quorate_proto::quorum::v1::quorum_device::Vote;

use crate::{cli, wait};

/// Waits until a node is quorate with these members, and has this vote from the QDevice.
pub async fn until(node: &Node, ids: &[u32], vote: Vote) {
    let what = format!("{} with {ids:?} and {vote:?}", node.name());
    wait::votes_until(node, &what, |status| {
        let has_vote = status.device.as_ref().is_some_and(|device| device.vote() == vote);
        status.quorate && members(status) == ids && has_vote
    })
    .await;
}

/// Waits until a node's replica has been in sync since the node got the vote, so that it can continue alone.
pub async fn until_witness(node: &Node) {
    wait::until("the replica is in sync with the vote", async || {
        let status = wait::votes_until(node, "a ring", |status| status.ring_present).await;
        let tenure = status.device.map_or(0, |device| device.tenure);
        let log = fs::read_to_string(node.log("configd")).unwrap_or_default();
        if tenure != 0 && log.contains(&tenure.to_string()) { Ok(()) } else { Err(tenure) }
    })
    .await;
}

/// Starts hp2 of a pair while hp1 is off. It must stay away from the QDevice, and reject writes.
pub async fn start_stale(node: &Node) {
    node.start().await.expect("the node starts");
    assert_stale(node).await;
}

/// Waits until hp2 of a pair is alone and waits for hp1 instead of the QDevice's vote. It must reject writes.
pub async fn assert_stale(node: &Node) {
    let status = wait::votes_until(node, "hp2 in standby", |status| {
        members(status) == [2] && status.device.as_ref().is_some_and(|it| it.error.contains("only on hp1"))
    })
    .await;
    assert_eq!((status.quorate, status.total_votes), (false, 1), "{status:?}");
    for command in [&["cfg", "put", "note"][..], &["status"], &["doctor"], &["token", "create"]] {
        wait::until("a message that names hp1 and the override", async || {
            let said = cli::pipe(node, "", command).await;
            assert!(command[0] != "cfg" || said.err.starts_with("error["), "{said:?}");
            let text = said.out + &said.err;
            let is_helpful = text.contains("may exist only on hp1") && text.contains("'pvecm expected 2'");
            if is_helpful { Ok(()) } else { Err(text) }
        })
        .await;
    }
}
