//! Waits until quorumd has applied a change of votes.
//!
//! A promoted node announces its votes shortly after corosync.conf lists them. In between, the expected votes exceed the
//! announced ones and the cluster may lack quorum, so a promotion returns only after that window.

use quorate_proto::quorum::v1::{QuorumStatus, quorum_node::State};
use quorate_types::{NodeId, NodeName};
use tokio::time::{sleep, timeout};

use super::readiness;
use crate::LocalNode;

/// Waits until the votes of `name` are counted and the store is writable. A timeout is only logged: the change is committed.
pub(super) async fn wait_for_votes(node: &LocalNode, name: &NodeName) {
    if !settled(node, |quorum| is_counted(quorum, name)).await {
        tracing::warn!(%name, "the votes of the promoted node are not counted yet");
    }
}

/// Waits until a removed node is no longer counted and the store is writable. A timeout is only logged.
pub(super) async fn wait_for_removal(node: &LocalNode, id: NodeId) {
    let is_gone =
        |quorum: &QuorumStatus| quorum.quorate && quorum.nodes.iter().all(|known| known.node_id != id.get());
    if !settled(node, is_gone).await {
        tracing::warn!(node_id = %id, "the votes of the removed node are still counted");
    }
}

async fn settled(node: &LocalNode, wanted: impl Fn(&QuorumStatus) -> bool) -> bool {
    let settled = async {
        readiness::wait_for_quorum_state(&node.daemons, wanted).await;
        while !node.daemons.store_status().await.is_ok_and(|store| store.reason.is_empty()) {
            sleep(node.timeouts.pause).await;
        }
    };
    timeout(node.timeouts.confirm, settled).await.is_ok()
}

fn is_counted(status: &QuorumStatus, name: &NodeName) -> bool {
    let counts = status
        .nodes
        .iter()
        .any(|known| known.name == name.as_str() && known.state() == State::Member && known.votes > 0);
    status.quorate && counts
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::QuorumNode;

    use super::*;

    #[test]
    fn votes_count_once_they_are_announced_and_the_node_is_quorate_with_them() {
        let name: NodeName = "n2".parse().unwrap();
        let status = |quorate, state: State, votes| QuorumStatus {
            quorate,
            nodes: vec![QuorumNode {
                name: "n2".into(),
                state: state.into(),
                votes,
                ..QuorumNode::default()
            }],
            ..QuorumStatus::default()
        };
        assert!(is_counted(&status(true, State::Member, 1), &name));
        assert!(!is_counted(&status(true, State::Member, 0), &name), "not announced yet");
        assert!(!is_counted(&status(false, State::Member, 1), &name), "not counted yet");
        assert!(!is_counted(&status(true, State::Unseen, 1), &name), "not in the ring");
    }
}
